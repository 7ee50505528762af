//! Tests the Docker runtime: the contract, the pause container, and behavior that only Docker has.

use serde_json::json;

use super::*;
use crate::runtime::contract::{contract, labels, subnet};
use crate::runtime::{
    ContainerHostPort, ContainerRuntimeServices, PodBridgeConfig, PodNetwork, RuntimeNamedVolume, SandboxNetwork,
};

#[test]
fn the_pause_container_carries_the_settings_of_its_sandbox() {
    let sandbox = PodSandboxConfig {
        labels: labels("p", label::SANDBOX),
        hostname: "web".into(),
        network: Some(SandboxNetwork { bridge: "pods".into(), address: [10, 1, 0, 5].into() }),
        ports: vec![ContainerHostPort { container: 80, host: 8080, protocol: "tcp".into(), host_ip: String::new() }],
        host_pid: true,
        sysctls: [("net.ipv4.tcp_syncookies".into(), "1".into())].into(),
        volumes: vec![RuntimeNamedVolume { name: "data".into(), driver: None, options: BTreeMap::new() }],
        cpu_shares: Some(256),
        runtime_handler: "runsc".into(),
        ..PodSandboxConfig::default()
    };
    let image = pause::image();
    assert!(image.bytes.len() < 16 * 1024 && crate::runtime::images::reference::is_sandbox(&image.name));
    let spec = pause::container_config(&sandbox, image.name);
    let body = json!(bodies::create(&spec, &sandbox, bodies::HostProperties::default()));
    for (option, expected) in [
        ("/Hostname", json!("web")),
        ("/Labels/hactl.io~1container", json!("-sandbox-")),
        ("/HostConfig/NetworkMode", json!("pods")),
        ("/HostConfig/IpcMode", json!("shareable")),
        ("/HostConfig/PidMode", json!("host")),
        ("/HostConfig/CpuShares", json!(256)),
        ("/HostConfig/Runtime", json!("runsc")),
        ("/HostConfig/Sysctls/net.ipv4.tcp_syncookies", json!("1")),
        ("/HostConfig/PortBindings/80~1tcp/0/HostPort", json!("8080")),
        ("/HostConfig/PortBindings/80~1tcp/0/HostIp", json!("0.0.0.0")),
        ("/HostConfig/Mounts/0/Source", json!("data")),
        ("/NetworkingConfig/EndpointsConfig/pods/IPAMConfig/IPv4Address", json!("10.1.0.5")),
    ] {
        assert_eq!(body.pointer(option), Some(&expected), "{option}");
    }
}

#[test]
fn a_container_joins_the_shim_of_its_sandbox() {
    for (sandbox_id, expected) in [(Some("s"), json!({"io.containerd.runc.v2.group": "s"})), (None, json!(null))] {
        let spec = ContainerConfig { sandbox_id: sandbox_id.map(str::to_owned), ..ContainerConfig::default() };
        let body = json!(bodies::create(&spec, &PodSandboxConfig::default(), bodies::HostProperties::default()));
        assert_eq!(body["HostConfig"]["Annotations"], expected);
    }
}

#[test]
fn docker_publishes_no_host_port_to_other_machines_over_ipv6() {
    for (host_ips, expected) in [
        (vec!["::"], vec!["0.0.0.0"]),
        (vec!["0.0.0.0", "::"], vec!["0.0.0.0"]),
        (vec!["192.0.2.1", "2001:db8::1", "::1"], vec!["192.0.2.1", "::1"]),
    ] {
        let port = |ip: &str| ContainerHostPort { container: 80, host: 80, protocol: "tcp".into(), host_ip: ip.into() };
        let sandbox = PodSandboxConfig { ports: host_ips.into_iter().map(port).collect(), ..Default::default() };
        let body = json!(bodies::create(&ContainerConfig::default(), &sandbox, bodies::HostProperties::default()));

        let bindings = body["HostConfig"]["PortBindings"]["80/tcp"].as_array().expect("a list");
        assert_eq!(Vec::from_iter(bindings.iter().filter_map(|binding| binding["HostIp"].as_str())), expected);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn docker_runtime_meets_the_contract() {
    let cluster = uuid::Uuid::new_v4().to_string();
    let docker = Arc::new(DockerRuntime::new("", &cluster, "contract"));
    contract(ContainerRuntimeServices::new(docker.clone()), &crate::runtime::short_hash(&cluster, "contract")).await;
    let logs = docker.container_logs("hactl-no-such-container", &ContainerLogQuery::default()).await;
    let first = logs.expect("a stream").next().await;
    assert!(matches!(first, Some(Err(Error::NotFound(_)))), "{first:?}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_start_a_probe_and_a_removal_make_no_needless_call() {
    let relay = relay::Relay::start(|_| None);
    let docker = &relay.docker;
    let _listening = docker.inspect_cache.listen();
    let image = pause::image();
    let image_id = Some(image.load(docker).await.expect("loaded"));
    // For the first pod, the pause image seems to have been removed.
    *docker.pause_image_id.lock() = Some(format!("sha256:{}", "0".repeat(64)));

    let mut calls = Vec::new();
    for pod in ["first", "second"] {
        let name = format!("{}_{pod}", docker.cluster_id);
        let app_name = format!("{name}_app");
        let sandbox = PodSandboxConfig { name, labels: labels(pod, label::SANDBOX), ..PodSandboxConfig::default() };
        let sandbox_id = docker.run_pod_sandbox(&sandbox, None).await.expect("started");
        docker.list_containers(Some(pod)).await.expect("a list");
        let app = ContainerConfig {
            name: app_name,
            image: image.name.clone(),
            image_id: image_id.clone(),
            labels: labels(pod, "app"),
            sandbox_id: Some(sandbox_id.clone()),
            ..ContainerConfig::default()
        };
        let id = docker.create_container(&app).await.expect("created");
        docker.start_container(&id).await.expect("started");
        docker.list_containers(Some(pod)).await.expect("a list");
        let start = relay.take_calls();

        docker.exec_sync(&id, &["/missing".to_owned()], Duration::from_secs(60)).await.expect_err("no program");
        let mut probe = relay.take_calls();
        // The exit code is polled.
        probe.dedup();

        docker.remove_container(&id).await.expect("removed");
        docker.remove_pod_sandbox(&sandbox_id).await.expect("removed");
        calls = vec![start, probe, relay.take_calls()];
    }

    let inspect = "GET /containers/ID/json";
    let start = ["POST /containers/create", "POST /containers/ID/start", "GET /containers/json", inspect];
    assert_eq!(calls[0], start.repeat(2));
    assert_eq!(calls[1], ["POST /containers/ID/exec", "POST /exec/ID/start", "GET /exec/ID/json"]);
    assert_eq!(calls[2], [inspect, "POST /containers/ID/kill", "DELETE /containers/ID"].repeat(2));
}

#[tokio::test]
async fn unavailable_docker_error_names_the_socket_and_the_fix() {
    let docker = DockerRuntime::new("unix:///nonexistent/docker.sock", "c", "n");
    let Err(Error::Unavailable(text)) = docker.list_containers(None).await else { panic!("an engine where none is") };
    assert!(text.contains("/nonexistent/docker.sock") && text.contains("systemctl start docker"), "{text}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn overlapping_pod_network_is_rejected_with_advice() {
    let clusters = [uuid::Uuid::new_v4().to_string(), uuid::Uuid::new_v4().to_string()];
    let engines = clusters.each_ref().map(|cluster| DockerRuntime::new("", cluster, "n"));
    let hashes = clusters.each_ref().map(|cluster| crate::runtime::short_hash(cluster, "n"));
    let shared = subnet(&clusters[0]);
    let bridge = |at: usize| crate::runtime::network::bridge(&clusters[at], &hashes[at], shared);
    engines[0].ensure_bridge(&bridge(0)).await.expect("the first");
    let refused = engines[1].ensure_bridge(&bridge(1)).await;
    let foreign = engines[1].ensure_bridge(&PodBridgeConfig { name: bridge(0).name, ..bridge(1) }).await;
    for runtime in &engines {
        runtime.remove_networks().await.expect("removed");
    }
    let Err(Error::Rejected(text)) = refused else { panic!("{refused:?}") };
    assert!(text.contains("overlaps") && text.contains("--cluster-cidr"), "{text}");
    assert!(matches!(foreign, Err(Error::Conflict(_))), "a network of another cluster is left alone: {foreign:?}");
}

/// Counts the processes in the container's cgroup.
fn processes(id: &str) -> usize {
    let all = std::fs::read_dir("/proc").expect("/proc").flatten();
    let groups = all.filter_map(|entry| std::fs::read_to_string(entry.path().join("cgroup")).ok());
    groups.filter(|groups| groups.contains(id)).count()
}

#[tokio::test]
#[ignore = "needs root"]
async fn exec_that_times_out_is_killed() {
    let cluster = uuid::Uuid::new_v4().to_string();
    let docker = DockerRuntime::new("", &cluster, "n");

    let name = format!("{}_probed", crate::runtime::short_hash(&cluster, "n"));
    let sandbox = PodSandboxConfig { name, labels: labels("p", label::SANDBOX), ..PodSandboxConfig::default() };
    let id = docker.run_pod_sandbox(&sandbox, None).await.expect("started");
    let refused = docker.exec_sync(&id, &["/pause".to_owned()], Duration::from_secs(1)).await;
    let ended = async {
        while processes(&id) != 1 {
            tokio::task::yield_now().await;
        }
    };
    let ended = tokio::time::timeout(Duration::from_secs(20), ended).await;
    let alive = docker.list_containers(None).await.expect("a list").first().map(|container| container.state);
    docker.remove_pod_sandbox(&id).await.expect("removed");
    assert!(matches!(&refused, Err(Error::Rejected(text)) if text.contains("timed out")), "{refused:?}");
    assert!(ended.is_ok(), "the command runs on");
    assert_eq!(alive, Some(RuntimeContainerState::Running), "its container is left alone");
}

#[tokio::test]
#[ignore = "needs root"]
async fn exec_keeps_running_without_its_streams_until_killed() {
    let cluster = uuid::Uuid::new_v4().to_string();
    let docker = DockerRuntime::new("", &cluster, "n");

    let name = format!("{}_spoken_to", crate::runtime::short_hash(&cluster, "n"));
    let sandbox = PodSandboxConfig { name, labels: labels("p", label::SANDBOX), ..PodSandboxConfig::default() };
    let id = docker.run_pod_sandbox(&sandbox, None).await.expect("started");
    let stdio = ExecStdioSelection { stdin: true, stdout: true, ..ExecStdioSelection::default() };
    let exec = docker.exec(&id, &["/pause".to_owned()], stdio).await.expect("prepared");
    drop(docker.start_exec(&exec, stdio).await.expect("started"));
    let until = |count: usize| {
        let id = id.clone();
        let reached = async move {
            while processes(&id) != count {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), reached)
    };
    let ran = until(2).await;
    docker.kill_exec(&id, &exec).await.expect("ended");
    let ended = until(1).await;
    let code = tokio::time::timeout(Duration::from_secs(20), docker.wait_exec(&exec)).await;
    docker.kill_exec(&id, &exec).await.expect("nothing to end");
    docker.remove_pod_sandbox(&id).await.expect("removed");
    assert!(ran.is_ok(), "it runs on without its streams");
    assert!(ended.is_ok(), "and no longer once it was ended");
    assert_eq!(code.expect("it has ended"), Ok(137));
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_health_checks_pass_and_leave_no_container() {
    let docker = DockerRuntime::new("", &uuid::Uuid::new_v4().to_string(), "n");
    docker.check_components().await.expect("all components respond");
    docker.run_test_container().await.expect("a container starts");

    let removed = async {
        while !docker.list_containers(None).await.expect("a list").is_empty() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), removed).await.expect("the container is removed");
}

#[test]
fn an_exec_that_the_machine_cannot_start_has_no_result() {
    for (code, output, has_result) in [
        (126, "OCI runtime exec failed: open /tmp/runc-process1: read-only file system: unknown", false),
        (126, "OCI runtime exec failed: exec failed: stat /probe: no such file or directory", false),
        (127, "sh: probe: not found", true),
        (1, "write /data/probe: no space left on device", true),
    ] {
        assert_eq!(health::classify_exec(ExecResult { code, output: output.to_owned() }).is_ok(), has_result);
    }
}

#[tokio::test(start_paused = true)]
async fn a_removal_in_progress_counts_only_when_the_container_is_gone() {
    let conflict = || Err(Error::Conflict("removal is already in progress".to_owned()));
    for (seconds, expected) in [(0, Ok(())), (2, Ok(())), (3600, conflict())] {
        let gone_at = tokio::time::Instant::now() + Duration::from_secs(seconds);
        let is_gone = || tokio::time::Instant::now() >= gone_at;
        let remove = || std::future::ready(if is_gone() { Err(Error::NotFound(String::new())) } else { conflict() });

        assert_eq!(remove_until_gone(remove).await, expected);
        assert_eq!(is_gone(), expected.is_ok());
    }
}
