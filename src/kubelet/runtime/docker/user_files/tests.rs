//! Tests the checks of `/etc/passwd` and `/etc/group`, in a directory and on Docker.

use std::collections::HashMap;
use std::os::unix::fs::symlink;
use std::time::Duration;

use bollard::models::DriverData;
use bollard::query_parameters::CreateImageOptions;
use futures::TryStreamExt;
use nix::sys::stat::Mode;

use super::*;
use crate::runtime::contract::labels;
use crate::runtime::docker::{DockerRuntime, pause};
use crate::runtime::{
    ContainerConfig, ContainerMount, Error, ExecStdioSelection, ImageService, PodSandboxConfig, RuntimeService, label,
};

#[derive(Clone, Copy, Debug)]
enum Entry {
    File(u64),
    /// A text, and the number of its repetitions.
    Text(&'static str, usize),
    Fifo,
    Link(&'static str),
}
use Entry::{Fifo, File, Link, Text};

type Tree = &'static [(&'static str, Entry)];

const USER: &str =
    "mailbox12345:x:12345:12345:Firstname Lastname,,,:/srv/mail/example.com/mailbox12345:/usr/sbin/nologin\n";
const TOO_LARGE: Option<&str> = Some("/etc/group has more than 3 MiB, 30000 lines or 300000 fields and members");

/// File systems, each with what dockerd must not read in it.
const TREES: [(Tree, Option<&str>); 13] = [
    (&[], None),
    (&[("etc/passwd", File(0)), ("etc/group", File(SMALL_BYTES))], None),
    (&[("etc/passwd", Text(USER, 29_000)), ("etc/group", File(MAX_BYTES))], None),
    (&[("etc/passwd", Link("../data/users")), ("data/users", File(0))], None),
    (&[("etc/passwd", Link("/data/absent"))], None),
    (&[("etc/passwd", Fifo)], Some("/etc/passwd is not a regular file")),
    (&[("etc/group", File(MAX_BYTES + 1))], TOO_LARGE),
    (&[("etc/group", Text("g:x\n", MAX_LINES + 1))], TOO_LARGE),
    (&[("etc/group", Text(",", MAX_FIELDS + 1))], TOO_LARGE),
    (&[("etc/group", Text(":", MAX_FIELDS + 1))], TOO_LARGE),
    (&[("etc/group", Link("/a")), ("a", Text(",", MAX_FIELDS + 1))], TOO_LARGE),
    (&[("etc/group", Link("/a")), ("a", Link("../../b")), ("b", Fifo)], Some("/etc/group is not a regular file")),
    (&[("etc/passwd", Link("/absent/../b")), ("b", Fifo)], Some("/etc/passwd is not a regular file")),
];

fn write_tree(root: &Path, tree: Tree) {
    for (path, entry) in tree {
        let path = root.join(path);
        fs::create_dir_all(path.parent().expect("a parent")).expect("created");
        if path.symlink_metadata().is_ok() {
            fs::remove_file(&path).expect("removed");
        }
        match entry {
            File(bytes) => fs::File::create(&path).and_then(|file| file.set_len(*bytes)).expect("a file"),
            Text(text, count) => fs::write(&path, text.repeat(*count)).expect("a file"),
            Fifo => nix::unistd::mkfifo(&path, Mode::S_IRWXU).expect("a FIFO"),
            Link(target) => symlink(target, &path).expect("a link"),
        }
    }
}

fn directory(tree: Tree) -> tempfile::TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    write_tree(dir.path(), tree);
    dir
}

#[test]
fn only_regular_user_files_within_the_limits_may_be_read() {
    let descriptors = Descriptors::open().expect("opened");
    let dockerd = Reader::Dockerd(&descriptors);
    let check = |tree, reader| check_root(directory(tree).path(), reader).err();
    for (tree, expected) in TREES {
        assert_eq!(check(tree, dockerd).map(|error| error.to_string()).as_deref(), expected, "{tree:?}");
    }

    let trees: [(Tree, _); 3] = [
        (&[("etc/group", File(MAX_BYTES + 1))], None),
        (&[("etc/group", Link("group"))], Some(Defect::Link)),
        (&[("etc/group", Link("/dev/stdout")), ("dev/stdout", Link("/proc/self/fd/1"))], Some(Defect::Special)),
    ];
    for (tree, expected) in trees {
        assert_eq!(check(tree, Reader::RuncInit).map(|error| error.defect), expected, "{tree:?}");
    }

    let device = |path| file_size(&fs::metadata(path).expect("a device"));
    assert_eq!([device("/dev/null"), device("/dev/zero")], [Ok(0), Err(Defect::Special)]);
}

#[test]
fn only_plain_layers_spare_an_image_the_examination() {
    let top = directory(&[("etc/passwd", File(0))]);
    let is_harmless = |lower: &Path| {
        let paths = [("UpperDir", top.path()), ("LowerDir", lower)];
        let data = HashMap::from(paths.map(|(key, path)| (key.to_owned(), path.display().to_string())));
        image::has_harmless_layers(&DriverData { name: "overlay2".to_owned(), data })
    };
    for (number, (tree, _)) in TREES.into_iter().enumerate() {
        assert_eq!(is_harmless(directory(tree).path()), number < 2, "{tree:?}");
    }
    assert!(!is_harmless(directory(&[("etc", Link("absent"))]).path()));
    assert!(!is_harmless(&top.path().join("invisible")));
}

/// A pod on Docker. Its containers run the pause program as a numeric user.
struct TestPod {
    docker: DockerRuntime,
    name: String,
    sandbox_id: String,
    images: Vec<String>,
}

impl TestPod {
    async fn start() -> Self {
        let name = uuid::Uuid::new_v4().to_string();
        let docker = DockerRuntime::new("", &name, "n");
        let labels = labels("p", label::SANDBOX);
        let sandbox = PodSandboxConfig { name: name.clone(), labels, ..PodSandboxConfig::default() };
        let sandbox_id = docker.run_pod_sandbox(&sandbox, None).await.expect("started");
        Self { docker, name, sandbox_id, images: Vec::new() }
    }

    /// Returns a container of a new image, in which `source` is mounted at `target`.
    async fn container(&mut self, tree: Tree, source: &Path, target: &str) -> ContainerConfig {
        let mut archive = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o755);
        header.set_size(pause::image().bytes.len() as u64);
        archive.append_data(&mut header.clone(), "pause", pause::image().bytes).expect("added");
        for (path, entry) in tree {
            let (kind, content) = match entry {
                File(bytes) => (tar::EntryType::Regular, "#".repeat(*bytes as usize)),
                Text(text, count) => (tar::EntryType::Regular, text.repeat(*count)),
                Fifo => (tar::EntryType::Fifo, String::new()),
                Link(_) => (tar::EntryType::Symlink, String::new()),
            };
            let mut header = header.clone();
            header.set_entry_type(kind);
            header.set_size(content.len() as u64);
            if let Link(target) = entry {
                header.set_link_name(target).expect("a target");
            }
            archive.append_data(&mut header, path, content.as_bytes()).expect("added");
        }

        let name = format!("{}-{}", self.name, self.images.len());
        let image = format!("hactl.local/{name}:1");
        let options =
            CreateImageOptions { from_src: Some("-".into()), repo: Some(image.clone()), ..Default::default() };
        let body = bollard::body_full(archive.into_inner().expect("an archive").into());
        let client = self.docker.client().await.expect("a client");
        client.create_image(Some(options), Some(body), None).try_collect::<Vec<_>>().await.expect("imported");
        self.images.push(image.clone());

        let source = source.display().to_string();
        ContainerConfig {
            name,
            image,
            labels: labels("p", "app"),
            entrypoint: Some(vec!["/pause".to_owned()]),
            user: Some("1000:1000".to_owned()),
            sandbox_id: Some(self.sandbox_id.clone()),
            mounts: vec![ContainerMount { source, target: target.to_owned(), read_only: false, propagation: None }],
            ..ContainerConfig::default()
        }
    }

    /// Removes everything, and returns the number of containers, including the sandbox.
    async fn remove(self) -> usize {
        let containers = self.docker.list_containers(None).await.expect("a list");
        for container in &containers {
            self.docker.remove_container(&container.id).await.expect("removed");
        }
        for image in &self.images {
            self.docker.remove_image(image).await.expect("removed");
        }
        containers.len()
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_image_with_harmful_user_files_gets_no_container() {
    let mut pod = TestPod::start().await;
    let volume = directory(&[("passwd", File(0))]);
    let mut errors = Vec::new();
    for (tree, _) in TREES {
        // Docker reads the image's file even if a mount hides it.
        let spec = pod.container(tree, &volume.path().join("passwd"), "/etc/passwd").await;
        errors.push(pod.docker.create_container(&spec).await.err());
    }
    let containers = pod.remove().await;

    assert_eq!(errors, TREES.map(|(_, error)| error.map(|error| Error::Rejected(format!("the image's {error}")))));
    assert_eq!(containers, 1 + errors.iter().filter(|error| error.is_none()).count());
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_start_that_hangs_on_a_mounted_fifo_fails() {
    let mut pod = TestPod::start().await;
    let volume = directory(&[("passwd", Fifo)]);
    let spec = pod.container(&[], &volume.path().join("passwd"), "/etc/passwd").await;
    let id = pod.docker.create_container(&spec).await.expect("created");
    let started = pod.docker.start_container(&id).await;
    pod.remove().await;

    assert_eq!(started, Err(Error::Rejected("the container's /etc/passwd is not a regular file".to_owned())));
}

#[tokio::test]
#[ignore = "needs root"]
async fn no_exec_reads_a_user_file_that_the_container_has_replaced() {
    let mut pod = TestPod::start().await;
    let volume = directory(&[("hidden", File(0)), ("mounted", Fifo)]);
    let spec = pod.container(&[("data/hidden", Fifo)], volume.path(), "/data").await;
    let docker = &pod.docker;
    let id = docker.create_container(&spec).await.expect("created");
    docker.start_container(&id).await.expect("started");
    let (pid, _) = docker.main_process(docker.client().await.expect("a client"), &id).await.expect("a process");

    let command = ["/pause".to_owned()];
    let mut errors = Vec::new();
    let trees: [Tree; 5] = [
        &[("etc/group", Text(",", MAX_FIELDS + 1))],
        &[("etc/group", Fifo)],
        &[("etc/group", File(MAX_BYTES + 1))],
        &[("etc/group", Link("/data/hidden"))],
        &[("etc/group", Link("/data/mounted"))],
    ];
    for tree in trees {
        write_tree(Path::new(&format!("/proc/{pid}/root")), tree);
        errors.push(docker.exec_sync(&id, &command, Duration::from_secs(1)).await.err());
        errors.push(docker.exec(&id, &command, ExecStdioSelection::default()).await.err());
    }
    write_tree(Path::new(&format!("/proc/{pid}/root")), &[("etc/group", File(0)), ("etc/passwd", Text(USER, 29_000))]);
    let repaired = docker.exec(&id, &command, ExecStdioSelection::default()).await;
    pod.remove().await;

    let names_file =
        |error: &Option<Error>| matches!(error, Some(Error::Unavailable(text)) if text.contains("/etc/group"));
    assert!(errors.iter().all(names_file), "{errors:?}");
    assert!(repaired.is_ok(), "{repaired:?}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_container_gets_no_exec_while_an_earlier_one_hangs() {
    let mut pod = TestPod::start().await;
    let volume = directory(&[]);
    let spec = pod.container(&[], volume.path(), "/data").await;
    let docker = &pod.docker;
    let id = docker.create_container(&spec).await.expect("created");
    docker.start_container(&id).await.expect("started");
    let (pid, _) = docker.main_process(docker.client().await.expect("a client"), &id).await.expect("a process");
    let root = PathBuf::from(format!("/proc/{pid}/root"));

    // The container replaces the file after the check. Docker's read lasts for as long as the FIFO has a writer.
    let command = ["/pause".to_owned()];
    let stdio = ExecStdioSelection { stdout: true, ..ExecStdioSelection::default() };
    let exec = docker.exec(&id, &command, stdio).await.expect("prepared");
    write_tree(&root, &[("etc/group", Fifo)]);
    let _streams = docker.start_exec(&exec, stdio).await.expect("streams");
    let writer = fs::File::options().write(true).open(root.join("etc/group")).expect("Docker opens the other end");
    write_tree(&root, &[("etc/group", File(0))]);
    docker.exec_gates.record_overdue(&id, &exec);

    let during = docker.exec(&id, &command, stdio).await;
    drop(writer);
    docker.kill_exec(&id, &exec).await.expect("started and killed");
    let afterwards = docker.exec(&id, &command, stdio).await;
    pod.remove().await;

    assert!(matches!(&during, Err(Error::Unavailable(text)) if text.contains("earlier")), "{during:?}");
    assert!(afterwards.is_ok(), "{afterwards:?}");
}
