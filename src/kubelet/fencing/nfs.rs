//! Completes or discards the NFS writes that a pod has left in the kernel. All functions block.
//!
//! Such writes wait in dirty pages, in RPC tasks and in the send queue of a socket. The superblock's `shutdown` file in
//! sysfs fails the first two, and destroying the socket drops the third. In the opposite order, the kernel would
//! reconnect and send them again. **Invariant:** only a flush accesses a mount, and a discard never waits for a flush.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::guard::{FencingLeaseDeadline, LeaseDeadlines};
use super::sockets;
use crate::util::mountinfo::unescape_mount_path;

const NFS_PORT: u16 = 2049;
/// The first Linux with the `shutdown` file.
const MIN_KERNEL: [u32; 3] = [6, 5, 0];
/// The time for a cancelled RPC task to end. One that was being transmitted may still reach a new socket.
const CANCEL_DELAY: Duration = Duration::from_millis(50);
/// How often, and at which interval, a flush looks for a moment without requests to the server.
const IDLE_CHECKS: usize = 100;
const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(2);
/// The link from a superblock to the RPC client that all NFSv4 mounts of its server share.
const STATE_CLIENT: &str = "nfs_state_client";

/// A mounted NFS file system.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Superblock {
    /// The inode number of its directory in sysfs. The directory's name, a device number, does not identify it: the
    /// kernel reuses that at once, and renames the directory before an unmount writes the last dirty pages.
    pub id: u64,
    /// The address of its server.
    pub server: SocketAddr,
}

/// The state of a pod's mounts.
#[derive(Debug, Default)]
pub struct Inspection {
    /// The superblocks of the writable NFS mounts.
    pub superblocks: BTreeSet<Superblock>,
    /// Whether a fence has shut down a superblock, or an RPC client that one needs.
    pub is_broken: bool,
    /// A writable NFS mount that cannot be fenced. It is not among `superblocks`.
    pub unfenceable: Option<UnfenceableMount>,
}

/// The reason why the guard cannot fence the NFS mount at a path.
#[derive(Debug, thiserror::Error)]
pub enum UnfenceableMount {
    /// The mount was made in another network namespace.
    #[error("its NFS mount {0} cannot be fenced: run its CSI driver with hostNetwork")]
    Unreachable(PathBuf),
    /// A shutdown would take the NFSv3 lock client with it, which new mounts do not replace.
    #[error(
        "fencing its NFSv3 mount {0} would break the node's locks on that server: enable NFSv4, or use a \
         PersistentVolume with the mount option nolock, or with nfsvers=3 to run without automatic failover"
    )]
    SharedLocks(PathBuf),
}

/// An NFS entry of `/proc/<pid>/mountinfo`.
struct Mount {
    device: String,
    point: PathBuf,
    is_writable: bool,
    has_lock_client: bool,
    server: Option<SocketAddr>,
}

impl Mount {
    fn parse(line: &str) -> Option<Self> {
        let (mount, filesystem) = line.split_once(" - ")?;
        let kind = filesystem.split(' ').next().filter(|kind| matches!(*kind, "nfs" | "nfs4"))?;
        let fields = Vec::from_iter(mount.split(' '));
        let options = filesystem.rsplit(' ').next()?;
        let has_local_locks = options.split(',').any(|option| matches!(option, "nolock" | "local_lock=all"));
        Some(Self {
            device: (*fields.get(2)?).to_owned(),
            point: unescape_mount_path(fields.get(4)?).into(),
            is_writable: fields.get(5)?.starts_with("rw"),
            has_lock_client: kind == "nfs" && !has_local_locks,
            server: parse_server(options),
        })
    }
}

fn parse_server(options: &str) -> Option<SocketAddr> {
    let option = |prefix: &str| options.split(',').find_map(|option| option.strip_prefix(prefix));
    let port = match option("port=") {
        None | Some("0") => NFS_PORT,
        Some(port) => port.parse().ok()?,
    };
    Some(SocketAddr::new(option("addr=")?.split('%').next()?.parse().ok()?, port))
}

/// Returns the NFS mounts of the process with this directory in `/proc`.
fn mounts(process: &Path) -> io::Result<Vec<Mount>> {
    let table = fs::read(process.join("mountinfo"))?;
    Ok(String::from_utf8_lossy(&table).lines().filter_map(Mount::parse).collect())
}

/// Maps the errors for a file that is absent, or that sysfs is removing, to `None`.
fn existing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENODEV)) => Ok(None),
        result => result.map(Some),
    }
}

/// Returns a path of an open directory that stays valid when the directory is renamed.
fn path_of(directory: &File) -> PathBuf {
    format!("/proc/self/fd/{}", directory.as_raw_fd()).into()
}

fn is_shut_down(directory: &Path) -> io::Result<bool> {
    Ok(existing(fs::read_to_string(directory.join("shutdown")))?.is_some_and(|text| text.trim() == "1"))
}

/// Returns the first three numbers of a kernel release such as `6.12.43+deb13-amd64`. A missing one is 0.
fn version(release: &str) -> [u32; 3] {
    let mut numbers = release.split(|character: char| !character.is_ascii_digit());
    std::array::from_fn(|_| numbers.next().and_then(|number| number.parse().ok()).unwrap_or(0))
}

/// Returns whether this kernel keeps the NFSv4 state of a server's other mounts when one is shut down.
fn keeps_shared_state(release: &str) -> bool {
    match version(release) {
        [6, 6, patch] => patch >= 87,
        [6, 12, patch] => patch >= 23,
        other => other >= [6, 14, 2],
    }
}

/// Fences the NFS mounts of one node. The guard and the kubelet may both do so at the same time.
#[derive(Clone, Debug)]
pub struct NfsFence {
    sysfs: PathBuf,
    procfs: PathBuf,
    /// The guard's directory, in which files mark the settled leases and the RPC clients that were shut down.
    dir: PathBuf,
}

impl NfsFence {
    /// Creates the fence of the guard with this directory. Does no IO.
    pub fn new(dir: PathBuf) -> Self {
        Self { sysfs: "/sys/fs/nfs".into(), procfs: "/proc".into(), dir }
    }

    /// Checks that this kernel can fence NFS, without loading its NFS module.
    ///
    /// # Errors
    /// Names what the kernel lacks.
    pub fn check_support(&self) -> io::Result<()> {
        let release = self.release()?;
        if version(&release) < MIN_KERNEL {
            return Err(io::Error::other("the kernel is older than Linux 6.5"));
        }
        if !self.sysfs.exists() {
            let modules = existing(fs::read_to_string(format!("/lib/modules/{release}/modules.dep")))?;
            if !modules.is_some_and(|modules| modules.contains("/nfs.ko")) {
                return Err(io::Error::other("the kernel does not support NFS"));
            }
        }
        if nix::sys::statvfs::statvfs("/sys/fs")?.flags().contains(nix::sys::statvfs::FsFlags::ST_RDONLY) {
            return Err(io::Error::other("/sys is read-only"));
        }
        sockets::check_support()
    }

    fn release(&self) -> io::Result<String> {
        Ok(fs::read_to_string(self.procfs.join("sys/kernel/osrelease"))?.trim().to_owned())
    }

    /// Describes the NFS mounts at or below these paths, of which only the parents are accessed.
    ///
    /// # Errors
    /// Fails if a parent, the mount table or sysfs cannot be read.
    pub fn inspect(&self, points: &[PathBuf]) -> io::Result<Inspection> {
        let mut roots = Vec::new();
        for (parent, name) in points.iter().filter_map(|point| point.parent().zip(point.file_name())) {
            roots.extend(existing(parent.canonicalize())?.map(|parent| parent.join(name)));
        }
        let mut own = mounts(&self.procfs.join("self"))?;
        own.retain(|mount| roots.iter().any(|root| mount.point.starts_with(root)));

        let mut inspection = Inspection::default();
        for mount in own {
            let directory = self.sysfs.join(&mount.device);
            let client = directory.join(STATE_CLIENT);
            inspection.is_broken |= is_shut_down(&directory)?;
            inspection.is_broken |= self.client_mark(&client)?.is_some_and(|mark| mark.exists());
            if !mount.is_writable {
                continue;
            }
            if mount.has_lock_client {
                inspection.unfenceable = Some(UnfenceableMount::SharedLocks(mount.point));
            } else if let Some((metadata, server)) = existing(directory.metadata())?.zip(mount.server) {
                inspection.superblocks.insert(Superblock { id: metadata.ino(), server });
            } else {
                inspection.unfenceable = Some(UnfenceableMount::Unreachable(mount.point));
            }
        }
        Ok(inspection)
    }

    /// Returns the file that marks an RPC client as shut down, which sysfs does not show. `None` without such a client.
    fn client_mark(&self, client: &Path) -> io::Result<Option<PathBuf>> {
        Ok(existing(client.metadata())?.map(|metadata| self.dir.join(format!("broken-{}", metadata.ino()))))
    }

    /// Opens the superblock's directory in sysfs. Returns `None` if the kernel has freed the superblock.
    fn open(&self, superblock: &Superblock) -> io::Result<Option<File>> {
        // A listing can miss a directory that is being renamed, which happens only once.
        for _ in 0..2 {
            for entry in existing(fs::read_dir(&self.sysfs))?.into_iter().flatten() {
                if let Some(directory) = existing(File::open(entry?.path()))?
                    && directory.metadata()?.ino() == superblock.id
                {
                    return Ok(Some(directory));
                }
            }
        }
        Ok(None)
    }

    /// Completes the pending writes of a pod whose processes have ended. Blocks until the servers respond or the
    /// writes are discarded.
    ///
    /// # Errors
    /// Fails if writes may still be pending.
    pub fn flush(&self, pod: &FencingLeaseDeadline) -> io::Result<()> {
        pod.superblocks.iter().try_for_each(|superblock| self.flush_superblock(superblock))
    }

    fn flush_superblock(&self, superblock: &Superblock) -> io::Result<()> {
        let Some(opened) = self.open(superblock)? else { return Ok(()) };
        let directory = path_of(&opened);
        if is_shut_down(&directory)? {
            return sockets::destroy(superblock.server).map(drop);
        }
        rustix::fs::syncfs(self.open_mount(&fs::read_link(&directory)?)?)?;

        // A direct write outlives its process and has no dirty page.
        for _ in 0..IDLE_CHECKS {
            let info = existing(fs::read_to_string(directory.join("nfs_client/switch/xprt_switch_info")))?;
            if info.is_some_and(|info| info.lines().any(|line| line == "queue_len=0")) {
                return Ok(());
            }
            std::thread::sleep(IDLE_CHECK_INTERVAL);
        }
        Err(io::Error::other(format!("requests to {} are pending", superblock.server)))
    }

    /// Opens any mount of the superblock with this directory in sysfs. After an unmount, a container that has mounted
    /// the node's root may still have a copy.
    fn open_mount(&self, directory: &Path) -> io::Result<File> {
        let others = fs::read_dir(&self.procfs)?.flatten().map(|entry| entry.path());
        for process in std::iter::once(self.procfs.join("self")).chain(others) {
            // The process may have ended, and its mount may be covered by another.
            let Ok(table) = mounts(&process) else { continue };
            for mount in table.iter().filter(|mount| directory.ends_with(&mount.device)) {
                let path = process.join(format!("root{}", mount.point.display()));
                let Ok(root) = File::options().read(true).custom_flags(libc::O_DIRECTORY).open(path) else { continue };
                let device = root.metadata()?.dev();
                if mount.device == format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device)) {
                    return Ok(root);
                }
            }
        }
        Err(io::Error::other("the file system is still in use, and none of its mounts can be opened"))
    }

    /// Flushes the writes of a pod whose processes have ended, so that the end of this lease shuts nothing down.
    ///
    /// # Errors
    /// Fails if writes may still be pending.
    pub fn settle(&self, uid: &str, pod: &FencingLeaseDeadline) -> io::Result<()> {
        self.flush(pod)?;
        // The request of a killed process, such as a rename, stays in the socket after its task has ended.
        disconnect(&pod.superblocks)?;
        self.mark_settled(uid, pod)
    }

    /// Discards the pending writes of these pods, once for each lease. Waits for no server.
    ///
    /// # Errors
    /// Returns the first error, after it has tried every step.
    pub fn discard(&self, pods: &LeaseDeadlines) -> io::Result<()> {
        let pending = Vec::from_iter(pods.iter().filter(|(uid, pod)| !self.is_settled(uid, pod)));
        if pending.is_empty() {
            return Ok(());
        }
        let superblocks = BTreeSet::from_iter(pending.iter().flat_map(|(_, pod)| pod.superblocks.iter().cloned()));
        let mut first = Ok(());
        for superblock in &superblocks {
            first = first.and(self.shut_down(superblock));
        }
        first = first.and(disconnect(&superblocks));
        std::thread::sleep(CANCEL_DELAY);
        first.and(disconnect(&superblocks))?;
        pending.into_iter().try_for_each(|(uid, pod)| self.mark_settled(uid, pod))
    }

    fn shut_down(&self, superblock: &Superblock) -> io::Result<()> {
        let Some(opened) = self.open(superblock)? else { return Ok(()) };
        let directory = path_of(&opened);
        // The directory may disappear right after the shutdown.
        let marked = self.mark_client(&directory);
        existing(base::fs::write_kernel(directory.join("shutdown"), "1"))?;
        marked
    }

    /// Marks the shared RPC client if the shutdown of a superblock takes it with it.
    fn mark_client(&self, directory: &Path) -> io::Result<()> {
        if !keeps_shared_state(&self.release()?)
            && let Some(mark) = self.client_mark(&directory.join(STATE_CLIENT))?
        {
            File::create(mark)?;
        }
        Ok(())
    }

    /// Returns the file that holds the end of the pod's last lease that has left no pending writes.
    fn lease_mark(&self, uid: &str) -> PathBuf {
        self.dir.join(format!("settled-{}", hex::encode(uid)))
    }

    fn is_settled(&self, uid: &str, pod: &FencingLeaseDeadline) -> bool {
        pod.superblocks.is_empty()
            || fs::read(self.lease_mark(uid)).is_ok_and(|mark| mark == pod.until.as_nanos().to_be_bytes())
    }

    fn mark_settled(&self, uid: &str, pod: &FencingLeaseDeadline) -> io::Result<()> {
        File::create(self.lease_mark(uid))?.write_all(&pod.until.as_nanos().to_be_bytes())
    }

    /// Removes the mark of a pod that the guard no longer watches.
    ///
    /// # Errors
    /// Fails if the file cannot be removed.
    pub fn forget(&self, uid: &str) -> io::Result<()> {
        existing(fs::remove_file(self.lease_mark(uid))).map(drop)
    }
}

/// Aborts the connections to the servers. Mounts that are not shut down reconnect and repeat their requests.
fn disconnect(superblocks: &BTreeSet<Superblock>) -> io::Result<()> {
    let mut first = Ok(());
    for server in BTreeSet::from_iter(superblocks.iter().map(|superblock| superblock.server)) {
        first = first.and(sockets::destroy(server).map(drop));
    }
    first
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::os::unix::fs::symlink;
    use std::sync::Arc;

    use tokio::time::{Instant, advance, timeout};

    use super::*;
    use crate::fencing::guard::FencingGuard;
    use crate::fencing::lease::FencingLeaseManager;

    /// A guard that enforces nothing.
    struct FrozenGuard {
        started_at: Instant,
        fence: NfsFence,
        deadlines: LeaseDeadlines,
    }

    impl FencingGuard for FrozenGuard {
        fn now(&self) -> Duration {
            self.started_at.elapsed()
        }

        fn load_deadlines(&self) -> LeaseDeadlines {
            self.deadlines.clone()
        }

        fn can_kill(&self, _id: &str) -> bool {
            true
        }

        fn nfs_fence(&self) -> Option<NfsFence> {
            Some(self.fence.clone())
        }

        fn store_deadlines(&self, _deadlines: &LeaseDeadlines) -> io::Result<()> {
            Ok(())
        }
    }

    /// A kernel's files for the mounts `a` and `b` of one server.
    struct Kernel {
        dir: tempfile::TempDir,
        fence: NfsFence,
        server: TcpListener,
        superblock: PathBuf,
    }

    impl Kernel {
        fn new(release: &str) -> Self {
            let dir = tempfile::tempdir().expect("a directory");
            let root = dir.path().canonicalize().expect("a path");
            let write = |path: &str, text: &str| {
                fs::create_dir_all(root.join(path).parent().expect("a parent")).expect("created");
                fs::write(root.join(path), text).expect("written");
            };
            let server = TcpListener::bind("127.0.0.1:0").expect("bound");
            let options = format!("rw,port={},addr=127.0.0.1", server.local_addr().expect("an address").port());
            let mut table = String::new();
            for (name, device) in [("a", "0:50"), ("b", "0:51")] {
                write(&format!("sys/{device}/shutdown"), "0\n");
                symlink(&root, root.join("sys").join(device).join(STATE_CLIENT)).expect("linked");
                table += &format!("2 1 {device} / {}/{name} rw shared:1 - nfs4 s:/ {options}\n", root.display());
            }
            write("proc/self/mountinfo", &table);
            write("proc/sys/kernel/osrelease", release);
            let superblock = root.join("sys/0:50");
            let fence = NfsFence { sysfs: root.join("sys"), procfs: root.join("proc"), dir: root };
            Self { dir, fence, server, superblock }
        }

        fn inspect(&self, name: &str) -> Inspection {
            self.fence.inspect(&[self.dir.path().join(name)]).expect("inspected")
        }

        fn lease(&self, seconds: u64) -> LeaseDeadlines {
            let superblocks = self.inspect("a").superblocks;
            let pod = FencingLeaseDeadline { superblocks, until: Duration::from_secs(seconds), ..Default::default() };
            LeaseDeadlines::from([("pod".into(), pod)])
        }

        /// Returns a kubelet's leases, of which that of `a` lasts 10 seconds.
        fn manager(&self) -> Arc<FencingLeaseManager> {
            let mut deadlines = self.lease(10);
            deadlines.get_mut("pod").expect("a lease").has_mounts = true;
            let guard = FrozenGuard { started_at: Instant::now(), fence: self.fence.clone(), deadlines };
            Arc::new(FencingLeaseManager::new(Arc::new(guard)))
        }

        /// Discards, and returns whether that has aborted a connection to the server.
        fn discard(&self, pods: &LeaseDeadlines) -> bool {
            let mut stream = TcpStream::connect(self.server.local_addr().expect("an address")).expect("connected");
            self.fence.discard(pods).expect("discarded");
            stream.write_all(b"x").is_err()
        }
    }

    #[test]
    fn the_server_is_read_from_the_mount_options() {
        for (options, expected) in [
            ("rw,mountaddr=192.0.2.2,mountport=20048,addr=192.0.2.1", "192.0.2.1:2049"),
            ("rw,port=0,clientaddr=fd00::2,addr=fd00::1", "[fd00::1]:2049"),
            ("rw,port=12049,addr=fe80::1%2", "[fe80::1]:12049"),
        ] {
            assert_eq!(parse_server(options).expect(options).to_string(), expected);
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn a_lease_is_fenced_once_and_breaks_other_mounts_only_on_older_kernels() {
        for (release, breaks_others) in [("6.8.0-45-generic", true), ("6.12.43+deb13-amd64", false), ("7.0", false)] {
            let kernel = Kernel::new(release);
            let lease = kernel.lease(1);
            assert!(!kernel.inspect("a").is_broken);
            assert!(kernel.discard(&lease));
            assert!(!kernel.discard(&lease));
            assert_eq!(["a", "b"].map(|name| kernel.inspect(name).is_broken), [true, breaks_others], "{release}");
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn an_unmounted_superblock_is_fenced_and_the_next_user_of_its_device_number_is_not() {
        let kernel = Kernel::new("7.0");
        let lease = kernel.lease(1);
        let unmounted = kernel.fence.sysfs.join("server-1");
        fs::rename(&kernel.superblock, &unmounted).expect("renamed");
        fs::create_dir(&kernel.superblock).expect("created");
        assert!(kernel.fence.settle("pod", &lease["pod"]).is_err());
        assert!(kernel.discard(&lease));
        assert!(is_shut_down(&unmounted).expect("read") && !kernel.inspect("a").is_broken);
    }

    #[test]
    #[ignore = "needs root"]
    fn a_settled_lease_shuts_nothing_down_but_the_next_one_does() {
        let kernel = Kernel::new("6.8.0");
        let lease = kernel.lease(1);
        kernel.fence.mark_settled("pod", &lease["pod"]).expect("marked");
        assert!(!kernel.discard(&lease) && !kernel.inspect("a").is_broken);
        assert!(kernel.discard(&kernel.lease(2)) && kernel.inspect("a").is_broken);
    }

    #[test]
    fn a_flush_succeeds_only_without_pending_requests() {
        let kernel = Kernel::new("7.0");
        let lease = kernel.lease(1);
        // The flush opens the mount and checks its device, so `/proc` stands in for it.
        let number = fs::metadata("/proc").expect("mounted").dev();
        let device = format!("{}:{}", rustix::fs::major(number), rustix::fs::minor(number));
        let directory = kernel.fence.sysfs.join(&device);
        fs::remove_dir_all(kernel.fence.sysfs.join("0:51")).expect("removed");
        fs::rename(&kernel.superblock, &directory).expect("renamed");
        let process = kernel.fence.procfs.join("self");
        fs::write(process.join("mountinfo"), format!("2 1 {device} / /proc rw - nfs4 s:/ rw\n")).expect("written");
        symlink("/", process.join("root")).expect("linked");
        let switch = directory.join("nfs_client/switch");
        fs::create_dir_all(&switch).expect("created");

        for requests in [1, 0] {
            fs::write(switch.join("xprt_switch_info"), format!("queue_len={requests}\n")).expect("written");
            assert_eq!(kernel.fence.settle("pod", &lease["pod"]).is_ok(), requests == 0);
        }
        assert!(!kernel.discard(&lease));
    }

    #[tokio::test(start_paused = true)]
    async fn the_kubelet_discards_at_the_deadline_if_the_guard_does_not() {
        let kernel = Kernel::new("7.0");
        let mut backup = std::pin::pin!(kernel.manager().back_up_guard());
        for (milliseconds, is_broken) in [(9_900, false), (400, true)] {
            timeout(Duration::from_millis(milliseconds), &mut backup).await.expect_err("never returns");
            assert_eq!(kernel.inspect("a").is_broken, is_broken);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_release_that_cannot_flush_ends_with_the_lease_despite_renewals() {
        let kernel = Kernel::new("7.0");
        let leases = kernel.manager();
        let grant = [rpc::pb::PodGrant { uid: "pod".into(), seconds: 10 }];
        for is_released in [false, false, true] {
            assert_eq!(leases.release_mounts("pod").await.is_ok(), is_released);
            assert_eq!(kernel.inspect("a").is_broken, is_released);
            advance(Duration::from_secs(6)).await;
            leases.renew(leases.now(), &grant, Duration::ZERO).await.expect("renewed");
        }
        assert!(!leases.has_nfs_mounts("pod") && leases.until_termination("pod").is_some());
    }

    #[test]
    fn a_mount_that_sysfs_does_not_show_is_reported() {
        let kernel = Kernel::new("7.0");
        fs::remove_dir_all(&kernel.superblock).expect("removed");
        assert_eq!(["a", "b"].map(|name| kernel.inspect(name).unfenceable.is_some()), [true, false]);
    }

    #[test]
    #[ignore = "needs root"]
    fn a_mount_with_a_shared_lock_client_is_never_shut_down() {
        for (options, is_fenced) in [("local_lock=none", false), ("nolock,local_lock=all", true)] {
            let kernel = Kernel::new("7.0");
            let path = kernel.fence.procfs.join("self/mountinfo");
            let table = fs::read_to_string(&path).expect("read");
            fs::write(path, table.replace("nfs4 s:/ rw", &format!("nfs s:/ rw,{options}"))).expect("written");
            assert_eq!(kernel.inspect("a").unfenceable.is_none(), is_fenced);
            assert_eq!(kernel.discard(&kernel.lease(1)), is_fenced);
        }
    }
}
