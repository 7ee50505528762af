//! Tests the names and values of the pods' cgroups, and their life on this machine's kernel and Docker.

use super::*;
use crate::config::ReservedResources;
use crate::runtime::contract::labels;
use crate::runtime::docker::DockerRuntime;
use crate::runtime::{CgroupDriver, PodSandboxConfig, label};

const CAPACITY: NodeResourceAmounts = NodeResourceAmounts { cpu_millis: 16_000, memory_bytes: 8 << 30, disk_bytes: 0 };

fn pod(qos_class: &'static str, shares: i64, memory: Option<i64>) -> PodCgroup {
    PodCgroup { qos_class, resources: CgroupResources { cpu_shares: Some(shares), cpu_quota: None, memory } }
}

#[test]
fn cgroups_have_the_names_of_kubernetes() {
    for (driver, class, expected) in [
        (CgroupDriver::Cgroupfs, "Guaranteed", "/kubepods/poda-b"),
        (CgroupDriver::Cgroupfs, "BestEffort", "/kubepods/besteffort/poda-b"),
        (CgroupDriver::Systemd, "Guaranteed", "/kubepods.slice/kubepods-poda_b.slice"),
        (
            CgroupDriver::Systemd,
            "Burstable",
            "/kubepods.slice/kubepods-burstable.slice/kubepods-burstable-poda_b.slice",
        ),
    ] {
        let root = Cgroup::top(driver, KUBEPODS);
        assert_eq!(pod(class, 2, None).cgroup(&root, "a-b").absolute_path(), expected);
        assert!(cgroupfs::is_pod(expected));
        assert!(!cgroupfs::is_pod(&root.absolute_path()) && !cgroupfs::is_pod(&root.child(BURSTABLE).absolute_path()));
    }
}

#[test]
fn all_pods_together_leave_the_reserved_resources() {
    for (cpu_millis, memory_bytes, cpu_shares, memory) in [
        (0, 0, 16 * 1024, Some(8 << 30)),
        (500, 1 << 30, 15 * 1024 + 512, Some(7 << 30)),
        (4000, 0, 3 * 1024, Some(8 << 30)),
        (u64::MAX, u64::MAX, 2, None),
    ] {
        let policy = NodePolicy { reserved: ReservedResources { cpu_millis, memory_bytes }, ..NodePolicy::default() };
        let expected = Limits { cpu_shares, cpu_quota: None, memory, pids: Some(19_000) };
        assert_eq!(root_limits(CAPACITY, &policy, 20_000), expected);
    }
}

#[test]
fn limits_are_the_same_with_each_driver_and_version() {
    let files = |limits: Limits, sets_memory: bool, is_unified: bool| {
        let files = tree::files(limits, sets_memory, is_unified);
        Vec::from_iter(files.iter().map(|(file, value)| format!("{file}={value}"))).join(", ")
    };
    let properties = |limits: Limits, sets_memory: bool| systemd::properties(limits, sets_memory).concat().join(" ");

    let limits = Limits { cpu_shares: 102, cpu_quota: Some(1500), memory: Some(4096), pids: Some(9) };
    assert_eq!(files(limits, true, true), "cpu.weight=10, cpu.max=1500 100000, pids.max=9, memory.max=4096");
    assert_eq!(
        files(limits, true, false),
        "cpu.shares=102, cpu.cfs_quota_us=1500, memory.use_hierarchy=1, pids.max=9, memory.limit_in_bytes=4096"
    );
    assert_eq!(properties(limits, true), "CPUWeight t 10 CPUQuotaPerSecUSec t 20000 TasksMax t 9 MemoryMax t 4096");

    let none = class_limits(0);
    assert_eq!(files(none, false, true), "cpu.weight=1, cpu.max=max 100000, pids.max=max");
    assert_eq!(properties(none, false), format!("CPUWeight t 1 CPUQuotaPerSecUSec t {0} TasksMax t {0}", u64::MAX));
}

#[test]
fn only_a_repeated_failure_of_the_cgroups_is_a_problem() {
    let denied = || Err(CgroupError::File { path: "cpu.max".into(), cause: io::ErrorKind::PermissionDenied.into() });
    let no_runtime = Err(CgroupError::Runtime(runtime::Error::Unavailable("no socket".into())));
    let problems = NodeProblemRegistry::default();
    for (result, has_failed, expected) in [
        (denied(), false, None),
        (no_runtime, true, None),
        (denied(), true, Some(Code::PodCgroupsUnavailable)),
        (Ok(()), true, None),
    ] {
        report(&result, has_failed, &problems);
        assert_eq!(problems.current().get(NodeCheck::Cgroups).map(|problem| problem.code), expected, "{result:?}");
    }
}

/// A node on this machine's Docker.
struct Node {
    config: Config,
    docker: Arc<DockerRuntime>,
    root: Cgroup,
    _dir: tempfile::TempDir,
}

impl Node {
    async fn new() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::create_dir(dir.path().join("kubelet")).expect("created");
        let cluster_id = uuid::Uuid::new_v4().to_string();
        let docker = Arc::new(DockerRuntime::new("", &cluster_id, "n"));
        let driver = docker.cgroup_driver().await.expect("Docker runs").expect("a driver");
        let root = Cgroup::top(driver, &private_root(&cluster_id, "n"));
        let config = Config { data_dir: dir.path().to_owned(), cluster_id, node_uid: "n".into(), ..Config::default() };
        Self { config, docker, root, _dir: dir }
    }

    fn start(&self) -> CgroupManager {
        CgroupManager::new(&self.config, CAPACITY, self.docker.clone())
    }

    async fn run_sandbox(&self, manager: &CgroupManager, uid: &str) -> String {
        let name = format!("{}_{uid}", short_hash(&self.config.cluster_id, "n"));
        let cgroup_parent = manager.prepare(uid).await;
        let sandbox =
            PodSandboxConfig { name, labels: labels(uid, label::SANDBOX), cgroup_parent, ..Default::default() };
        self.docker.run_pod_sandbox(&sandbox, None).await.expect("started")
    }

    async fn tear_down(&self) {
        crate::teardown("", &self.config.cluster_id, "n", &self.config.data_dir).await.expect("removed");
    }
}

/// Returns the first of a cgroup's files that exists, as a number.
fn value(cgroup: &Cgroup, controller: &str, files: [&str; 2]) -> Option<u64> {
    files.iter().find_map(|file| cgroupfs::number(&cgroupfs::read(&cgroup.dir(controller), file)?))
}

fn exists_anywhere(cgroup: &Cgroup) -> bool {
    cgroupfs::children(Path::new(cgroupfs::ROOT)).iter().any(|hierarchy| cgroup.dir(hierarchy).exists())
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_cgroup_lasts_as_long_as_its_pod_and_belongs_to_one_node() {
    let node = Node::new().await;
    let neighbour = Node::new().await;
    let manager = node.start();
    let other_manager = neighbour.start();
    let declared = pod("Burstable", 1024, Some(64 << 20));
    let [kept, ended] = ["kept", "ended"].map(|uid| declared.cgroup(&node.root, uid));
    let memory = || value(&kept, "memory", ["memory.max", "memory.limit_in_bytes"]);
    let class_cores = || {
        let weight = value(&node.root.child(BURSTABLE), "cpu", ["cpu.weight", "cpu.shares"]);
        weight.map(|weight| weight / if cgroupfs::is_unified() { 100 } else { 1024 })
    };

    manager.declare("kept", declared);
    manager.declare("ended", declared);
    manager.declare("../escape", declared);
    other_manager.declare("kept", declared);
    node.run_sandbox(&manager, "kept").await;
    let ended_id = node.run_sandbox(&manager, "ended").await;
    neighbour.run_sandbox(&other_manager, "kept").await;
    manager.reconcile(&node.root).await.expect("reconciled");
    let at_start = (memory(), class_cores());
    let escaped = manager.prepare("../escape").await;
    let containers = node.docker.list_containers(Some("kept")).await.expect("a list");
    let metrics = node.docker.list_container_metrics(&containers).await.expect("metrics");

    // A restarted kubelet knows no pod at first, and one has ended meanwhile.
    node.docker.remove_pod_sandbox(&ended_id).await.expect("removed");
    let manager = node.start();
    manager.reconcile(&node.root).await.expect("reconciled");
    let after_restart = (memory(), exists_anywhere(&ended));

    let mut resized = Vec::new();
    for bytes in [32 << 20, 4096] {
        manager.declare("kept", pod("Burstable", 3072, Some(bytes)));
        manager.reconcile(&node.root).await.expect("reconciled");
        resized.push(memory());
    }
    let busy = manager.applied.lock().await;
    tokio::time::pause();
    let while_busy = (manager.update("kept").await.is_ok(), manager.prepare("kept").await);
    tokio::time::resume();
    drop(busy);
    let is_running = node.docker.list_containers(Some("kept")).await.expect("a list")[0].is_running();

    node.tear_down().await;
    let remain = [&node, &neighbour].map(|node| exists_anywhere(&node.root));
    neighbour.tear_down().await;

    assert_eq!(at_start, (Some(64 << 20), Some(2)));
    assert_eq!(escaped, None);
    let of_pod = metrics.values().find_map(|metrics| metrics.pod.as_ref()).expect("the pod's statistics");
    assert_eq!(of_pod.cgroup, kept.absolute_path());
    assert_eq!(after_restart, (Some(64 << 20), false));
    assert_eq!(resized, [Some(32 << 20); 2], "a limit below the usage waits");
    assert_eq!(while_busy, (false, Some(kept.absolute_path())), "a resize fails, and a start goes on");
    assert!(is_running);
    assert_eq!(remain, [false, true]);
}
