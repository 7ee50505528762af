//! Mounts that lie below other mounts of a container: nested pod volumes, and the `VOLUME` paths of its image.
//!
//! A runtime cannot create a mount point in a read-only mount, so the kubelet creates it first, like
//! `MakeNestedMountpoints` in Kubernetes. A runtime may also mount an empty volume at each `VOLUME` path unless
//! something else is mounted exactly there. Where that would hide a part of a pod volume, the kubelet mounts that same
//! part there. All functions that touch files block.
//!
//! **Invariant:** nothing is created in a host path, claim or image that the container mounts read-only.

use std::path::{Component, Path, PathBuf};

use k8s_openapi::api::core::v1 as core;

use crate::runtime::ContainerMount;
use crate::volumes::error::VolumeError;
use crate::volumes::pod_dir::PodDir;
use crate::volumes::{sources, subpath};

/// Files that the container runtime mounts into every container.
const RUNTIME_MANAGED_FILES: [&str; 3] = ["/etc/hostname", "/etc/hosts", "/etc/resolv.conf"];

/// Maximum number of mounts on the node for one pod. Mounting an image's `VOLUME` paths fails if it would exceed this.
const MAX_POD_MOUNTS: usize = 768;

/// The `VOLUME` paths of a container's image.
#[derive(Debug, Default)]
pub struct ImageDeclaredVolumes {
    /// Container paths that the image declares with `VOLUME`.
    pub paths: Vec<String>,
    /// The user that the container runs as. It owns a directory that is created for such a path, as if it had created
    /// it.
    pub owner: u32,
}

/// A mount of one of the pod's volumes.
struct PodVolumeMount {
    mount: ContainerMount,
    /// A writable path to the mounted directory, if the volume belongs to the pod alone.
    own_directory: Option<PathBuf>,
    /// Whether the kubelet writes the volume's keys and this is the pod's only mount of the volume.
    has_private_keys: bool,
}

/// Returns the path as the container runtime needs it: absolute, and without `.`, `..` or a trailing slash. Kubernetes
/// accepts all of these.
pub fn normalize(path: &str) -> String {
    let mut clean = PathBuf::from("/");
    for part in Path::new(path).components() {
        match part {
            Component::Normal(name) => clean.push(name),
            Component::ParentDir => {
                clean.pop();
            }
            _ => {}
        }
    }
    clean.to_string_lossy().into_owned()
}

/// Returns whether any of the `VOLUME` paths lies below a volume mount of the container.
pub fn has_nested_image_volume(container: &core::Container, paths: &[String]) -> bool {
    let mut targets = container.volume_mounts.iter().flatten().map(|mount| normalize(&mount.mount_path));
    targets.any(|target| paths.iter().any(|path| relative(&target, &normalize(path)).is_some()))
}

/// Completes the result of [`super::mounts`], which starts with the container's volume mounts in their order.
///
/// # Errors
/// Fails if a mount point or mount cannot be created, or the pod would have too many mounts.
pub fn prepare(
    pod: &core::Pod,
    container: &core::Container,
    pod_dir: &PodDir,
    attempt: u32,
    image: &ImageDeclaredVolumes,
    mut mounts: Vec<ContainerMount>,
) -> Result<Vec<ContainerMount>, VolumeError> {
    let specs = container.volume_mounts.iter().flatten();
    let of_volumes: Vec<PodVolumeMount> = specs
        .zip(&mounts)
        .map(|(spec, mount)| PodVolumeMount {
            mount: mount.clone(),
            own_directory: own_directory(pod, spec, pod_dir, mount),
            has_private_keys: has_private_keys(pod, container, spec),
        })
        .collect();
    // Two spellings of one path are valid in Kubernetes, where the later mount covers the earlier one.
    let mut targets = std::collections::BTreeSet::new();
    mounts.reverse();
    mounts.retain(|mount| targets.insert(mount.target.clone()));
    mounts.reverse();

    for mount in &mounts {
        replace_covered_key(&of_volumes, mount)
            .map_err(|cause| VolumeError::MountPoint { target: mount.target.clone(), cause: Box::new(cause.into()) })?;
        create_mount_point(&of_volumes, &mount.target, || Path::new(&mount.source).is_dir())?;
    }
    for file in RUNTIME_MANAGED_FILES.into_iter().filter(|file| !targets.contains(*file)) {
        create_mount_point(&of_volumes, file, || false)?;
    }
    if !image.paths.is_empty() && pod_dir.mount_count()? + image.paths.len() > MAX_POD_MOUNTS {
        return Err(VolumeError::TooManyImageVolumes { limit: MAX_POD_MOUNTS });
    }
    for (number, path) in image.paths.iter().enumerate() {
        let target = normalize(path);
        if !targets.insert(target.clone()) {
            continue;
        }
        let Some((outer, below)) = enclosing(&of_volumes, &target, str::to_owned) else { continue };
        create_mount_point(&of_volumes, &target, || true)?;
        let place = pod_dir.sub_paths(&container.name).join(format!("{attempt}_image_{number}"));
        let owner = (!outer.mount.read_only).then_some(image.owner);
        let bound = subpath::bind_directory(Path::new(&outer.mount.source), &below, &place, owner)
            .map_err(|cause| VolumeError::ImageVolume { target: target.clone(), cause: Box::new(cause) })?;
        if bound {
            mounts.push(ContainerMount { source: place.to_string_lossy().into_owned(), target, ..outer.mount.clone() });
        }
    }
    Ok(mounts)
}

fn own_directory(
    pod: &core::Pod,
    spec: &core::VolumeMount,
    pod_dir: &PodDir,
    mount: &ContainerMount,
) -> Option<PathBuf> {
    let volume = pod.spec.as_ref()?.volumes.iter().flatten().find(|volume| volume.name == spec.name)?;
    if volume.host_path.is_some() || sources::is_linked(volume) {
        return None;
    }
    let has_sub_path = [&spec.sub_path, &spec.sub_path_expr].into_iter().flatten().any(|path| !path.is_empty());
    // With `recursiveReadOnly` the mount's source is a read-only bind of the volume's directory.
    Some(if has_sub_path { PathBuf::from(&mount.source) } else { pod_dir.volume(&volume.name) })
}

fn has_private_keys(pod: &core::Pod, container: &core::Container, spec: &core::VolumeMount) -> bool {
    let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let has_keys = volumes.any(|volume| volume.name == spec.name && sources::is_kubelet_managed(volume));
    let has_sub_path = [&spec.sub_path, &spec.sub_path_expr].into_iter().flatten().any(|path| !path.is_empty());
    let mut users = Vec::new();
    for user in crate::spec::security::containers(pod) {
        let mounts = user.volume_mounts.iter().flatten().filter(|mount| mount.name == spec.name);
        users.extend(mounts.map(|_| user.name.as_str()));
    }
    has_keys && !has_sub_path && users == [container.name.as_str()]
}

/// Replaces the symlink of a key that `mount` covers with a real mount point. The runtime would follow the link, and
/// the volume's next update would remove its target together with the mount. The link stays if another mount of the
/// volume shows that key.
#[expect(clippy::disallowed_methods, reason = "a mount point has no contents to lose")]
fn replace_covered_key(mounts: &[PodVolumeMount], mount: &ContainerMount) -> std::io::Result<()> {
    let Some((outer, key)) = enclosing(mounts, &mount.target, str::to_owned) else { return Ok(()) };
    let Some(directory) = outer.own_directory.as_ref().filter(|_| outer.has_private_keys) else { return Ok(()) };
    let link = directory.join(&key);
    if key.contains('/') || key.starts_with("..") || !link.is_symlink() {
        return Ok(());
    }
    std::fs::remove_file(&link)?;
    if Path::new(&mount.source).is_dir() { std::fs::create_dir(&link) } else { std::fs::write(&link, b"") }
}

fn create_mount_point(
    mounts: &[PodVolumeMount],
    target: &str,
    is_directory: impl Fn() -> bool,
) -> Result<(), VolumeError> {
    // In most images `/var/run` is a link to `/run`, which puts the ServiceAccount token below a volume at
    // `/run/secrets`.
    let follow_var_run: fn(&str) -> String = |path| match Path::new(path).strip_prefix("/var/run") {
        Ok(rest) => Path::new("/run").join(rest).to_string_lossy().into_owned(),
        Err(_) => path.to_owned(),
    };
    for (outer, below) in
        [enclosing(mounts, target, str::to_owned), enclosing(mounts, target, follow_var_run)].into_iter().flatten()
    {
        if let Some(directory) = outer.own_directory.as_ref().filter(|_| outer.mount.read_only) {
            subpath::create_mount_point(directory, &below, is_directory())
                .map_err(|cause| VolumeError::MountPoint { target: target.to_owned(), cause: Box::new(cause) })?;
        }
    }
    Ok(())
}

/// Returns the innermost mount that `target` lies below, and the path of `target` within it.
fn enclosing<'a>(
    mounts: &'a [PodVolumeMount],
    target: &str,
    resolve: fn(&str) -> String,
) -> Option<(&'a PodVolumeMount, String)> {
    let target = resolve(target);
    let above = mounts.iter().filter_map(|outer| Some((outer, relative(&resolve(&outer.mount.target), &target)?)));
    above.rev().min_by_key(|(_, below)| below.len())
}

/// Returns the path of `inner` within `outer`, if it lies strictly below it.
fn relative(outer: &str, inner: &str) -> Option<String> {
    let rest = Path::new(inner).strip_prefix(outer).ok()?.to_str()?;
    (!rest.is_empty()).then(|| rest.to_owned())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::fs;
    use std::os::unix::fs::MetadataExt;

    use serde_json::{Value, json};

    use super::*;
    use crate::spec::env::ObjectSource;
    use crate::volumes;

    /// Test source in which every ConfigMap has one key with the given name.
    struct SingleKeySource(&'static str);

    impl ObjectSource for SingleKeySource {
        fn config_map(&self, _: &str) -> Option<core::ConfigMap> {
            let data = BTreeMap::from([(self.0.to_owned(), "text".to_owned())]);
            Some(core::ConfigMap { data: Some(data), ..Default::default() })
        }
        fn secret(&self, _: &str) -> Option<core::Secret> {
            None
        }
        fn services(&self) -> Vec<core::Service> {
            Vec::new()
        }
    }

    struct NestedMountFixture {
        dir: tempfile::TempDir,
        home: PodDir,
        pod: core::Pod,
        mounts: Vec<ContainerMount>,
    }

    impl NestedMountFixture {
        fn new(volume_mounts: Value, image_volumes: &[&str]) -> Self {
            let dir = tempfile::tempdir().expect("a directory");
            let volumes = json!([{"name": "map", "configMap": {"name": "m"}}, {"name": "inner", "configMap": {"name": "m"}},
                {"name": "empty", "emptyDir": {}}, {"name": "host", "hostPath": {"path": dir.path().join("host")}}]);
            let container = json!({"name": "c", "volumeMounts": volume_mounts});
            let pod = json!({"metadata": {"uid": "u"}, "spec": {"volumes": volumes, "containers": [container]}});
            let pod: core::Pod = serde_json::from_value(pod).expect("a pod");
            let container: core::Container = serde_json::from_value(container).expect("a container");
            let pod_dir = PodDir::new(dir.path(), "u");
            volumes::prepare(&pod, &pod_dir, &SingleKeySource("key")).expect("volumes");
            let files = volumes::EtcFiles::default();
            let mounts = volumes::mounts(&pod, &container, &pod_dir, 0, &files, &BTreeMap::new()).expect("mounts");
            let image =
                ImageDeclaredVolumes { paths: image_volumes.iter().map(ToString::to_string).collect(), owner: 70 };
            let mounts = prepare(&pod, &container, &pod_dir, 0, &image, mounts).expect("nested mounts");
            Self { dir, home: pod_dir, pod, mounts }
        }

        fn mount(&self, target: &str) -> Option<&ContainerMount> {
            self.mounts.iter().find(|mount| mount.target == target)
        }
    }

    impl Drop for NestedMountFixture {
        fn drop(&mut self) {
            volumes::release(&self.home).expect("released");
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn mount_points_are_created_and_survive_updates() {
        let fixture = NestedMountFixture::new(
            json!([{"name": "map", "mountPath": "/run/secrets/"}, {"name": "inner", "mountPath": "/var/run/secrets/a/b"},
                {"name": "inner", "mountPath": "run/secrets/file", "subPath": "key"}]),
            &[],
        );
        for key in ["other", "file", "last"] {
            volumes::refresh(&fixture.pod, &fixture.home, &SingleKeySource(key)).expect("updated");
        }
        let path = |name: &str| fixture.home.volume("map").join(name);
        assert!(path("a/b").is_dir() && path("file").is_file() && path("last").is_file());
        assert!(fs::symlink_metadata(path("key")).is_err(), "a removed key has no link");
    }

    #[test]
    #[ignore = "needs root"]
    fn a_covered_key_becomes_a_mount_point_unless_another_mount_shows_it() {
        let outer = json!({"name": "map", "mountPath": "/a"});
        let inner = json!({"name": "inner", "mountPath": "/a/key", "subPath": "key"});
        let fixture = NestedMountFixture::new(json!([outer, inner]), &[]);
        let key = fixture.home.volume("map").join("key");
        let inode = fs::metadata(&key).expect("a mount point").ino();
        for key in ["other", "key"] {
            volumes::refresh(&fixture.pod, &fixture.home, &SingleKeySource(key)).expect("updated");
        }
        assert_eq!(fs::symlink_metadata(&key).expect("a mount point").ino(), inode);

        let shared = NestedMountFixture::new(json!([outer, inner, {"name": "map", "mountPath": "/b"}]), &[]);
        assert_eq!(fs::read_to_string(shared.home.volume("map").join("key")).expect("the key"), "text");
    }

    #[test]
    fn a_read_only_host_path_is_not_modified() {
        let fixture = NestedMountFixture::new(
            json!([{"name": "host", "mountPath": "/h", "readOnly": true}, {"name": "inner", "mountPath": "/h/new"}]),
            &["/h/volume"],
        );
        assert_eq!(fs::read_dir(fixture.dir.path().join("host")).expect("a directory").count(), 0);
    }

    #[test]
    #[ignore = "needs root"]
    fn an_image_volume_shows_the_innermost_pod_volume() {
        let fixture = NestedMountFixture::new(
            json!([{"name": "empty", "mountPath": "/data"}, {"name": "host", "mountPath": "/data/db"}]),
            &["/data/db/rows/", "/data/", "/database", "/"],
        );
        let source = Path::new(&fixture.mount("/data/db/rows").expect("a mount").source);
        fs::write(source.join("file"), "").expect("written");
        assert!(fixture.dir.path().join("host/rows/file").exists());
        assert_eq!(fs::metadata(source).expect("a directory").uid(), 70);
        assert_eq!(fixture.mounts.len(), 4, "the other paths are left to the engine: {:?}", fixture.mounts);
    }

    #[test]
    fn the_later_of_two_spellings_of_a_path_wins() {
        let fixture = NestedMountFixture::new(
            json!([{"name": "map", "mountPath": "/a/b/"}, {"name": "empty", "mountPath": "a/./b"}]),
            &[],
        );
        assert!(fixture.mount("/a/b").expect("a mount").source.ends_with("empty"));
    }
}
