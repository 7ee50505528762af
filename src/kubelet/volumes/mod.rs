//! Manages a pod's files on the node: volumes, `/etc/hosts`, `/etc/resolv.conf` and termination messages.
//!
//! ```text
//! <data-dir>/kubelet/pods/<uid>/volumes/<name>/      emptyDir (tmpfs if Memory), configMap, downwardAPI; secret, projected (tmpfs)
//!                                 ..data -> ..<n>    contents are swapped by one rename
//!                               volumes/<name> -> images/<id>   an image's files, unpacked once per node
//!                               volumes/<name> -> anywhere      the directory of a claim, or of a csi or nfs volume
//!                               files/<name>         mounted as /etc/<name>: hosts, resolv.conf
//!                               messages/<container>_<attempt>
//!                               subpaths/<container>/<attempt>_<n>   the bind mount of a subPath
//! ```
//! The functions in this file block and must be called off the async threads. **Invariant:** repeating an operation
//! changes nothing unless the volume's contents have changed or are damaged.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use k8s_openapi::api::core::v1 as core;
use nix::mount::{MsFlags, mount};

use crate::runtime::ContainerMount;
use crate::spec::env::{self, ObjectSource};
use crate::spec::podspec::uid;
use crate::spec::{resources, security};
use crate::util::tree;
use crate::volumes::nested_mounts::normalize;
use crate::volumes::projected::{ProjectedFiles, validate_relative_path};

pub(crate) mod aliases;
mod atomic_writer;
pub(crate) mod block;
mod budget;
pub(crate) mod csi;
pub(crate) mod deleted;
mod error;
mod etc_files;
mod host_files;
pub(crate) mod manager;
pub(crate) mod monitor;
pub(crate) mod nested_mounts;
pub(crate) mod plugins;
mod pod_dir;
pub(crate) mod projected;
mod sources;
pub(crate) mod stalls;
pub(crate) mod subpath;

use budget::SizeBudget;
pub use error::VolumeError;
use error::io_context;
pub use etc_files::EtcFiles;
use host_files::{READ_WRITE_MASK, names, prepare_host_path, set_ownership};
pub use pod_dir::{PodDir, dir_for_pod, images_dir, pods_dir};
use sources::{has_sub_path, is_kubelet_managed, is_linked, propagation};
pub use sources::{is_memory_backed, is_on_disk};

/// Maximum number of bytes that are kept from the end of a container's termination message.
pub const MAX_TERMINATION_MESSAGE_BYTES: u64 = 4096;

/// Prepares the pod's files for a new sandbox: creates or updates its volumes, except for what a plugin provides.
///
/// # Errors
/// Fails if the pod exceeds a limit, and with `SetUp` at the first volume that cannot be created.
pub fn prepare(pod: &core::Pod, pod_dir: &PodDir, source: &dyn ObjectSource) -> Result<(), VolumeError> {
    budget::check_counts(pod)?;
    etc_files::reset(pod_dir)?;
    let mut budget = SizeBudget::measure(pod, pod_dir)?;
    for volume in pod.spec.as_ref().and_then(|spec| spec.volumes.as_ref()).into_iter().flatten() {
        budget
            .build(volume, |budget| contents(pod, volume, source, budget))
            .and_then(|files| set_up_volume(pod, volume, files, pod_dir, source))
            .map_err(|cause| VolumeError::SetUp { volume: volume.name.clone(), cause: Box::new(cause) })?;
    }
    Ok(())
}

/// Updates the pod's ConfigMap, Secret, downward API and projected volumes. A volume whose required source is missing
/// keeps its old contents.
///
/// # Errors
/// Returns the first error from measuring or writing a volume.
pub fn refresh(pod: &core::Pod, pod_dir: &PodDir, source: &dyn ObjectSource) -> Result<(), VolumeError> {
    let mut first = Ok(());
    let mut budget = SizeBudget::measure(pod, pod_dir)?;
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    // Only `prepare` creates volumes, after it has checked their number.
    for volume in volumes.filter(|volume| budget::is_projected(volume) && pod_dir.volume(&volume.name).exists()) {
        match budget.build(volume, |budget| contents(pod, volume, source, budget)) {
            Ok(files) => first = first.and(set_up_volume(pod, volume, files, pod_dir, source)),
            Err(error) => {
                tracing::warn!(pod = uid(pod), volume = volume.name, %error, "keeping a volume's old contents")
            }
        }
    }
    first
}

/// Sets up one volume. `files` are its [`contents`].
fn set_up_volume(
    pod: &core::Pod,
    volume: &core::Volume,
    files: Option<ProjectedFiles>,
    pod_dir: &PodDir,
    source: &dyn ObjectSource,
) -> Result<(), VolumeError> {
    let dir = pod_dir.volume(&volume.name);
    let group = security::fs_group(pod);
    if let Some(host) = &volume.host_path {
        return prepare_host_path(host);
    }

    if is_linked(volume) {
        // The link is created in this directory before the first container that mounts the volume starts.
        return fs::create_dir_all(pod_dir.volumes()).map_err(io_context("creating", &pod_dir.volumes()));
    }
    match files {
        Some(files) => {
            fs::create_dir_all(&dir).map_err(io_context("creating", &dir))?;
            if !is_on_disk(volume) {
                tmpfs(&dir, None)?;
            }
            atomic_writer::write(&dir, &files, group)?;
        }
        // A volume without a source is an emptyDir.
        None => empty_dir(&dir, is_memory_backed(volume).then(|| tmpfs_size(pod, volume, source)), group)?,
    }
    if is_propagated(pod, &volume.name) { subpath::make_shared(&dir) } else { Ok(()) }
}

/// Returns the smallest of the volume's limit, the pod's and the node's memory in bytes, as in Kubernetes; 0 if none is
/// known.
fn tmpfs_size(pod: &core::Pod, volume: &core::Volume, source: &dyn ObjectSource) -> i64 {
    let size_limit = volume.empty_dir.as_ref().and_then(|source| source.size_limit.as_ref());
    let limits = [
        size_limit.map(|limit| objects::quantity::value(&limit.0)),
        resources::memory_limit(pod),
        Some(source.allocatable().memory_bytes),
    ];
    limits.into_iter().flatten().filter(|bytes| *bytes > 0).min().unwrap_or(0)
}

/// Returns the used bytes of the tmpfs that is mounted at a volume's directory, or `None` if there is none.
pub fn tmpfs_bytes(dir: &Path) -> Option<u64> {
    if dir.is_symlink() || !is_mount_point(dir) {
        return None;
    }
    let system = nix::sys::statvfs::statvfs(dir).ok()?;
    Some(system.blocks().saturating_sub(system.blocks_free()) * system.fragment_size())
}

/// Returns whether any container mounts the volume with `HostToContainer` or `Bidirectional` propagation.
fn is_propagated(pod: &core::Pod, volume: &str) -> bool {
    let mut mounts = security::containers(pod).flat_map(|container| container.volume_mounts.iter().flatten());
    mounts.any(|mount| mount.name == volume && propagation(mount).is_some())
}

/// Returns the files of a ConfigMap, Secret, downward API or projected volume, or `None` for other volume types.
fn contents(
    pod: &core::Pod,
    volume: &core::Volume,
    source: &dyn ObjectSource,
    budget: &mut projected::ProjectedFileBudget,
) -> Result<Option<ProjectedFiles>, VolumeError> {
    if let Some(map) = &volume.config_map {
        let optional = map.optional == Some(true);
        return projected::config_map(&map.name, map.items.as_deref(), map.default_mode, optional, source, budget)
            .map(Some);
    }
    if let Some(secret) = &volume.secret {
        let name = secret.secret_name.as_deref().unwrap_or_default();
        let optional = secret.optional == Some(true);
        return projected::secret(name, secret.items.as_deref(), secret.default_mode, optional, source, budget)
            .map(Some);
    }
    if let Some(of_pod) = &volume.downward_api {
        return projected::downward_api(pod, of_pod.items.as_deref(), of_pod.default_mode, source, budget).map(Some);
    }
    volume.projected.as_ref().map(|all| projected::projected(pod, all, source, budget)).transpose()
}

/// Creates an `emptyDir` and sets its permissions once, so that later changes by the pod are preserved. With
/// `tmpfs_size`, it is a tmpfs.
#[expect(clippy::disallowed_methods, reason = "a lost directory is created again")]
fn empty_dir(dir: &Path, tmpfs_size: Option<i64>, group: Option<u32>) -> Result<(), VolumeError> {
    if tmpfs_size.is_some() {
        fs::create_dir_all(dir).map_err(io_context("creating", dir))?;
        if is_mount_point(dir) {
            return Ok(());
        }
        tmpfs(dir, tmpfs_size)?;
        // Kubernetes keeps the sticky bit that a tmpfs has by default. Ruby, for one, rejects a `/tmp` without it.
        return set_ownership(dir, 0o1777, READ_WRITE_MASK, group);
    }
    if dir.exists() {
        return Ok(());
    }
    // A valid volume name never starts with `..`, so this temporary name cannot collide.
    let new = dir.with_file_name(format!("..{}", dir.file_name().unwrap_or_default().to_string_lossy()));
    fs::create_dir_all(&new).map_err(io_context("creating", &new))?;
    set_ownership(&new, 0o777, READ_WRITE_MASK, group)?;
    fs::rename(&new, dir).map_err(io_context("creating", dir))
}

fn is_mount_point(dir: &Path) -> bool {
    let device = |path: &Path| fs::metadata(path).map(|meta| meta.dev()).ok();
    dir.parent().is_some_and(|parent| device(dir) != device(parent))
}

fn tmpfs(dir: &Path, bytes: Option<i64>) -> Result<(), VolumeError> {
    if is_mount_point(dir) {
        return Ok(());
    }
    let options = match bytes {
        Some(bytes) if bytes > 0 => format!("mode=0777,size={bytes}"),
        _ => "mode=0755".to_owned(),
    };
    mount_tmpfs(dir, &options).map_err(|cause| VolumeError::Mount {
        action: "mounting a tmpfs on",
        path: dir.to_owned(),
        cause,
    })
}

/// Mounts a tmpfs whose files never reach the swap space, if the kernel offers that: from Linux 6.4, outside user
/// namespaces.
fn mount_tmpfs(dir: &Path, options: &str) -> nix::Result<()> {
    // The kernel logs each rejection of the option.
    static LACKS_NOSWAP: AtomicBool = AtomicBool::new(false);

    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    let mount_with = |options: &str| mount(Some("tmpfs"), dir, Some("tmpfs"), flags, Some(options));
    if !LACKS_NOSWAP.load(Ordering::Relaxed) {
        match mount_with(&format!("{options},noswap")) {
            Err(nix::Error::EINVAL) => {}
            result => return result,
        }
    }

    mount_with(options)?;
    LACKS_NOSWAP.store(true, Ordering::Relaxed);
    Ok(())
}

/// Prepares and returns the mounts of one container: its volumes, the pod's files in `/etc` unless a volume covers
/// them, and its termination log.
///
/// # Errors
/// Fails if a volume is missing, a `subPath` is invalid or a file cannot be written.
pub fn mounts(
    pod: &core::Pod,
    container: &core::Container,
    pod_dir: &PodDir,
    attempt: u32,
    etc_files: &EtcFiles,
    variables: &BTreeMap<String, String>,
) -> Result<Vec<ContainerMount>, VolumeError> {
    let volumes = pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default();
    budget::check_volume_mounts(container.volume_mounts.as_ref().map_or(0, Vec::len))?;
    let mut out = Vec::new();
    // Remove the bind mounts of earlier attempts. A container that still exists has its own copies of them.
    remove(&pod_dir.sub_paths(&container.name))?;
    for (number, volume_mount) in container.volume_mounts.iter().flatten().enumerate() {
        let volume = volumes
            .iter()
            .find(|v| v.name == volume_mount.name)
            .ok_or_else(|| VolumeError::NotFound { kind: "volume", name: volume_mount.name.clone() })?;
        let bind_target = pod_dir.sub_paths(&container.name).join(format!("{attempt}_{number}"));
        let source = mount_source(volume, volume_mount, pod_dir, bind_target, variables).map_err(|cause| {
            VolumeError::SubPath {
                volume: volume_mount.name.clone(),
                container: container.name.clone(),
                cause: Box::new(cause),
            }
        })?;
        out.push(ContainerMount {
            source: source.to_string_lossy().into_owned(),
            target: normalize(&volume_mount.mount_path),
            read_only: is_kubelet_managed(volume) || volume_mount.read_only.unwrap_or(false),
            propagation: propagation(volume_mount).map(str::to_owned),
        });
    }
    let taken = |out: &[ContainerMount], target: &str| out.iter().any(|mount| mount.target == target);
    if !taken(&out, "/etc/hosts") {
        out.extend(etc_files.mount_hosts(pod_dir)?);
    }
    if !taken(&out, "/etc/resolv.conf") {
        out.extend(etc_files.mount_resolv_conf(container, pod_dir)?);
    }
    let message_path = container.termination_message_path.as_deref().unwrap_or("/dev/termination-log");
    let message_target = normalize(message_path);
    if !message_path.is_empty() && !taken(&out, &message_target) {
        // The status shows the last two attempts only, and the files count as the pod's ephemeral storage.
        if let Some(old) = attempt.checked_sub(2) {
            remove(&pod_dir.message(&container.name, old))?;
        }
        let path = pod_dir.message(&container.name, attempt);
        write_file(&path, b"", 0o666)?;
        out.push(bind(&path, &message_target));
    }
    Ok(out)
}

/// Removes the node's mounts of files and directories that a pod can move. A container that has started has its own
/// mounts.
///
/// The mount table shows the present path of each mount's source. A pod can make that path as long as it likes, and
/// runc starts no container on a node whose table has a line of 64 KiB.
pub fn unmount_sub_paths(pod: &core::Pod, pod_dir: &PodDir) -> Result<(), VolumeError> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let fixed: BTreeSet<_> = volumes.filter(|volume| is_kubelet_managed(volume)).map(|volume| &volume.name).collect();
    // Most pods have no such directory.
    for name in names(&pod_dir.0.join("subpaths")).unwrap_or_default() {
        let directory = pod_dir.0.join("subpaths").join(&name);
        let container = security::containers(pod).find(|container| name == container.name.as_str());
        let mounts = container.and_then(|container| container.volume_mounts.as_deref()).unwrap_or_default();
        for bind_target in names(&directory).map_err(io_context("reading", &directory))? {
            let mount = bind_target
                .to_str()
                .and_then(|bind_target| mounts.get(bind_target.split_once('_')?.1.parse::<usize>().ok()?));
            // The mount point goes too, so that a manual start fails and does not give the container an empty
            // directory.
            if mount.is_none_or(|mount| !fixed.contains(&mount.name) && has_sub_path(mount)) {
                remove(&directory.join(bind_target))?;
            }
        }
    }
    Ok(())
}

/// Returns the host path that the container runtime mounts for a volume mount. A `subPath` or a recursively read-only
/// mount is first bound to `bind_target`.
fn mount_source(
    volume: &core::Volume,
    volume_mount: &core::VolumeMount,
    pod_dir: &PodDir,
    bind_target: PathBuf,
    variables: &BTreeMap<String, String>,
) -> Result<PathBuf, VolumeError> {
    let own = pod_dir.volume(&volume.name);
    let base = match &volume.host_path {
        Some(host) => PathBuf::from(&host.path),
        None if is_linked(volume) => own.canonicalize().map_err(io_context("finding the files of", &own))?,
        None => own,
    };
    let sub = match (&volume_mount.sub_path, &volume_mount.sub_path_expr) {
        (Some(path), _) if !path.is_empty() => Some(path.clone()),
        (_, Some(expression)) if !expression.is_empty() => Some(env::expand_sub_path_expr(expression, variables)?),
        _ => None,
    };
    let read_only = matches!(volume_mount.recursive_read_only.as_deref(), Some("Enabled" | "IfPossible"));
    if let Some(path) = sub {
        validate_relative_path(Path::new(&path))?;
        if is_kubelet_managed(volume) && volume.image.is_none() && !base.join(&path).exists() {
            // A `subPath` that the kubelet has not written is an empty directory for as long as the container runs.
            return fs::create_dir_all(&bind_target)
                .map(|()| bind_target.clone())
                .map_err(io_context("creating", &bind_target));
        }
        subpath::bind_sub_path(&base, &path, &bind_target, !is_kubelet_managed(volume))?;
        if read_only {
            subpath::remount_read_only(&bind_target)?;
        }
        return Ok(bind_target);
    }
    // A file has no submounts, so only a directory needs the recursive bind.
    if read_only && base.is_dir() {
        subpath::bind_read_only(&base, &bind_target)?;
        return Ok(bind_target);
    }
    Ok(base)
}

fn bind(path: &Path, target: &str) -> ContainerMount {
    ContainerMount {
        source: path.to_string_lossy().into_owned(),
        target: target.to_owned(),
        read_only: false,
        propagation: None,
    }
}

#[expect(clippy::disallowed_methods, reason = "running containers mount this inode, and a new sandbox gets it again")]
fn write_file(path: &Path, bytes: &[u8], mode: u32) -> Result<(), VolumeError> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent).map_err(io_context("creating", parent))?;
    }
    fs::write(path, bytes).map_err(io_context("writing", path))?;
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).map_err(io_context("setting the mode of", path))
}

/// Returns the termination message of a container, or an empty string if it has none.
pub fn termination_message(pod_dir: &PodDir, container: &str, attempt: u32) -> String {
    // An unreadable message is treated as empty.
    String::from_utf8_lossy(&read_message(&pod_dir.message(container, attempt)).unwrap_or_default()).into_owned()
}

/// Returns the end of a termination log.
fn read_message(path: &Path) -> io::Result<Vec<u8>> {
    use std::io::{Read, Seek, SeekFrom};
    // A container may hold a lease on the file, for which a blocking open would wait.
    let mut file = fs::File::options().read(true).custom_flags(libc::O_NONBLOCK | libc::O_NOFOLLOW).open(path)?;
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(MAX_TERMINATION_MESSAGE_BYTES)))?;
    let mut bytes = Vec::new();
    file.take(MAX_TERMINATION_MESSAGE_BYTES).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Unmounts and removes the pod's whole directory.
///
/// # Errors
/// Fails if a mount or file cannot be removed.
pub fn release(pod_dir: &PodDir) -> Result<(), VolumeError> {
    remove(&pod_dir.0)
}

/// Frees all that the containers of a finished pod could write, except the ends of their termination logs.
#[expect(clippy::disallowed_methods, reason = "the message is already in the pod's status")]
fn drop_volumes(pod_dir: &PodDir) -> Result<(), VolumeError> {
    remove(&pod_dir.files())?;
    // A pod without containers has no such directory.
    for name in names(&pod_dir.messages()).unwrap_or_default() {
        let path = pod_dir.messages().join(name);
        let shortened = pod_dir.0.join("message.new");
        // Space may be allocated beyond the end of a file, so every log is replaced.
        let message = read_message(&path).map_err(io_context("reading", &path))?;
        if fs::write(&shortened, message).and_then(|()| fs::rename(&shortened, &path)).is_err() {
            // On a full disk the space matters more than the message.
            tree::remove(&path).map_err(io_context("removing", &path))?;
        }
    }
    remove(&pod_dir.volumes())
}

/// Removes the bind mounts of the pod's `subPath`s, which keep its volumes busy.
fn remove_sub_paths(pod_dir: &PodDir) -> Result<(), VolumeError> {
    remove(&pod_dir.0.join("subpaths"))
}

/// Unmounts and removes the pod's volumes.
fn remove_volumes(pod_dir: &PodDir) -> Result<(), VolumeError> {
    remove(&pod_dir.volumes())
}

fn remove(dir: &Path) -> Result<(), VolumeError> {
    // Unmount first: mounted data belongs elsewhere and must not be removed with the pod.
    subpath::unmount_below(dir)?;
    tree::remove(dir).map_err(io_context("removing", dir))
}

/// Returns the UIDs of the pods that have a directory or aliases on this node.
pub fn pod_uids_on_disk(data_dir: &Path) -> Vec<String> {
    let parents = [pods_dir(data_dir), aliases::records_dir(data_dir)];
    let names: BTreeSet<_> = parents.iter().flat_map(|parent| names(parent).unwrap_or_default()).collect();
    names.into_iter().filter_map(|name| name.into_string().ok()).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use serde_json::{Value, json};

    use super::*;

    struct FixedConfigMap;

    impl ObjectSource for FixedConfigMap {
        fn config_map(&self, _: &str) -> Option<core::ConfigMap> {
            let data = BTreeMap::from([("a.txt".to_owned(), "text".to_owned())]);
            Some(core::ConfigMap { data: Some(data), ..Default::default() })
        }
        fn secret(&self, _: &str) -> Option<core::Secret> {
            None
        }
        fn services(&self) -> Vec<core::Service> {
            Vec::new()
        }
    }

    fn pod(context: Value, volumes: Value, mounts: Value) -> core::Pod {
        serde_json::from_value(json!({"metadata": {"name": "p", "uid": "u"}, "spec": {
            "securityContext": context, "volumes": volumes, "containers": [{"name": "c", "volumeMounts": mounts}]}}))
        .expect("a pod")
    }

    /// A temporary pod directory that is unmounted when the test ends.
    struct PodDirFixture(tempfile::TempDir);

    impl PodDirFixture {
        fn new() -> Self {
            Self(tempfile::tempdir().expect("a directory"))
        }
        fn pod_dir(&self) -> PodDir {
            PodDir::new(self.0.path(), "u")
        }
    }

    impl Drop for PodDirFixture {
        fn drop(&mut self) {
            release(&self.pod_dir()).expect("released");
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn volumes_belong_to_the_fs_group() {
        let volumes = json!([
            {"name": "disk", "emptyDir": {}},
            {"name": "memory", "emptyDir": {"medium": "Memory", "sizeLimit": "1Mi"}},
            {"name": "map", "configMap": {"name": "m", "defaultMode": 0o400, "items": [{"key": "a.txt", "path": "sub/a.txt"}]}},
        ]);
        for (group, expected) in [
            (None, [("disk", 0o777, 0), ("memory", 0o1777, 0), ("map/sub", 0o755, 0), ("map/sub/a.txt", 0o400, 0)]),
            (
                Some(2000),
                [
                    ("disk", 0o2777, 2000),
                    ("memory", 0o3777, 2000),
                    ("map/sub", 0o2755, 2000),
                    ("map/sub/a.txt", 0o440, 2000),
                ],
            ),
        ] {
            let fixture = PodDirFixture::new();
            let pod = pod(json!({"fsGroup": group}), volumes.clone(), json!([]));
            prepare(&pod, &fixture.pod_dir(), &FixedConfigMap).expect("prepared");
            for (path, mode, owner) in expected {
                let meta = fs::metadata(fixture.pod_dir().volumes().join(path)).expect("there");
                assert_eq!((meta.mode() & 0o7777, meta.gid()), (mode, owner), "{path} {:o}", meta.mode());
            }
            // A second call preserves the permissions that the pod has set.
            fs::set_permissions(fixture.pod_dir().volume("disk"), fs::Permissions::from_mode(0o700)).expect("changed");
            prepare(&pod, &fixture.pod_dir(), &FixedConfigMap).expect("prepared again");
            assert_eq!(fs::metadata(fixture.pod_dir().volume("disk")).expect("there").mode() & 0o777, 0o700);
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn sub_paths_select_the_mount_source() {
        let fixture = PodDirFixture::new();
        let outside = fixture.0.path().join("outside");
        fs::create_dir(&outside).expect("a directory");
        let volumes = json!([{"name": "v"}, {"name": "map", "configMap": {"name": "m"}}, {"name": "h", "hostPath": {"path": outside}}]);
        let variables = BTreeMap::from([("A".to_owned(), "a".to_owned()), ("UP".to_owned(), "../..".to_owned())]);
        for (mount, expected) in [
            (json!({"name": "v"}), Ok("volumes/v")),
            (json!({"name": "v", "subPath": "a/b"}), Ok("subpaths/c/0_0")),
            (json!({"name": "v", "subPathExpr": "$(A)/$$(A)"}), Ok("subpaths/c/0_0")),
            (json!({"name": "map", "subPath": "a.txt"}), Ok("subpaths/c/0_0")),
            (json!({"name": "map", "subPath": "none"}), Ok("subpaths/c/0_0")),
            (json!({"name": "v", "readOnly": true, "recursiveReadOnly": "Enabled"}), Ok("subpaths/c/0_0")),
            (json!({"name": "v", "subPathExpr": "$(B)$(A)$(C)"}), Err("missing value for B, C")),
            (json!({"name": "v", "subPathExpr": "$(UP)"}), Err("leads out of its volume")),
            (json!({"name": "h", "subPath": "link"}), Err("leads out of its volume")),
        ] {
            let _ = symlink("/etc", outside.join("link"));
            let mut mount = mount;
            mount["mountPath"] = "/m".into();
            let pod = pod(json!({}), volumes.clone(), json!([mount]));
            prepare(&pod, &fixture.pod_dir(), &FixedConfigMap).expect("prepared");
            let container = &pod.spec.as_ref().expect("a spec").containers[0];
            let files = EtcFiles { hosts: Some("x".to_owned()), resolv_conf: None };
            let made = mounts(&pod, container, &fixture.pod_dir(), 0, &files, &variables);
            match expected {
                Ok(path) => {
                    let made = made.expect("mounts");
                    assert!(made[0].source.ends_with(path), "{mount}: {made:?}");
                    assert_eq!(made[1].target, "/etc/hosts");
                }
                Err(reason) => {
                    assert!(
                        made.as_ref().is_err_and(|reported| reported.to_string().contains(reason)),
                        "{mount}: {made:?}"
                    )
                }
            }
        }
        assert!(fixture.pod_dir().volume("v").join("a/$(A)").is_dir());
    }

    #[test]
    fn resolv_conf_belongs_to_the_sandbox_and_hosts_is_restored() {
        let fixture = PodDirFixture::new();
        let pod_dir = fixture.pod_dir();
        let pod = pod(json!({}), json!([]), json!([]));
        // Returns the contents of both files in a new container, and whether they are read-only.
        let start = |resolv_conf: Option<&str>, is_read_only: bool| {
            let container = json!({"name": "c", "securityContext": {"readOnlyRootFilesystem": is_read_only}});
            let container: core::Container = serde_json::from_value(container).expect("a container");
            let files = EtcFiles { hosts: Some("hosts".to_owned()), resolv_conf: resolv_conf.map(str::to_owned) };
            let made = mounts(&pod, &container, &pod_dir, 0, &files, &BTreeMap::new()).expect("mounts");
            [0, 1].map(|at| format!("{} {}", fs::read_to_string(&made[at].source).expect("read"), made[at].read_only))
        };

        prepare(&pod, &pod_dir, &FixedConfigMap).expect("prepared");
        assert_eq!(start(Some("first"), false), ["hosts false", "first false"]);
        for name in ["hosts", "resolv.conf"] {
            fs::write(pod_dir.file(name), "sidecar").expect("written");
        }
        assert_eq!(start(Some("second"), false), ["hosts false", "sidecar false"]);
        assert_eq!(start(None, true), ["hosts false", "sidecar true"]);

        prepare(&pod, &pod_dir, &FixedConfigMap).expect("prepared for a new sandbox");
        assert_eq!(start(Some("third"), false), ["hosts false", "third false"]);
    }

    #[test]
    #[ignore = "needs root"]
    fn volumes_in_memory_are_not_swapped_where_the_kernel_can_prevent_it() {
        let fixture = PodDirFixture::new();
        let pod_dir = fixture.pod_dir();
        let volumes = json!([{"name": "memory", "emptyDir": {"medium": "Memory"}}, {"name": "keys", "projected": {}}]);
        prepare(&pod(json!({}), volumes, json!([])), &pod_dir, &FixedConfigMap).expect("prepared");

        let control = pod_dir.volume("control");
        fs::create_dir(&control).expect("a directory");
        let is_offered = mount(Some("tmpfs"), &control, Some("tmpfs"), MsFlags::empty(), Some("noswap")).is_ok();
        let table = fs::read_to_string("/proc/self/mounts").expect("mounts");
        for name in ["memory", "keys"] {
            let path = pod_dir.volume(name).display().to_string();
            let line = table.lines().find(|line| line.contains(&path)).expect("mounted");
            assert_eq!(line.contains("noswap"), is_offered, "{line}");
        }
    }

    #[test]
    fn no_name_leads_out_of_its_directory() {
        for name in ["", ".", "..", "../other", "/etc", "a/b"] {
            let pod_dir = PodDir::new(Path::new("/data"), name);
            for path in [pod_dir.volume(name), pod_dir.sub_paths(name), pod_dir.message(name, 0)] {
                assert!(
                    path.starts_with("/data/kubelet/pods")
                        && validate_relative_path(path.strip_prefix("/").expect("absolute")).is_ok()
                );
                assert_eq!(path.components().count(), 7, "{}", path.display());
            }
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn a_memory_backed_volume_is_no_larger_than_the_pods_memory() {
        let fixture = PodDirFixture::new();
        let mut pod =
            pod(json!({}), json!([{"name": "v", "emptyDir": {"medium": "Memory", "sizeLimit": "1Gi"}}]), json!([]));
        let resources = serde_json::from_value(json!({"limits": {"memory": "1Mi"}})).expect("resources");
        pod.spec.as_mut().expect("a spec").containers[0].resources = resources;
        prepare(&pod, &fixture.pod_dir(), &FixedConfigMap).expect("prepared");
        let written = fs::write(fixture.pod_dir().volume("v").join("file"), vec![1; 2 << 20]);
        assert_eq!(written.map_err(|error| error.kind()), Err(io::ErrorKind::StorageFull));
        assert_eq!(tmpfs_bytes(&fixture.pod_dir().volume("v")), Some(1 << 20));
    }

    #[test]
    fn too_many_mounts_fail_the_pod_before_any_is_made() {
        let fixture = PodDirFixture::new();
        let volumes = (0..600).map(|number| json!({"name": format!("v{number}"), "projected": {}})).collect();
        let pod = pod(json!({}), volumes, json!([]));
        assert!(
            prepare(&pod, &fixture.pod_dir(), &FixedConfigMap)
                .is_err_and(|error| error.to_string().contains("limit of 512"))
        );
        refresh(&pod, &fixture.pod_dir(), &FixedConfigMap).expect("nothing to refresh");
        assert!(!fixture.pod_dir().volumes().exists());
    }

    #[test]
    #[ignore = "needs root"]
    fn a_sub_path_that_the_pod_can_move_does_not_stay_mounted_on_the_node() {
        let fixture = PodDirFixture::new();
        let volumes = json!([{"name": "v"}, {"name": "map", "configMap": {"name": "m"}}]);
        let of_volumes = json!([{"name": "v", "mountPath": "/a", "subPath": "a"}, {"name": "map", "mountPath": "/b", "subPath": "a.txt"}]);
        let pod = pod(json!({}), volumes, of_volumes);
        let pod_dir = fixture.pod_dir();
        prepare(&pod, &pod_dir, &FixedConfigMap).expect("prepared");
        let container = &pod.spec.as_ref().expect("a spec").containers[0];
        let made = mounts(&pod, container, &pod_dir, 0, &EtcFiles::default(), &BTreeMap::new()).expect("mounts");
        fs::write(Path::new(&made[0].source).join("data"), "").expect("written");
        unmount_sub_paths(&pod, &pod_dir).expect("unmounted");
        assert_eq!((pod_dir.mount_count().expect("counted"), Path::new(&made[0].source).exists()), (1, false));
        assert!(pod_dir.volume("v").join("a/data").exists());
    }

    #[test]
    fn host_paths_are_checked_against_their_type() {
        let dir = tempfile::tempdir().expect("a directory");
        fs::write(dir.path().join("file"), "").expect("written");
        for (path, kind, fine) in [
            ("file", "", true),
            ("file", "File", true),
            ("file", "FileOrCreate", true),
            ("file", "Directory", false),
            ("file", "DirectoryOrCreate", false),
            ("file", "Socket", false),
            ("none", "Directory", false),
            ("none", "File", false),
            ("new/deep", "DirectoryOrCreate", true),
            ("new/deep", "Directory", true),
            ("new/file", "FileOrCreate", true),
            ("new/file", "File", true),
        ] {
            let source = core::HostPathVolumeSource {
                path: dir.path().join(path).display().to_string(),
                type_: Some(kind.to_owned()),
            };
            assert_eq!(prepare_host_path(&source).is_ok(), fine, "{path} {kind}");
        }
    }
}
