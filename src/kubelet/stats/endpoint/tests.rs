use std::time::Duration;

use jiff::Timestamp;

use super::snapshot::{MeasuredContainer, NodeStatsSnapshot, group_by_pod};
use super::*;
use crate::host::{HostStats, LinuxHost};
use crate::runtime::hollow::HollowRuntime;
use crate::runtime::metrics::{BlockDeviceCounters, CgroupStatistic, ContainerMetrics, NetworkInterfaceCounters};
use crate::runtime::{ContainerStats, RuntimeContainer, RuntimeContainerState, label};

/// Returns the sources of the node `n`, which has no pods.
pub fn sources() -> Arc<StatsSources> {
    Arc::new(StatsSources {
        runtime: Arc::new(HollowRuntime::new("c", "n")),
        store: Arc::new(Store::new(Default::default(), "n", Default::default(), 110)),
        proxy: Default::default(),
        streams: Arc::default(),
        host: Arc::new(LinuxHost::default()),
        data_dir: PathBuf::new(),
        pod_logs_dir: None,
        usage: watch::channel(None).1,
        certificate: watch::channel(Default::default()).1,
        metrics: None,
        cache: Default::default(),
    })
}

fn measured(name: &str, cpu_ms: u64, memory_bytes: u64) -> MeasuredContainer {
    let labels =
        [(label::CONTAINER, name), (label::POD_NAME, "web-1"), (label::POD_NAMESPACE, "shop"), (label::POD_UID, "u")];
    let container = RuntimeContainer {
        id: format!("id-{name}"),
        name: format!("x_{name}"),
        labels: labels.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
        state: RuntimeContainerState::Running,
        exit_code: 0,
        oom_killed: false,
        error: String::new(),
        created: Timestamp::UNIX_EPOCH,
        started: Timestamp::from_second(1000).ok(),
        finished: None,
        image: "i:1".to_owned(),
        image_id: String::new(),
        stop_signal: String::new(),
    };
    let usage = ContainerStats { cpu: Duration::from_millis(cpu_ms), memory_bytes, processes: 1 };
    let metrics = ContainerMetrics { cgroup: format!("/g/{name}"), usage, ..ContainerMetrics::default() };
    MeasuredContainer { container, metrics }
}

fn stats() -> NodeStatsSnapshot {
    let mut sandbox = measured(label::SANDBOX, 500, 1);
    let mut web = measured("web", 1500, 10);
    let mut eth0 = NetworkInterfaceCounters { name: "eth0".into(), ..NetworkInterfaceCounters::default() };
    eth0.received.bytes = 77;
    sandbox.metrics.interfaces.push(eth0);
    web.metrics.statistics =
        [(CgroupStatistic::CfsThrottledNanos, 250_000_000), (CgroupStatistic::MemoryLimitBytes, 64)].into();
    web.metrics.disks.insert("/dev/sda".into(), BlockDeviceCounters { writes: 3, ..BlockDeviceCounters::default() });
    let rate = Some(pb::Used { cpu_nanos: 7, memory_bytes: 0 });
    let containers = vec![pb::ContainerUsage { name: "web".to_owned(), used: rate }];
    let pods = vec![pb::PodUsage { uid: "u".to_owned(), containers, ..pb::PodUsage::default() }];
    NodeStatsSnapshot {
        at: Timestamp::from_second(2000).expect("a time"),
        host: HostStats { cores: 2, memory_bytes: 100, memory_free_bytes: Some(40), ..HostStats::default() },
        pods: group_by_pod(vec![sandbox, web], None),
        rates: Some(Arc::new(pb::NodeUsage { window_ms: 1, node: rate, pods })),
        ..NodeStatsSnapshot::default()
    }
}

#[test]
fn metrics_have_the_names_and_labels_of_kubernetes() {
    let page = cadvisor::render(&stats()) + &resource::render(&stats());
    let pod = r#"namespace="shop",pod="web-1""#;
    let web = r#"id="/g/web",image="i:1",name="x_web""#;
    let sandbox = r#"container="",id="/g/-sandbox-",image="i:1",interface="eth0",name="x_-sandbox-""#;
    for line in [
        format!(r#"container_cpu_usage_seconds_total{{container="web",cpu="total",{web},{pod}}} 1.5"#),
        format!(r#"container_cpu_cfs_throttled_seconds_total{{container="web",{web},{pod}}} 0.25"#),
        format!(r#"container_fs_writes_total{{container="web",device="/dev/sda",{web},{pod}}} 3"#),
        format!("container_network_receive_bytes_total{{{sandbox},{pod}}} 77"),
        format!(r#"container_memory_working_set_bytes{{container="",id="/kubepods/podu",image="",name="",{pod}}} 11"#),
        r#"container_memory_working_set_bytes{container="",id="/",image="",name="",namespace="",pod=""} 60"#.into(),
        format!(r#"container_memory_working_set_bytes{{container="web",{pod}}} 10 2000000"#),
        format!(r#"container_start_time_seconds{{container="web",{pod}}} 1000 2000000"#),
        format!("pod_cpu_usage_seconds_total{{{pod}}} 2 2000000"),
        "node_memory_working_set_bytes 60 2000000".into(),
    ] {
        assert!(page.lines().any(|found| found == line), "{line}\n{page}");
    }
    assert!(!page.contains("container_memory_rss"), "what the kernel does not provide is omitted");
}

#[test]
fn the_cpu_time_of_a_pod_keeps_that_of_ended_containers() {
    let later = group_by_pod(vec![measured(label::SANDBOX, 600, 1), measured("next", 50, 2)], Some(&stats().pods));
    assert_eq!((later["u"].total.usage.cpu, later["u"].total.usage.memory_bytes), (Duration::from_millis(2150), 3));
}

#[test]
fn the_total_of_a_pod_is_that_of_its_cgroup_if_all_containers_are_in_it() {
    for (cgroup_of_web, expected) in [("/g/web", ("/g", 500)), ("/elsewhere/web", ("", 11))] {
        let mut sandbox = measured(label::SANDBOX, 500, 1);
        let mut web = measured("web", 1500, 10);
        let usage = ContainerStats { memory_bytes: 500, ..ContainerStats::default() };
        sandbox.metrics.pod = Some(Box::new(ContainerMetrics { cgroup: "/g".into(), usage, ..Default::default() }));
        web.metrics.cgroup = cgroup_of_web.to_owned();
        let pods = group_by_pod(vec![sandbox, web], None);
        assert_eq!((pods["u"].total.cgroup.as_str(), pods["u"].total.usage.memory_bytes), expected);
    }
}

#[test]
fn the_summary_has_each_pod_with_its_containers() {
    let summary = summary::render(&stats(), &PodStorageSnapshot::default());
    assert_eq!(summary["node"]["memory"]["availableBytes"], 40);
    let pod = &summary["pods"][0];
    assert_eq!(pod["podRef"], json!({"name": "web-1", "namespace": "shop", "uid": "u"}));
    assert_eq!((&pod["cpu"]["usageNanoCores"], &pod["memory"]["workingSetBytes"]), (&json!(7), &json!(11)));
    assert_eq!((&pod["network"]["rxBytes"], pod["containers"].as_array().map(Vec::len)), (&json!(77), Some(1)));
    assert_eq!(pod["containers"][0]["startTime"], "1970-01-01T00:16:40Z");
    assert_eq!(pod["containers"][0]["memory"]["availableBytes"], 54);
    assert!(!summary.to_string().contains("null"), "{summary}");
}

#[tokio::test(start_paused = true)]
async fn only_known_paths_are_read() {
    let sources = sources();
    for (method, path, status) in [
        (Method::GET, "/metrics/probes", 200),
        (Method::GET, "/metrics/cadvisor", 200),
        (Method::GET, "/pods/", 200),
        (Method::GET, "/metrics/../pods", 404),
        (Method::GET, "/exec", 404),
        (Method::POST, "/pods", 405),
    ] {
        assert_eq!(respond(&sources, &method, path).await.status(), status, "{method} {path}");
    }
    assert_eq!(serde_json::from_str::<Value>(&pods(&sources)).expect("JSON")["items"], json!([]));
}
