//! Mounts the `subPath` of a volume safely, like `pkg/volume/util/subpath`. All functions block.
//!
//! A running pod can replace a directory in its volume with a symlink to anywhere on the machine, at any moment. The
//! kernel therefore resolves the path to a file descriptor, strictly beneath the volume. That descriptor is
//! bind-mounted to a path that no pod can write to, and the container runtime mounts this path. Checking the real path
//! first would not be safe, because it can change before the runtime uses it.
//!
//! **Invariant:** nothing is removed below a path that is still a mount point.

use std::fs;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, open, openat, openat2};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::{Mode, mkdirat};

use crate::util::mountinfo::unescape_mount_path;
use crate::volumes::error::{VolumeError, io_context};

/// Bind-mounts `sub` of the volume at `base` to `target`. If `create` is true, a missing path is created as a
/// directory.
///
/// # Errors
/// When the path leads out of its volume, links included, or cannot be mounted.
#[expect(clippy::disallowed_methods, reason = "a mount point has no contents to lose")]
pub fn bind_sub_path(base: &Path, sub: &str, target: &Path, create: bool) -> Result<(), VolumeError> {
    let found = open_beneath(base, sub, create).map_err(|error| match error {
        // `RESOLVE_BENEATH` rejected a symlink or `..` that leaves the volume.
        Errno::EXDEV | Errno::ELOOP => VolumeError::SubPathEscapes(sub.to_owned()),
        Errno::ENOSYS => VolumeError::SubPathUnsupported(sub.to_owned()),
        cause => VolumeError::SubPathLookup { sub_path: sub.to_owned(), base: base.to_owned(), cause },
    })?;
    let source = PathBuf::from(format!("/proc/self/fd/{}", found.as_raw_fd()));
    let describe = |error| io_context("creating", target)(error);
    unmount_below(target)?;
    if let Some(parent) = target.parent() {
        fs::create_dir_all(parent).map_err(describe)?;
    }
    if fs::metadata(&source).map_err(describe)?.is_dir() {
        fs::create_dir_all(target).map_err(describe)?;
    } else {
        fs::write(target, b"").map_err(describe)?;
    }
    bind(&source, target, MsFlags::empty())
}

/// Creates `sub` in the volume at `base` as an empty directory or file, unless it exists.
///
/// # Errors
/// Fails if the file system rejects the creation. A path that cannot be resolved inside the volume is left to the
/// container runtime.
pub fn create_mount_point(base: &Path, sub: &str, is_directory: bool) -> Result<(), VolumeError> {
    let created = if is_directory {
        open_beneath(base, sub, true).map(drop)
    } else {
        let (parent, name) = sub.rsplit_once('/').unwrap_or((".", sub));
        let flags = OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_WRONLY | OFlag::O_CLOEXEC;
        let mode = Mode::from_bits_truncate(0o644);
        open_beneath(base, parent, true).and_then(|parent| openat(parent.as_fd(), name, flags, mode)).map(drop)
    };
    match created {
        Err(error) if error != Errno::EEXIST && !is_unresolvable(error) => Err(error.into()),
        _ => Ok(()),
    }
}

/// Bind-mounts the directory `sub` of the volume at `base` to `target`, including the mounts below it. With an `owner`,
/// a missing directory is created for that user. Returns false if the volume has no such directory, for example because
/// a link leads out of it.
///
/// # Errors
/// When the directory cannot be created or mounted.
pub fn bind_directory(base: &Path, sub: &str, target: &Path, owner: Option<u32>) -> Result<bool, VolumeError> {
    let found = match open_beneath_as(base, sub, owner.is_some(), owner) {
        Ok(found) => found,
        Err(error) if is_unresolvable(error) => {
            tracing::warn!(volume = %base.display(), path = sub, %error, "the volume has no directory for a VOLUME of the image");
            return Ok(false);
        }
        Err(error) => return Err(error.into()),
    };
    let source = PathBuf::from(format!("/proc/self/fd/{}", found.as_raw_fd()));
    if !source.is_dir() {
        return Ok(false);
    }
    unmount_below(target)?;
    fs::create_dir_all(target).map_err(io_context("creating", target))?;
    bind(&source, target, MsFlags::MS_REC).map(|()| true)
}

fn is_unresolvable(error: Errno) -> bool {
    matches!(error, Errno::EXDEV | Errno::ELOOP | Errno::ENOENT | Errno::ENOTDIR | Errno::EROFS | Errno::ENOSYS)
}

/// Bind-mounts a directory and all mounts below it to `target`, recursively read-only.
///
/// # Errors
/// Fails if a mount operation fails.
pub fn bind_read_only(base: &Path, target: &Path) -> Result<(), VolumeError> {
    unmount_below(target)?;
    fs::create_dir_all(target).map_err(io_context("creating", target))?;
    bind(base, target, MsFlags::MS_REC)?;
    remount_read_only(target)
}

/// Remounts this mount and all mounts below it read-only. A read-only bind mount alone does not affect its submounts.
///
/// # Errors
/// Fails if a mount operation fails.
pub fn remount_read_only(target: &Path) -> Result<(), VolumeError> {
    // Stop propagation, so that no new writable mount can appear here.
    set_mount_flags(target, MsFlags::MS_REC | MsFlags::MS_PRIVATE)?;
    for (point, kept) in mounts_below(target)? {
        set_mount_flags(&point, MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY | kept)?;
    }
    Ok(())
}

/// Makes the directory a shared mount point, so that mounts can propagate between it and containers that request it.
///
/// # Errors
/// Fails if a mount operation fails.
pub fn make_shared(dir: &Path) -> Result<(), VolumeError> {
    if !mounts_below(dir)?.iter().any(|(point, _)| point == dir) {
        bind(dir, dir, MsFlags::empty())?;
    }
    set_mount_flags(dir, MsFlags::MS_SHARED)
}

/// Bind-mounts `source` to the existing `target`.
pub(super) fn bind(source: &Path, target: &Path, more: MsFlags) -> Result<(), VolumeError> {
    // Links can lead to a path of any length, which would then be in the mount table. See `volumes::unmount_sub_paths`.
    if fs::read_link(source).is_err_and(|error| error.raw_os_error() == Some(libc::ENAMETOOLONG)) {
        return Err(VolumeError::PathTooLong);
    }
    mount(Some(source), target, None::<&str>, MsFlags::MS_BIND | more, None::<&str>)
        .map_err(|cause| VolumeError::Mount { action: "mounting", path: target.to_owned(), cause })
}

/// Changes the propagation or the options of a mount.
pub(super) fn set_mount_flags(point: &Path, flags: MsFlags) -> Result<(), VolumeError> {
    mount(None::<&str>, point, None::<&str>, flags, None::<&str>).map_err(|cause| VolumeError::MountChange {
        action: "changing the mount",
        path: point.to_owned(),
        cause,
    })
}

fn open_beneath(base: &Path, sub: &str, create: bool) -> nix::Result<OwnedFd> {
    open_beneath_as(base, sub, create, None)
}

/// Opens `sub` strictly beneath `base`. If `create` is true, missing directories are created and belong to `owner`.
fn open_beneath_as(base: &Path, sub: &str, create: bool, owner: Option<u32>) -> nix::Result<OwnedFd> {
    let root = open(base, OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty())?;
    let beneath = |path: &Path| {
        let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC);
        openat2(root.as_fd(), path, how.resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_MAGICLINKS))
    };
    match beneath(Path::new(sub)) {
        Err(Errno::ENOENT) if create => {}
        found => return found,
    }
    let mode = fs::metadata(base).map_or(0o755, |meta| meta.permissions().mode() & 0o7777);
    let mut path = PathBuf::new();
    let mut at = root.try_clone().map_err(|_| Errno::EMFILE)?;
    for part in Path::new(sub).components() {
        let name = match part {
            Component::Normal(name) => name,
            Component::CurDir => continue,
            _ => return Err(Errno::EXDEV),
        };
        path.push(name);
        at = match beneath(&path) {
            Err(Errno::ENOENT) => {
                match mkdirat(at.as_fd(), name, Mode::from_bits_truncate(0o755)) {
                    Ok(()) => {}
                    // A dangling link is in the way, or another process created the entry first. It keeps its owner and
                    // mode.
                    Err(Errno::EEXIST) => {
                        at = beneath(&path)?;
                        continue;
                    }
                    Err(error) => return Err(error),
                }
                // A pod may have replaced the directory with a link or a file, which must not get this owner and mode.
                let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
                let made = openat(at.as_fd(), name, flags, Mode::empty())?;
                let own = format!("/proc/self/fd/{}", made.as_raw_fd());
                if owner.is_some()
                    && let Err(error) = std::os::unix::fs::chown(&own, owner, None)
                {
                    // Some file systems, such as NFS with root_squash, do not allow it; the mode may still be enough.
                    tracing::warn!(path = %base.join(&path).display(), %error, "failed to set the owner of a new directory");
                }
                fs::set_permissions(own, fs::Permissions::from_mode(mode)).map_err(|_| Errno::EPERM)?;
                made
            }
            found => found?,
        };
    }
    Ok(at)
}

/// Unmounts every mount at or below a path, innermost first. Succeeds if there is none.
///
/// # Errors
/// Fails if a mount remains. The files below it must not be removed then.
pub fn unmount_below(path: &Path) -> Result<(), VolumeError> {
    let path = match path.canonicalize() {
        Ok(path) => path,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(io_context("finding", path)(error)),
    };
    let found = mounts_below(&path)?;
    // A mount may be hidden by another one, or may already be gone.
    let describe = |done: nix::Result<()>, point: &Path| match done {
        Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => Ok(()),
        Err(cause) => Err(VolumeError::MountChange { action: "unmounting", path: point.to_owned(), cause }),
    };
    for (point, _) in &found {
        // Make the mount private first. Otherwise the unmount would propagate to the source of the bind mount.
        describe(mount(None::<&str>, point, None::<&str>, MsFlags::MS_PRIVATE, None::<&str>), point)?;
    }
    for (point, _) in found.iter().rev() {
        describe(umount2(point, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW), point)?;
    }
    match mounts_below(&path)?.first() {
        Some((left, _)) => Err(VolumeError::StillMounted(left.clone())),
        None => Ok(()),
    }
}

/// Detaches all mounts at one path, if there are any, without waiting for their file systems.
///
/// # Errors
/// Fails if a mount remains.
pub fn detach(point: &Path) -> nix::Result<()> {
    // A restart during a mount can leave two mounts on top of each other.
    loop {
        match umount2(point, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
            Ok(()) => {}
            Err(Errno::EINVAL | Errno::ENOENT) => return Ok(()),
            Err(error) => return Err(error),
        }
    }
}

/// Returns whether something is mounted at or below a path. Only the path's parent is accessed, so a mount whose server
/// does not respond cannot block the call.
///
/// # Errors
/// Fails if the parent or the mount table cannot be read.
pub fn has_mounts(path: &Path) -> Result<bool, VolumeError> {
    let Some((parent, name)) = path.parent().zip(path.file_name()) else { return Ok(true) };
    match parent.canonicalize() {
        Ok(parent) => Ok(!mounts_below(&parent.join(name))?.is_empty()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(io_context("finding", parent)(error)),
    }
}

/// Makes a directory a shared mount point unless it is on a shared mount already, like the kubelet's `MakeRShared`.
///
/// # Errors
/// Fails if the directory does not exist or a mount operation fails.
pub fn ensure_shared(dir: &Path) -> Result<(), VolumeError> {
    let dir = dir.canonicalize().map_err(io_context("finding", dir))?;
    let text = fs::read("/proc/self/mountinfo").map_err(VolumeError::MountTable)?;
    let text = String::from_utf8_lossy(&text);
    let mounts = text.lines().filter_map(|line| {
        let mut words = line.split(' ').skip(4);
        let point = PathBuf::from(unescape_mount_path(words.next()?));
        Some((point, words.take_while(|word| *word != "-").any(|word| word.starts_with("shared:"))))
    });
    // The last of several mounts at one point is the visible one.
    match mounts.filter(|(point, _)| dir.starts_with(point)).max_by_key(|(point, _)| point.as_os_str().len()) {
        Some((_, true)) => return Ok(()),
        Some((point, false)) if point == dir => {}
        _ => bind(&dir, &dir, MsFlags::MS_REC)?,
    }
    set_mount_flags(&dir, MsFlags::MS_SHARED | MsFlags::MS_REC)
}

/// Returns the mount points at or below `dir`, outermost first, each with the flags that a remount must repeat.
///
/// # Errors
/// Fails if the mount table cannot be read.
pub fn mounts_below(dir: &Path) -> Result<Vec<(PathBuf, MsFlags)>, VolumeError> {
    let text = fs::read("/proc/self/mountinfo").map_err(VolumeError::MountTable)?;
    Ok(parse_mounts_below(&String::from_utf8_lossy(&text), dir))
}

/// Parses `/proc/<pid>/mountinfo` (see proc(5)). The fifth field is the mount point with octal escapes, and the sixth
/// holds its options.
fn parse_mounts_below(mountinfo: &str, dir: &Path) -> Vec<(PathBuf, MsFlags)> {
    let points = mountinfo.lines().filter_map(|line| {
        let mut words = line.split(' ').skip(4);
        Some((PathBuf::from(unescape_mount_path(words.next()?)), flags(words.next()?)))
    });
    points.filter(|(point, _)| point.starts_with(dir)).collect()
}

fn flags(options: &str) -> MsFlags {
    let known = [
        ("nosuid", MsFlags::MS_NOSUID),
        ("nodev", MsFlags::MS_NODEV),
        ("noexec", MsFlags::MS_NOEXEC),
        ("noatime", MsFlags::MS_NOATIME),
        ("nodiratime", MsFlags::MS_NODIRATIME),
        ("relatime", MsFlags::MS_RELATIME),
    ];
    let named = options.split(',').filter_map(|option| known.iter().find(|(name, _)| *name == option));
    named.fold(MsFlags::empty(), |all, (_, flag)| all | *flag)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    /// A temporary volume and mount target, unmounted when the test ends.
    struct SubPathFixture(tempfile::TempDir);

    impl SubPathFixture {
        fn new() -> SubPathFixture {
            let fixture = SubPathFixture(tempfile::tempdir().expect("a directory"));
            fs::create_dir(fixture.volume()).expect("a volume");
            fixture
        }
        fn volume(&self) -> PathBuf {
            self.0.path().join("volume")
        }
        fn target(&self) -> PathBuf {
            self.0.path().join("places/web/0-0")
        }
    }

    impl Drop for SubPathFixture {
        fn drop(&mut self) {
            unmount_below(self.0.path()).expect("unmounted");
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn paths_stay_inside_and_missing_ones_are_made() {
        let fixture = SubPathFixture::new();
        let volume = fixture.volume();
        symlink("/etc", volume.join("out")).expect("a link");
        symlink("../volume/inner", volume.join("round")).expect("a link");
        symlink("inner/file", volume.join("in")).expect("a link");
        fs::create_dir(volume.join("inner")).expect("a directory");
        fs::write(volume.join("inner/file"), "text").expect("a file");
        for (sub, fine) in [
            ("a/b", true),
            ("./a/./c", true),
            ("in", true),
            ("inner/file", true),
            ("../x", false),
            ("a/../../x", false),
            ("/etc", false),
            ("out", false),
            ("out/ssl", false),
            ("round", false),
        ] {
            let fixed = bind_sub_path(&volume, sub, &fixture.target(), true);
            assert_eq!(fixed.is_ok(), fine, "{sub}: {fixed:?}");
            unmount_below(&fixture.target()).expect("unmounted");
            let _ = fs::remove_file(fixture.target()).or_else(|_| fs::remove_dir(fixture.target()));
        }
        assert!(volume.join("a/b").is_dir() && !fixture.0.path().join("x").exists());
        assert!(bind_sub_path(&volume, "new", &fixture.target(), false).is_err() && !volume.join("new").exists());
    }

    #[test]
    #[ignore = "needs root"]
    fn mount_is_unaffected_by_a_later_symlink_swap() {
        let fixture = SubPathFixture::new();
        let data = fixture.volume().join("data");
        fs::create_dir(&data).expect("a directory");
        fs::write(data.join("file"), "text").expect("a file");
        bind_sub_path(&fixture.volume(), "data", &fixture.target(), true).expect("fixed");
        // The pod replaces its writable directory with a symlink.
        fs::rename(&data, fixture.volume().join("aside")).expect("renamed");
        symlink("/etc", &data).expect("a link");
        assert_eq!(fs::read_to_string(fixture.target().join("file")).expect("the file"), "text");
        assert!(bind_sub_path(&fixture.volume(), "data", &fixture.target(), true).is_err());
        unmount_below(fixture.0.path()).expect("unmounted");
        assert_eq!(fs::read_dir(fixture.target()).expect("the place").count(), 0, "only the mount is gone");
        assert!(fixture.volume().join("aside/file").exists());
    }

    #[test]
    fn concurrent_symlink_swaps_cannot_escape_the_volume() {
        let fixture = SubPathFixture::new();
        let volume = fixture.volume();
        let stop = Arc::new(AtomicBool::new(false));
        let secret = fixture.0.path().join("outside");
        fs::create_dir(&secret).expect("a directory");
        fs::write(secret.join("secret"), "s").expect("a file");
        let swapper = std::thread::spawn({
            let path = volume.join("data");
            let secret = secret.clone();
            let stop = stop.clone();
            move || {
                while !stop.load(Ordering::Relaxed) {
                    let _ = fs::create_dir(&path);
                    let _ = fs::remove_dir(&path);
                    let _ = symlink(&secret, &path);
                    let _ = fs::remove_file(&path);
                }
            }
        });
        for _ in 0..300 {
            if bind_sub_path(&volume, "data", &fixture.target(), true).is_ok() {
                assert!(!fixture.target().join("secret").exists());
            }
        }
        stop.store(true, Ordering::Relaxed);
        swapper.join().expect("ended");
    }

    fn tmpfs(at: &Path) {
        fs::create_dir_all(at).expect("a directory");
        mount(Some("tmpfs"), at, Some("tmpfs"), MsFlags::MS_NOSUID, None::<&str>).expect("mounted");
        fs::write(at.join("file"), "text").expect("written");
    }

    #[test]
    #[ignore = "needs root"]
    fn unmount_does_not_propagate_to_the_source() {
        let fixture = SubPathFixture::new();
        let volume = fixture.volume();
        fs::create_dir(volume.join("data")).expect("a directory");
        // On most machines, the root file system is a shared mount.
        make_shared(&volume).expect("shared");
        bind_sub_path(&volume, "data", &fixture.target(), true).expect("fixed");
        tmpfs(&volume.join("data/disk"));
        assert!(fixture.target().join("disk/file").exists(), "the mount is seen at both places");
        unmount_below(&fixture.0.path().join("places")).expect("unmounted");
        assert!(!fixture.target().join("disk").exists() && volume.join("data/disk/file").exists());
    }

    #[test]
    #[ignore = "needs root"]
    fn read_only_bind_applies_to_submounts() {
        let fixture = SubPathFixture::new();
        tmpfs(&fixture.volume().join("disk"));
        bind_read_only(&fixture.volume(), &fixture.target()).expect("fixed");
        for file in ["new", "disk/new"] {
            let refused = fs::write(fixture.target().join(file), "").expect_err("read-only");
            assert_eq!(refused.kind(), io::ErrorKind::ReadOnlyFilesystem, "{file}");
            fs::write(fixture.volume().join(file), "").expect("the volume itself is as it was");
        }
    }

    #[test]
    fn mount_points_with_spaces() {
        let text =
            "36 35 98:0 / /srv/my\\040data/kubelet rw - ext3 /dev/x rw\n37 35 98:0 / /srv/other rw - ext3 /dev/x rw\n";
        assert_eq!(
            parse_mounts_below(text, Path::new("/srv/my data")),
            [(PathBuf::from("/srv/my data/kubelet"), MsFlags::empty())]
        );
        assert_eq!(flags("rw,nosuid,relatime"), MsFlags::MS_NOSUID | MsFlags::MS_RELATIME);
        assert_eq!(unescape_mount_path("a\\b\\0401"), "a\\b 1");
    }
}
