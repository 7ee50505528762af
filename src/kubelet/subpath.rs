//! The part of a volume that a `subPath` names, held fast.
//!
//! A pod that runs may turn a directory of its volume into a link to anywhere on the machine, at any moment. So the path is resolved
//! by the kernel, beneath the volume or not at all, to an open file; and that file, not its name, is bound to a place that no pod can
//! write to, which is what the engine is told to mount. Rejected: checking the real path first, because it may change before the
//! engine looks. Blocking. Invariant: nothing is removed below a place that is still a mount.

use std::fs;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, open, openat, openat2};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::{Mode, mkdirat};

/// Binds `sub` of the volume at `base` to `place`. Where it is missing it is made as a directory, if `make` says so.
///
/// # Errors
/// When the path leads out of its volume, links included, or cannot be mounted.
pub fn fix(base: &Path, sub: &str, place: &Path, make: bool) -> Result<(), String> {
    let found = find(base, sub, make).map_err(|error| match error {
        // Beneath: a link out of it, or `..`.
        Errno::EXDEV | Errno::ELOOP => format!("the subPath {sub:?} leads out of its volume"),
        Errno::ENOSYS => format!("the subPath {sub:?} needs Linux 5.6 or newer"),
        error => format!("finding the subPath {sub:?} in {}: {error}", base.display()),
    })?;
    let source = PathBuf::from(format!("/proc/self/fd/{}", found.as_raw_fd()));
    let told = |error: io::Error| format!("making {}: {error}", place.display());
    unmount_below(place)?;
    if let Some(parent) = place.parent() {
        fs::create_dir_all(parent).map_err(told)?;
    }
    if fs::metadata(&source).map_err(told)?.is_dir() {
        fs::create_dir_all(place).map_err(told)?;
    } else {
        fs::write(place, b"").map_err(told)?;
    }
    bind(&source, place, MsFlags::empty())
}

/// Creates `sub` in the volume at `base` as an empty directory or file, unless it exists.
///
/// # Errors
/// When the file system rejects it. A path that cannot be resolved inside the volume is left to the engine.
pub fn create_mount_point(base: &Path, sub: &str, is_directory: bool) -> Result<(), String> {
    let created = if is_directory {
        find(base, sub, true).map(drop)
    } else {
        let (parent, name) = sub.rsplit_once('/').unwrap_or((".", sub));
        let flags = OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_WRONLY | OFlag::O_CLOEXEC;
        let mode = Mode::from_bits_truncate(0o644);
        find(base, parent, true).and_then(|parent| openat(parent.as_fd(), name, flags, mode)).map(drop)
    };
    match created {
        Err(error) if error != Errno::EEXIST && !is_unresolvable(error) => Err(error.to_string()),
        _ => Ok(()),
    }
}

/// Binds the directory `sub` of the volume at `base` to `place`, with the mounts below it. With an `owner`, a missing directory is
/// created for that user. Returns false if the volume has no such directory, for example because a link leads out of it.
///
/// # Errors
/// When the directory cannot be created or mounted.
pub fn bind_directory(base: &Path, sub: &str, place: &Path, owner: Option<u32>) -> Result<bool, String> {
    let found = match find_as(base, sub, owner.is_some(), owner) {
        Ok(found) => found,
        Err(error) if is_unresolvable(error) => {
            tracing::warn!(volume = %base.display(), path = sub, %error, "the volume has no directory for a VOLUME of the image");
            return Ok(false);
        }
        Err(error) => return Err(error.to_string()),
    };
    let source = PathBuf::from(format!("/proc/self/fd/{}", found.as_raw_fd()));
    if !source.is_dir() {
        return Ok(false);
    }
    unmount_below(place)?;
    fs::create_dir_all(place).map_err(|error| format!("making {}: {error}", place.display()))?;
    bind(&source, place, MsFlags::MS_REC).map(|()| true)
}

fn is_unresolvable(error: Errno) -> bool {
    matches!(error, Errno::EXDEV | Errno::ELOOP | Errno::ENOENT | Errno::ENOTDIR | Errno::EROFS | Errno::ENOSYS)
}

/// Binds a directory with all that is mounted in it to `place`, and lets nothing of it be written to.
pub fn fix_read_only(base: &Path, place: &Path) -> Result<(), String> {
    unmount_below(place)?;
    fs::create_dir_all(place).map_err(|error| format!("making {}: {error}", place.display()))?;
    bind(base, place, MsFlags::MS_REC)?;
    read_only(place)
}

/// Lets nothing at or below this mount be written to: a bind that is read-only says nothing of what is mounted in it.
pub fn read_only(place: &Path) -> Result<(), String> {
    // Nothing new comes here from elsewhere that would not be read-only.
    change(place, MsFlags::MS_REC | MsFlags::MS_PRIVATE)?;
    for (point, kept) in mounts_below(place)? {
        change(&point, MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY | kept)?;
    }
    Ok(())
}

/// Makes the directory a mount of its own whose mounts are seen in containers, and theirs here, where they ask for it.
pub fn share(dir: &Path) -> Result<(), String> {
    if !mounts_below(dir)?.iter().any(|(point, _)| point == dir) {
        bind(dir, dir, MsFlags::empty())?;
    }
    change(dir, MsFlags::MS_SHARED)
}

fn bind(source: &Path, place: &Path, more: MsFlags) -> Result<(), String> {
    // Links can lead to a path of any length, which would then be in the mount table. See `volumes::unmount_sub_paths`.
    if fs::read_link(source).is_err_and(|error| error.raw_os_error() == Some(libc::ENAMETOOLONG)) {
        return Err("the resolved path exceeds the limit of 4096 bytes".to_owned());
    }
    mount(Some(source), place, None::<&str>, MsFlags::MS_BIND | more, None::<&str>)
        .map_err(|error| format!("mounting {}: {error} (the kubelet must run as root)", place.display()))
}

fn change(point: &Path, flags: MsFlags) -> Result<(), String> {
    mount(None::<&str>, point, None::<&str>, flags, None::<&str>)
        .map_err(|error| format!("changing the mount {}: {error}", point.display()))
}

fn find(base: &Path, sub: &str, make: bool) -> nix::Result<OwnedFd> {
    find_as(base, sub, make, None)
}

/// Like `find`; the directories that it creates belong to `owner`.
fn find_as(base: &Path, sub: &str, make: bool, owner: Option<u32>) -> nix::Result<OwnedFd> {
    let root = open(base, OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty())?;
    let beneath = |path: &Path| {
        let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC);
        openat2(root.as_fd(), path, how.resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_MAGICLINKS))
    };
    match beneath(Path::new(sub)) {
        Err(Errno::ENOENT) if make => {}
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
                    // A dangling link is in the way, or somebody was quicker. Their file keeps its owner and mode.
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

/// Ends every mount at or below a path, innermost first; none is fine.
///
/// # Errors
/// When one stays: what is below it is not ours to remove.
pub fn unmount_below(path: &Path) -> Result<(), String> {
    let path = match path.canonicalize() {
        Ok(path) => path,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(format!("finding {}: {error}", path.display())),
    };
    let found = mounts_below(&path)?;
    // Another mount may hide one, or it ended by itself.
    let told = |done: nix::Result<()>, point: &Path| match done {
        Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => Ok(()),
        Err(error) => Err(format!("unmounting {}: {error}", point.display())),
    };
    for (point, _) in &found {
        // What is bound here may share its mounts with where it comes from: ended here, they would end there too.
        told(mount(None::<&str>, point, None::<&str>, MsFlags::MS_PRIVATE, None::<&str>), point)?;
    }
    for (point, _) in found.iter().rev() {
        told(umount2(point, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW), point)?;
    }
    match mounts_below(&path)?.first() {
        Some((left, _)) => Err(format!("{} is still mounted: `umount` it by hand", left.display())),
        None => Ok(()),
    }
}

/// Where, outermost first, and what must be said again when its flags are changed.
pub fn mounts_below(dir: &Path) -> Result<Vec<(PathBuf, MsFlags)>, String> {
    let text = fs::read("/proc/self/mountinfo").map_err(|error| format!("reading the mounts: {error}"))?;
    Ok(below(&String::from_utf8_lossy(&text), dir))
}

/// proc(5), /proc/pid/mountinfo: the fifth word is the mount point, with spaces and their like in octal; the sixth its options.
fn below(mountinfo: &str, dir: &Path) -> Vec<(PathBuf, MsFlags)> {
    let points = mountinfo.lines().filter_map(|line| {
        let mut words = line.split(' ').skip(4);
        Some((PathBuf::from(plain(words.next()?)), flags(words.next()?)))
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

/// Decodes the octal escapes of a path in the mount table.
pub fn plain(text: &str) -> String {
    let mut rest = text;
    let mut plain = String::new();
    while let Some((before, after)) = rest.split_once('\\') {
        plain.push_str(before);
        match after.get(..3).and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
            Some(byte) => {
                plain.push(char::from(byte));
                rest = &after[3..];
            }
            None => {
                plain.push('\\');
                rest = after;
            }
        }
    }
    plain + rest
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    /// A volume and a place, unmounted however the test ends.
    struct Ground(tempfile::TempDir);

    impl Ground {
        fn new() -> Ground {
            let ground = Ground(tempfile::tempdir().expect("a directory"));
            fs::create_dir(ground.volume()).expect("a volume");
            ground
        }
        fn volume(&self) -> PathBuf {
            self.0.path().join("volume")
        }
        fn place(&self) -> PathBuf {
            self.0.path().join("places/web/0-0")
        }
    }

    impl Drop for Ground {
        fn drop(&mut self) {
            unmount_below(self.0.path()).expect("unmounted");
        }
    }

    #[test]
    fn paths_stay_inside_and_missing_ones_are_made() {
        let ground = Ground::new();
        let volume = ground.volume();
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
            let fixed = fix(&volume, sub, &ground.place(), true);
            assert_eq!(fixed.is_ok(), fine, "{sub}: {fixed:?}");
            unmount_below(&ground.place()).expect("unmounted");
            let _ = fs::remove_file(ground.place()).or_else(|_| fs::remove_dir(ground.place()));
        }
        assert!(volume.join("a/b").is_dir() && !ground.0.path().join("x").exists());
        assert!(fix(&volume, "new", &ground.place(), false).is_err() && !volume.join("new").exists());
    }

    #[test]
    fn what_is_mounted_is_what_was_found() {
        let ground = Ground::new();
        let data = ground.volume().join("data");
        fs::create_dir(&data).expect("a directory");
        fs::write(data.join("file"), "text").expect("a file");
        fix(&ground.volume(), "data", &ground.place(), true).expect("fixed");
        // The pod swaps what it may write to.
        fs::rename(&data, ground.volume().join("aside")).expect("renamed");
        symlink("/etc", &data).expect("a link");
        assert_eq!(fs::read_to_string(ground.place().join("file")).expect("the file"), "text");
        assert!(fix(&ground.volume(), "data", &ground.place(), true).is_err());
        unmount_below(ground.0.path()).expect("unmounted");
        assert_eq!(fs::read_dir(ground.place()).expect("the place").count(), 0, "only the mount is gone");
        assert!(ground.volume().join("aside/file").exists());
    }

    #[test]
    fn a_swap_at_any_moment_wins_nothing() {
        let ground = Ground::new();
        let (volume, stop) = (ground.volume(), Arc::new(AtomicBool::new(false)));
        let secret = ground.0.path().join("outside");
        fs::create_dir(&secret).expect("a directory");
        fs::write(secret.join("secret"), "s").expect("a file");
        let swapper = std::thread::spawn({
            let (path, secret, stop) = (volume.join("data"), secret.clone(), stop.clone());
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
            if fix(&volume, "data", &ground.place(), true).is_ok() {
                assert!(!ground.place().join("secret").exists());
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
    fn what_is_mounted_where_a_volume_comes_from_stays() {
        let ground = Ground::new();
        let volume = ground.volume();
        fs::create_dir(volume.join("data")).expect("a directory");
        // As the whole of a machine's file system is, as a rule.
        share(&volume).expect("shared");
        fix(&volume, "data", &ground.place(), true).expect("fixed");
        tmpfs(&volume.join("data/disk"));
        assert!(ground.place().join("disk/file").exists(), "the mount is seen at both places");
        unmount_below(&ground.0.path().join("places")).expect("unmounted");
        assert!(!ground.place().join("disk").exists() && volume.join("data/disk/file").exists());
    }

    #[test]
    fn read_only_all_the_way_down() {
        let ground = Ground::new();
        tmpfs(&ground.volume().join("disk"));
        fix_read_only(&ground.volume(), &ground.place()).expect("fixed");
        for file in ["new", "disk/new"] {
            let refused = fs::write(ground.place().join(file), "").expect_err("read-only");
            assert_eq!(refused.kind(), io::ErrorKind::ReadOnlyFilesystem, "{file}");
            fs::write(ground.volume().join(file), "").expect("the volume itself is as it was");
        }
    }

    #[test]
    fn mount_points_with_spaces() {
        let text =
            "36 35 98:0 / /srv/my\\040data/kubelet rw - ext3 /dev/x rw\n37 35 98:0 / /srv/other rw - ext3 /dev/x rw\n";
        assert_eq!(below(text, Path::new("/srv/my data")), [(PathBuf::from("/srv/my data/kubelet"), MsFlags::empty())]);
        assert_eq!(flags("rw,nosuid,relatime"), MsFlags::MS_NOSUID | MsFlags::MS_RELATIME);
        assert_eq!(plain("a\\b\\0401"), "a\\b 1");
    }
}
