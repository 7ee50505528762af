//! Tests the snapshots that the leader saves automatically.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use problem::{Code, Subject};
use serde_json::Value;

use crate::support::{LocalTestCluster, eventually, install_packages, reserve_port, text};

fn names(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).map(|entries| entries.flatten().collect::<Vec<_>>()).unwrap_or_default();
    let mut names: Vec<String> = entries.iter().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    names
}

#[test]
fn the_leader_saves_and_keeps_the_newest() {
    let dir = tempfile::tempdir().expect("dir");
    let directory = dir.path().join("backups");
    std::fs::create_dir(&directory).expect("create");
    std::fs::write(directory.join("photos.snapshot"), "mine").expect("write");
    let directory_name = directory.to_str().expect("a path");
    let local = LocalTestCluster::up_with(
        3,
        0,
        &["--snapshot-interval", "1s", "--snapshot-retention", "2", "--snapshot-dir", directory_name],
    );
    let own = || names(&directory).into_iter().filter(|name| name.starts_with("hactl-auto-")).collect::<Vec<_>>();
    let first = eventually("two are there", || match own() {
        names if names.len() == 2 => Ok(names),
        names => Err(format!("{names:?}")),
    });
    // A new leader continues the schedule and prunes the oldest snapshots.
    local.ok(&["local", "kill", &local.leader()]);
    eventually("others have taken their place", || match own() {
        names if names.len() == 2 && names.iter().all(|name| !first.contains(name)) => Ok(()),
        names => Err(format!("{names:?}")),
    });
    assert!(names(&directory).contains(&"photos.snapshot".to_owned()));
    // Each snapshot is pruned after two seconds, so verify a copy.
    let newest = local.dir().join("newest.snapshot");
    eventually("the newest is copied", || std::fs::copy(directory.join(own().pop().unwrap_or_default()), &newest));
    let key = local.dir().join("recovery.key");
    local.ok(&[
        "cluster",
        "snapshot",
        "verify",
        newest.to_str().expect("a path"),
        "--recovery-key-file",
        key.to_str().expect("a path"),
    ]);
}

#[test]
fn by_default_every_master_keeps_a_snapshot() {
    let local = LocalTestCluster::up(3, 0);
    let key = local.dir().join("recovery.key").display().to_string();
    for master in local.masters() {
        let directory = local.dir().join(&master).join("auto-snapshots");
        let name = eventually(&format!("{master} has a snapshot"), || {
            names(&directory).into_iter().find(|name| name.starts_with("hactl-auto-")).ok_or("it has none")
        });
        let file = directory.join(name).display().to_string();
        let data_dir = local.dir().join(&master).display().to_string();
        let listed = local.ok(&["cluster", "snapshot", "list", "--data-dir", &data_dir]);
        assert!(listed.contains(&file), "{listed}");
        local.ok(&["cluster", "snapshot", "verify", &file, "--recovery-key-file", &key]);
    }

    // A new key gets a snapshot long before the next one is due.
    local.ok(&["cluster", "recovery-key", "rotate"]);
    let directory = local.dir().join("master-1/auto-snapshots");
    eventually("the new key opens the newest", || {
        let newest = names(&directory).into_iter().rfind(|name| name.starts_with("hactl-auto-")).expect("a snapshot");
        let file = directory.join(newest).display().to_string();
        let verified = local.hactl(&["cluster", "snapshot", "verify", &file, "--recovery-key-file", &key]);
        verified.status.success().then_some(()).ok_or(format!("{verified:?}"))
    });
}

#[test]
fn a_hung_destination_is_reported_and_does_not_prevent_a_manual_snapshot() {
    // The kernel accepts connections, and nothing ever responds.
    let bucket = TcpListener::bind("127.0.0.1:0").expect("a port");
    let endpoint = format!("http://{}", bucket.local_addr().expect("an address"));
    let environment = [
        ("AWS_ACCESS_KEY_ID", "test"),
        ("AWS_SECRET_ACCESS_KEY", "test"),
        ("AWS_REGION", "us-east-1"),
        ("AWS_ALLOW_HTTP", "true"),
        ("AWS_ENDPOINT_URL", endpoint.as_str()),
    ];
    let environment = environment.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec();
    let settings = ["--snapshot-interval", "1s", "--snapshot-dir", "s3://backups/hung"];
    let local = LocalTestCluster::up_with_environment(LocalTestCluster::fresh(), 1, 0, &settings, environment);

    eventually("the status says so", || {
        let facts = ["s3://backups/hung: it does not respond"];
        local.cluster_status().find(Code::SnapshotsFailing, &Subject::master("master-1"), &facts)
    });
    local.ok(&["cluster", "snapshot", "save", &local.dir().join("manual.snapshot").display().to_string()]);
}

#[test]
fn a_failed_automatic_snapshot_is_shown_in_the_status() {
    let dir = tempfile::tempdir().expect("dir");
    let directory = dir.path().join("backups");
    // A file at this path makes creating the directory fail.
    std::fs::write(&directory, "a file").expect("write");
    let directory_name = directory.to_str().expect("a path");
    let local = LocalTestCluster::up_with(1, 0, &["--snapshot-interval", "1s", "--snapshot-dir", directory_name]);
    eventually("the status says so", || {
        let facts = ["cannot save", directory_name];
        local.cluster_status().find(Code::SnapshotsFailing, &Subject::master("master-1"), &facts)
    });
    std::fs::remove_file(&directory).expect("remove");
    eventually("it goes on by itself", || {
        let status = local.ok(&["cluster", "status"]);
        if status.contains("Nothing is wrong") && !names(&directory).is_empty() { Ok(()) } else { Err(status) }
    });
}

/// An independent S3 server: the moto of the fake clouds.
struct MotoS3Server {
    server: Child,
    address: String,
}

impl Drop for MotoS3Server {
    fn drop(&mut self) {
        let _ = self.server.kill();
        let _ = self.server.wait();
    }
}

impl MotoS3Server {
    fn start() -> Self {
        let packages = install_packages("clouds", &["clouds/server/requirements.txt"]);
        let (port, _reservation) = reserve_port();
        let server = Command::new(packages.join("bin/moto_server"))
            .args(["-H", "127.0.0.1", "-p", &port.to_string()])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("moto_server");
        let s3 = Self { server, address: format!("127.0.0.1:{port}") };
        eventually("the server answers", || s3.request("PUT", "/backups").map(drop));
        s3
    }

    /// Sends an unsigned request, which moto accepts, and returns the response body.
    fn request(&self, method: &str, path: &str) -> std::io::Result<Vec<u8>> {
        let mut stream = TcpStream::connect(&self.address)?;
        let host = "s3.us-east-1.amazonaws.com";
        write!(stream, "{method} {path} HTTP/1.0\r\nHost: {host}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")?;
        let mut response = Vec::new();
        stream.read_to_end(&mut response)?;
        let head = response.windows(4).position(|four| four == b"\r\n\r\n").unwrap_or_default();
        if !response.starts_with(b"HTTP/1.") || !response[..head].windows(5).any(|part| part == b" 200 ") {
            return Err(std::io::Error::other(text(&response[..head])));
        }
        Ok(response.split_off(head + 4))
    }

    /// Lists the automatic snapshots in the bucket.
    fn names(&self) -> Vec<String> {
        let listed = text(&self.request("GET", "/backups?list-type=2").unwrap_or_default());
        let keys = listed.split("<Key>").skip(1).filter_map(|part| part.split("</Key>").next());
        let mut names: Vec<String> =
            keys.filter(|key| key.starts_with("nightly/hactl-auto-")).map(str::to_owned).collect();
        names.sort();
        names
    }
}

#[test]
fn a_stopped_master_lists_and_restores_its_bucket_without_a_login_or_a_key() {
    let s3 = MotoS3Server::start();
    let local = LocalTestCluster::up(1, 0);
    let login = serde_json::json!({"apiVersion": "v1", "kind": "Secret",
        "metadata": {"name": "hactl-snapshot-s3", "namespace": "kube-system"},
        "stringData": {"AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "test", "AWS_REGION": "us-east-1",
            "AWS_ENDPOINT_URL": format!("http://{}", s3.address)}});
    let file = local.dir().join("login.json");
    std::fs::write(&file, login.to_string()).expect("written");
    local.ok(&["apply", "-f", file.to_str().expect("a path")]);
    local.ok(&["settings", "set", "snapshot-dir=s3://backups/nightly"]);
    let name = eventually("one is saved", || s3.names().pop().ok_or("none"));
    local.ok(&["local", "kill", "master-1"]);

    let url = format!("s3://backups/{name}");
    let data_dir = local.dir().join("master-1").display().to_string();
    let listed = local.ok(&["cluster", "snapshot", "list", "--data-dir", &data_dir]);
    assert!(listed.contains(&format!("hactl cluster snapshot restore {url} --start")), "{listed}");
    local.ok(&["cluster", "snapshot", "restore", &url, "--yes", "--data-dir", &data_dir]);
}

#[test]
fn a_bucket_keeps_the_newest_snapshots_and_they_can_be_restored() {
    let s3 = MotoS3Server::start();
    let environment = [
        ("AWS_ACCESS_KEY_ID", "test"),
        ("AWS_SECRET_ACCESS_KEY", "test"),
        ("AWS_REGION", "us-east-1"),
        ("AWS_ALLOW_HTTP", "true"),
    ];
    let mut environment: Vec<(String, String)> =
        environment.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    environment.push(("AWS_ENDPOINT_URL".to_owned(), format!("http://{}", s3.address)));
    let settings = ["--snapshot-interval", "1s", "--snapshot-retention", "2", "--snapshot-dir", "s3://backups/nightly"];
    let local = LocalTestCluster::up_with_environment(LocalTestCluster::fresh(), 1, 0, &settings, environment);
    let two = || match s3.names() {
        names if names.len() == 2 => Ok(names),
        names => Err(format!("{names:?}")),
    };
    let first = eventually("two are there", two);
    eventually("others have taken their place", || match two() {
        Ok(names) if names.iter().all(|name| !first.contains(name)) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    local.ok(&["local", "kill", "master-1"]);
    let data_dir = local.dir().join("master-1");
    std::fs::remove_dir_all(&data_dir).expect("remove");

    let saved = s3.names();
    let urls = Vec::from_iter(saved.iter().map(|name| format!("s3://backups/{name}")));
    for foreign in ["nightly/empty.snapshot", "nightly/notes.txt"] {
        s3.request("PUT", &format!("/backups/{foreign}")).expect("put");
    }
    let listed = local.ok(&["cluster", "snapshot", "list", "s3://backups/nightly/", "-o", "json"]);
    let listed: Vec<Value> = serde_json::from_str(&listed).expect("JSON");
    assert_eq!(Vec::from_iter(listed.iter().filter_map(|entry| entry["file"].as_str())), urls);
    let listed = local.ok(&["cluster", "snapshot", "list", "s3://backups/nightly"]);
    assert!(listed.contains(&format!("hactl cluster snapshot restore {} ", urls[urls.len() - 1])), "{listed}");
    for (folder, reason) in [("s3://backups", "such as: nightly"), ("s3://missing/nightly", "NoSuchBucket")] {
        let error = local.fails(&["cluster", "snapshot", "list", folder]);
        assert!(error.contains(reason), "{error}");
    }

    let key = local.dir().join("recovery.key").display().to_string();
    let printed = local.ok(&["cluster", "snapshot", "verify", &urls[0], "--recovery-key-file", &key]);
    assert!(printed.contains("recomputed state hash matches"), "{printed}");
    for (url, reason) in [("s3://backups/nightly", "NoSuchKey"), ("s3://backups/nightly/empty.snapshot", "ends early")]
    {
        let command = local.restore_command(url, &key, "master-1");
        let error = local.fails(&Vec::from_iter(command.iter().map(String::as_str)));
        assert!(error.contains(reason) && !data_dir.exists(), "{error}");
    }

    let command = local.restore_command(&urls[0], &key, "master-1");
    local.ok(&Vec::from_iter(command.iter().map(String::as_str).chain(["--start"])));
    let added = || Vec::from_iter(s3.names().into_iter().filter(|name| !saved.contains(name)));
    let first = eventually("the restored cluster saves to the bucket", || added().get(1).cloned().ok_or("it has not"));
    eventually("it prunes its own snapshots", || if added().contains(&first) { Err("it has not") } else { Ok(()) });
    assert!(s3.names().starts_with(&saved), "those of the lost cluster stay: {:?}", s3.names());
}
