//! Tests that a compromised node can store nothing that the API would reject, and nothing beyond its own Node and pods.

use control::admission::node_restriction::{ALLOW_STATIC_POD_LABELS, WIREGUARD_KEY};
use pb::write::Write;

use super::*;

/// Starts a cluster with the pods `web` and `host` (`hostNetwork`) on `n1`, and `foreign` on `n2`, all in `tenant`.
fn start(change: impl FnOnce(&mut State)) -> SessionManager {
    let mut state = cluster();
    let [web, mut host, mut foreign] = ["web", "host", "foreign"].map(|name| pod("tenant", name, "Pending"));
    host["spec"]["hostNetwork"] = true.into();
    foreign["spec"]["nodeName"] = "n2".into();
    for pod in [web, host, foreign] {
        store(&mut state, "pods", &pod);
    }
    change(&mut state);
    sessions(state).0
}

async fn write(sessions: &SessionManager, write: Write) -> u32 {
    sessions.write_off_session("n1", "n1", pb::Write { id: 1, write: Some(write) }).await.code
}

fn pod_status(namespace: &str, name: &str, status: &Value) -> Write {
    let status_json = status.to_string().into();
    Write::PodStatus(pb::PodStatus { namespace: namespace.into(), name: name.into(), uid: name.into(), status_json })
}

fn node(node: &Value) -> Write {
    Write::NodeStatus(node.to_string().into())
}

fn stored(sessions: &SessionManager, resource: &str, namespace: &str, name: &str) -> Value {
    control::object::record::parse(sessions.state().get(&Key::new("", resource, namespace, name)).expect("an object"))
        .expect("readable")
}

#[tokio::test(start_paused = true)]
async fn a_pod_status_is_decoded_validated_and_restricted() {
    let sessions = start(|_| {});
    for (status, code) in [
        (json!({"containerStatuses": 5}), 422),
        (json!({"startTime": "never"}), 422),
        (json!({"containerStatuses": [{"name": "c", "allocatedResources": {"cpu": "much"}}]}), 422),
        (json!({"podIP": "web.example"}), 422),
        (json!({"hostIP": "web.example"}), 422),
        (json!({"podIP": "127.0.0.1"}), 403),
        (json!({"podIP": "169.254.169.254"}), 403),
        (json!({"podIP": "10.244.2.7"}), 403),
        (json!({"podIP": "198.18.0.2"}), 403),
        (json!({"podIP": "10.244.1.7", "podIPs": [{"ip": "10.244.2.7"}]}), 403),
        (json!({"podIP": "10.244.1.7", "podIPs": [{"ip": "10.244.1.7"}], "unknown": 1}), 200),
    ] {
        assert_eq!(write(&sessions, pod_status("tenant", "web", &status)).await, code, "{status}");
    }
    assert_eq!(stored(&sessions, "pods", "tenant", "web")["status"].get("unknown"), None);
}

#[tokio::test(start_paused = true)]
async fn a_host_network_pod_has_only_the_address_of_its_node() {
    let sessions = start(|_| {});
    let status = |ip: &str| pod_status("tenant", "host", &json!({"phase": "Running", "podIP": ip}));
    let address = || stored(&sessions, "pods", "tenant", "host")["status"]["podIP"].clone();
    assert_eq!((write(&sessions, status("192.0.2.2")).await, address()), (200, Value::Null));
    // After a change of address the pod's status can come first.
    let moved = node(&json!({"status": node_status("192.0.2.9", "n1")}));
    assert_eq!(tokio::join!(write(&sessions, status("192.0.2.9")), write(&sessions, moved)), (200, 200));
    assert_eq!(address(), "192.0.2.9");
}

#[tokio::test(start_paused = true)]
async fn a_malformed_status_that_was_stored_earlier_is_replaced() {
    let sessions = start(|state| {
        let mut pod = pod("tenant", "web", "Running");
        pod["status"] = json!({"podIP": 5, "qosClass": [], "conditions": [7, {"type": "Gate", "status": "True"}]});
        store(state, "pods", &pod);
        let status = json!({"capacity": 5, "addresses": "none", "conditions": [{"type": "Old", "status": 1}]});
        store(state, "nodes", &json!({"metadata": {"name": "n1", "uid": "n1"}, "status": status}));
    });
    assert_eq!(write(&sessions, pod_status("tenant", "web", &json!({"phase": "Running"}))).await, 200);
    let gate = json!({"type": "Gate", "status": "True", "lastProbeTime": null, "lastTransitionTime": null});
    let expected = json!({"phase": "Running", "conditions": [gate]});
    assert_eq!(stored(&sessions, "pods", "tenant", "web")["status"], expected);
    assert_eq!(write(&sessions, node(&json!({"status": node_status("192.0.2.1", "n1")}))).await, 200);
    let mut expected = json!({"status": node_status("192.0.2.1", "n1")});
    objects::kinds::builtin::NODE.normalize(&mut expected);
    assert_eq!(stored(&sessions, "nodes", "", "n1")["status"], expected["status"]);
}

#[tokio::test(start_paused = true)]
async fn a_node_status_is_validated_and_takes_nothing_of_another_node() {
    let sessions = start(|_| {});
    for report in [
        json!({"status": {"capacity": 5, "addresses": "none"}}),
        json!({"status": {"capacity": {"cpu": "-1"}}}),
        json!({"metadata": {"labels": {"a": "no spaces"}}}),
        json!({"metadata": {"annotations": {CERTIFICATE_ANNOTATION: {}}}}),
    ] {
        assert_eq!(write(&sessions, node(&report)).await, 422, "{report}");
    }
    for (address, boot_id, is_stored) in [
        ("192.0.2.2", "n1", false),
        ("10.244.2.5", "n1", false),
        ("169.254.169.254", "n1", false),
        ("224.1.1.1", "n1", false),
        ("127.0.0.1", "n1", true),
        ("192.0.2.2", "n2", true),
    ] {
        let code = write(&sessions, node(&json!({"status": node_status(address, boot_id)}))).await;
        let has_it = control::network::internal_ip(&stored(&sessions, "nodes", "", "n1")) == address;
        assert_eq!((code, has_it), (if is_stored { 200 } else { 409 }, is_stored), "{address}");
    }
    let labels =
        json!({"kubernetes.io/hostname": "n2", "hactl.io/pool": "a", "hactl.io/join-token": "a", "disk": "ssd"});
    assert_eq!(write(&sessions, node(&json!({"metadata": {"labels": labels}}))).await, 200);
    assert_eq!(stored(&sessions, "nodes", "", "n1")["metadata"]["labels"], json!({"disk": "ssd"}));
}

#[tokio::test(start_paused = true)]
async fn a_node_sets_its_external_address_unless_a_cloud_does() {
    let external = |address: &str| json!({"addresses": [{"type": "ExternalIP", "address": address}]});
    for (spec, reported, code, expected) in [
        (json!({}), "203.0.113.2", 200, "203.0.113.2"),
        (json!({}), "169.254.169.254", 409, "203.0.113.1"),
        (json!({"providerID": "aws:///a/i-1"}), "203.0.113.2", 200, "203.0.113.1"),
    ] {
        let old = json!({"metadata": {"name": "n1", "uid": "n1"}, "spec": spec, "status": external("203.0.113.1")});
        let sessions = start(|state| {
            store(state, "nodes", &old);
        });

        assert_eq!(write(&sessions, node(&json!({"status": external(reported)}))).await, code);
        assert_eq!(stored(&sessions, "nodes", "", "n1")["status"]["addresses"], external(expected)["addresses"]);
    }
}

#[tokio::test(start_paused = true)]
async fn only_nodes_of_one_machine_share_a_wireguard_key() {
    let sessions = start(|_| {});
    let key = "k".repeat(44);
    let announce = async |node: &str| {
        let Some(intent) = sessions.record_wireguard_key(node, &key) else { return false };
        sessions.write_for_node(intent, crate::sessions::QuotaTier::Normal).await.is_ok()
    };
    assert_eq!((announce("n2").await, announce("n1").await), (true, false));
    assert_eq!(write(&sessions, node(&json!({"status": node_status("192.0.2.2", "n2")}))).await, 200);
    assert!(announce("n1").await);
    assert_eq!(write(&sessions, node(&json!({"status": node_status("192.0.2.1", "n2")}))).await, 200);
    assert_eq!(objects::meta::annotation(&stored(&sessions, "nodes", "", "n1"), WIREGUARD_KEY), "");
}

#[tokio::test(start_paused = true)]
async fn events_are_about_the_node_or_its_pods_and_expire() {
    let sessions = start(|_| {});
    let event = |name: &str, about: Value| {
        let metadata = json!({"name": name, "finalizers": ["a.example/stay"]});
        let event = json!({"metadata": metadata, "involvedObject": about, "lastTimestamp": "2999-01-01T00:00:00Z"});
        Write::Event(event.to_string().into())
    };
    let about =
        |kind: &str, name: &str, uid: &str| json!({"kind": kind, "namespace": "tenant", "name": name, "uid": uid});
    for (name, about, code) in [
        ("own", about("Pod", "web", "web"), 200),
        ("deleted", about("Pod", "deleted", "deleted"), 200),
        ("node", json!({"kind": "Node", "name": "n1"}), 200),
        ("a", json!({"kind": "Node", "name": "n2"}), 403),
        ("b", about("Pod", "foreign", "any"), 403),
        ("c", about("Pod", "absent", "foreign"), 403),
        ("d", about("Deployment", "web", "any"), 403),
        ("e", about("Pod", "web", &"x".repeat(20_000)), 403),
        ("f", about("Pod", "web", "foreign"), 403),
        ("g", json!({"kind": "Node", "name": "n1", "uid": "n2"}), 403),
    ] {
        assert_eq!(write(&sessions, event(name, about)).await, code, "{name}");
    }
    let own = stored(&sessions, "events", "tenant", "own");
    assert_eq!((&own["lastTimestamp"], own["metadata"].get("finalizers")), (&json!("1970-01-01T00:00:00Z"), None));
}

#[tokio::test(start_paused = true)]
async fn a_mirror_pod_joins_nothing_of_a_tenant() {
    let sessions = start(|state| {
        let metadata = json!({"name": "other", "uid": "other", "annotations": {ALLOW_STATIC_POD_LABELS: "true"}});
        store(state, "namespaces", &json!({"metadata": metadata}));
        let metadata = json!({"name": "kube-system", "uid": "ks", "annotations": {ALLOW_STATIC_POD_LABELS: "false"}});
        store(state, "namespaces", &json!({"metadata": metadata}));
    });
    let mirror = |namespace: &str, uid: &str, mut spec: Value| {
        spec["containers"] = json!([{"name": "c", "image": "i"}]);
        let metadata = json!({"labels": {"app": "web"}, "annotations": {"kubernetes.io/config.mirror": uid}});
        let pod_json = json!({"metadata": metadata, "spec": spec}).to_string().into();
        Write::Mirror(pb::Mirror { namespace: namespace.into(), name: "m-n1".into(), pod_json })
    };
    assert_eq!(write(&sessions, mirror("tenant", "foreign", json!({}))).await, 403);
    assert_eq!(write(&sessions, mirror("tenant", "u", json!({"imagePullSecrets": [{"name": "s"}]}))).await, 403);
    for (namespace, has_labels) in [("tenant", false), ("other", true), ("default", true), ("kube-system", false)] {
        assert_eq!(write(&sessions, mirror(namespace, "u", json!({}))).await, 200);
        let metadata = &stored(&sessions, "pods", namespace, "m-n1")["metadata"];
        assert_eq!(metadata.get("labels").is_some(), has_labels, "{namespace}");
        assert_eq!(metadata["ownerReferences"][0]["controller"], true, "so that no controller adopts it");
    }
}

#[tokio::test(start_paused = true)]
async fn a_namespace_that_exceeds_its_write_rate_delays_only_itself() {
    let sessions = start(|state| store(state, "pods", &pod("other", "bystander", "Pending")));
    let running = json!({"phase": "Running"});
    let mut accepted = 0;
    while write(&sessions, pod_status("tenant", "absent", &running)).await != 429 {
        accepted += 1;
        assert!(accepted < 3000);
    }
    assert_eq!(write(&sessions, pod_status("tenant", "web", &running)).await, 429);
    assert_eq!(write(&sessions, pod_status("other", "bystander", &running)).await, 200);
    assert_eq!(write(&sessions, node(&json!({}))).await, 200);
    tokio::time::advance(Duration::from_secs(1)).await;
    assert_eq!(write(&sessions, pod_status("tenant", "web", &running)).await, 200);
}

#[tokio::test(start_paused = true)]
async fn only_plausible_usage_and_traffic_reach_autoscalers() {
    let service = json!({"metadata": {"name": "web", "namespace": "tenant", "uid": "service"}});
    let sessions = start(|state| store(state, "services", &service));
    let usage = |name: &str, uid: &str, cpu_nanos| pb::PodUsage {
        namespace: "tenant".into(),
        name: name.into(),
        uid: uid.into(),
        containers: vec![pb::ContainerUsage { name: "c".into(), used: Some(pb::Used { cpu_nanos, memory_bytes: 1 }) }],
    };
    let own = usage("web", "web", 1);
    let pods = vec![own.clone(), usage("foreign", "foreign", 1), usage("web", "foreign", 1), usage("host", "host", !0)];
    sessions.record_usage("n1", "n1", pb::NodeUsage { pods, ..Default::default() });
    let kept = sessions.usages(&pb::UsagesRequest { pods: true, ..Default::default() });
    assert_eq!(kept[0].usage.as_ref().expect("usage").pods, [own]);

    let flow = |service: &str, requests| pb::Flow {
        namespace: "tenant".into(),
        service: service.into(),
        requests,
        ..Default::default()
    };
    let flows = vec![flow("web", 300), flow("web", !0), flow("absent", 300)];
    sessions.record_traffic("n1", "n1", pb::Traffic { window_ms: 3000, flows, lacks_bytes: false });
    let kept = sessions.usages(&pb::UsagesRequest { traffic: true, ..Default::default() });
    assert_eq!(kept[0].traffic.as_ref().expect("traffic").flows, [flow("web", 300)]);
}

#[tokio::test(start_paused = true)]
async fn webhooks_mutate_and_deny_a_pod_status() {
    let mut state = cluster();
    store(&mut state, "pods", &pod("tenant", "web", "Pending"));
    store(&mut state, "pods", &pod("tenant", "hanging", "Pending"));
    store(&mut state, "pods", &pod("other", "api", "Pending"));
    state.apply(RaftEntryId { term: 1, index: state.revision() + 1 }, &crate::test_webhooks::configurations());
    let sessions = sessions_with_services(state, crate::test_webhooks::PodWebhooks { waits: true }.services()).0;
    assert_eq!(write(&sessions, pod_status("tenant", "web", &json!({"phase": "Running"}))).await, 200);
    assert_eq!(write(&sessions, pod_status("tenant", "web", &json!({"reason": "forbidden"}))).await, 503);
    let hanging = (0..32).map(|_| write(&sessions, pod_status("tenant", "hanging", &json!({"phase": "Running"}))));
    let mut hanging = std::pin::pin!(futures::future::join_all(hanging));
    assert!(tokio::time::timeout(Duration::from_secs(1), &mut hanging).await.is_err());
    assert_eq!(sessions.0.write_permits.available_permits(), crate::sessions::writes::MAX_CONCURRENT_WRITES);
    assert_eq!(write(&sessions, pod_status("other", "api", &json!({"phase": "Running"}))).await, 200);
    let longest_timeout = Duration::from_secs(30);
    let early = tokio::time::timeout(longest_timeout, &mut hanging).await;
    assert!(early.is_err(), "the writes ended before a failure policy could apply");
    let timed_out = hanging.await.into_iter().filter(|code| *code == 503).count();
    assert_eq!(timed_out, crate::sessions::writes::MAX_WEBHOOK_WAITS_PER_NAMESPACE, "the others got 429 at once");
    let status = &stored(&sessions, "pods", "tenant", "web")["status"];
    assert_eq!((status["phase"].as_str(), status["message"].as_str()), (Some("Running"), Some("system:node:n1")));
}

#[tokio::test(start_paused = true)]
async fn the_events_of_one_namespace_do_not_use_up_the_rate_of_their_node() {
    let sessions = start(|_| {});
    let charge = |about: Value| {
        let event = Write::Event(json!({"involvedObject": about}).to_string().into());
        sessions.try_charge("n1", crate::sessions::WriteClass::for_write(&event), 64 << 10)
    };
    assert!(!(0..100).all(|_| charge(json!({"namespace": "tenant"}))));
    assert!(charge(json!({"namespace": "other"})) && charge(json!({"kind": "Node"})));
}

#[tokio::test(start_paused = true)]
async fn a_master_that_lags_does_not_drop_a_status() {
    let (replica, controls) = replica::memory::start_controlled(cluster());
    let sessions = sessions_on(replica.clone(), Default::default()).0;
    let report = |message: &str| write(&sessions, pod_status("tenant", "web", &json!({"message": message})));

    let without_pod = replica.local_state();
    replica.propose(put("pods", &pod("tenant", "web", "Pending"))).await.expect("applied");
    controls.lag(without_pod);
    assert_eq!(report("first").await, 200);

    let with_first = replica.local_state();
    let reads = controls.reads();
    assert_eq!(report("second").await, 200);
    assert_eq!(controls.reads(), reads, "a write that commits needs no read");

    controls.lag(with_first);
    assert_eq!(report("first").await, 200);
    replica.read().await.expect("a leader");
    assert_eq!(stored(&sessions, "pods", "tenant", "web")["status"]["message"], "first");

    controls.depose();
    assert_eq!(report("first").await, 503);
}

#[tokio::test(start_paused = true)]
async fn a_rejected_secondary_address_leaves_a_node_its_primary_one() {
    let sessions = start(|_| {});
    for (secondary, code, count) in [("ff02::1", 409, 1), ("2001:db8::1", 200, 2)] {
        let addresses = ["192.0.2.1", secondary];
        let status = json!({"addresses": addresses.map(|address| json!({"type": "InternalIP", "address": address}))});
        assert_eq!(write(&sessions, node(&json!({"status": status}))).await, code);

        let node = stored(&sessions, "nodes", "", "n1");
        assert_eq!(Vec::from_iter(control::network::internal_ips(&node)), addresses[..count]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_host_network_pod_gains_only_the_secondary_address_of_its_node() {
    let sessions = start(|_| {});
    let addresses = ["192.0.2.1", "2001:db8::1"].map(|address| json!({"type": "InternalIP", "address": address}));
    assert_eq!(write(&sessions, node(&json!({"status": {"addresses": addresses}}))).await, 200);

    for (secondary, count) in [("2001:db8::2", 1), ("2001:db8::1", 2)] {
        let ips = ["192.0.2.1", secondary].map(|ip| json!({"ip": ip}));
        let status = json!({"phase": "Running", "podIP": "192.0.2.1", "podIPs": ips});
        assert_eq!(write(&sessions, pod_status("tenant", "host", &status)).await, 200);
        assert_eq!(stored(&sessions, "pods", "tenant", "host")["status"]["podIPs"], json!(ips[..count]));
    }
}
