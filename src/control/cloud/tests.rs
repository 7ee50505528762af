use k8s_openapi::api::core::v1::Service;
use serde_json::json;
use state::resource::{
    CLAIMS, CONFIG_MAPS, DEPLOYMENTS, DISRUPTION_BUDGETS, EVENTS, NODES, PODS, SERVICES, STORAGE_CLASSES, VOLUMES,
};

use super::annotations::{AnnotationKind, LoadBalancerCapabilities};
use super::spec::CloudClusterSpec;
use super::*;
use crate::cloud_resources::journal::CloudResourcePhase;
use crate::cloud_resources::model::{
    CloudAssignedAttributes, CloudDisk, CloudErrorKind, CloudLoadBalancer, CloudMachineSpec, DesiredCloudResource,
};
use crate::harness::{ControllerTestHarness, deployment, named, node, pod, stateless, with};
use crate::object::json;
use crate::scheduler::Scheduler;

/// The load balancer rules of the fake cloud.
const RULES: LoadBalancerCapabilities = LoadBalancerCapabilities {
    annotations: &[
        ("example.com/load-balancer-internal", AnnotationKind::Internal(["true", "false"])),
        ("example.com/load-balancer-healthcheck-path", AnnotationKind::HealthPath),
        ("example.com/load-balancer-ssl-cert", AnnotationKind::Certificate),
        ("example.com/load-balancer-ssl-ports", AnnotationKind::TlsPorts),
    ],
    ..LoadBalancerCapabilities::COMMON
};

/// A simulated cluster in a fake cloud that immediately carries out every journal entry.
struct FakeCloudCluster {
    world: ControllerTestHarness,
    observed: ObservedCloudState,
    instances: Vec<CloudInstance>,
    has_spot: bool,
    launched: u64,
}

impl FakeCloudCluster {
    fn new(groups: Value) -> Self {
        let cloud = CloudSettings { provider: "fake".into(), cluster: "c".into(), ..CloudSettings::default() };
        let shape = |cores| {
            Ok(MachineTypeInfo {
                cores,
                memory_mib: 8192,
                arm: false,
                disks: 2,
                zones: ["a", "b", "c"].map(String::from).into(),
            })
        };
        let observed = ObservedCloudState {
            cloud: cloud.clone(),
            load_balancer_rules: RULES,
            machine_types: [("4".into(), shape(4)), ("16".into(), shape(16))].into(),
            ..ObservedCloudState::default()
        };
        let mut cluster =
            Self { world: ControllerTestHarness::new(), observed, instances: Vec::new(), has_spot: true, launched: 0 };
        cluster.world.settings.cloud = Some(cloud);
        let install = json!({"url": "https://example.com/hactl", "sha256": "0".repeat(64)});
        let spec = json!({"zones": ["a", "b", "c"], "apiFrom": ["0.0.0.0/0"], "install": install, "masters": {"count": 3, "type": "4"}, "groups": groups});
        cluster.world.create(
            CONFIG_MAPS,
            serde_json::from_value::<CloudClusterSpec>(spec).unwrap().config_map().unwrap().to_json(),
        );
        cluster.launch("c-master-first", "", &CloudMachineSpec { zone: "a".into(), ..CloudMachineSpec::default() });
        cluster.run_rounds(10);
        cluster
    }

    fn with_nodes(nodes: u32) -> Self {
        Self::new(json!({"g": {"types": ["4"], "min": nodes, "max": nodes}}))
    }

    fn update_spec(&mut self, path: &str, value: Value) {
        let spec = with(json!(CloudClusterSpec::from_state(&self.world.state)), path, value);
        self.world.change(&spec::key(), "data", json!({"cloud.yaml": spec.to_string()}));
    }

    fn launch(&mut self, name: &str, pool: &str, machine: &CloudMachineSpec) {
        self.launched += 1;
        let zone = machine.zone.clone();
        let machine_type = machine.machine_type.clone();
        self.instances.push(CloudInstance {
            id: name.into(),
            name: name.into(),
            pool: pool.into(),
            zone,
            machine_type,
            address: name.into(),
            ..CloudInstance::default()
        });
        if machine.image == "broken" {
        } else if pool.is_empty() {
            self.observed.members.push(masters::ObservedMasterHealth {
                id: self.launched,
                name: name.into(),
                address: format!("{name}:6443"),
                voter: true,
                ..Default::default()
            });
        } else {
            let node = with(node(name), "status.allocatable.cpu", machine.machine_type.as_str().into());
            self.world
                .create(NODES, with(node, "spec.taints", json!([{"key": UNINITIALIZED, "effect": "NoSchedule"}])));
        }
    }

    fn silence(&mut self, name: &str, seconds: u64) {
        self.world.dead_nodes.insert(name.into());
        self.observed.unresponsive_nodes.insert(name.into(), Duration::from_secs(seconds));
        self.observed
            .members
            .iter_mut()
            .filter(|one| one.name == name)
            .for_each(|one| one.unresponsive_for = Some(Duration::from_secs(seconds)));
    }

    fn kill(&mut self, name: &str) {
        self.instances.retain(|one| one.name != name);
        self.silence(name, 3);
    }

    fn carry_out(&mut self, name: &str, effect: &journal::JournalEntry) -> Result<CloudAssignedAttributes, CloudError> {
        match &effect.resource {
            _ if !effect.is_wanted() => self.kill(name),
            DesiredCloudResource::Machine(machine) => self.launch(name, "", machine),
            DesiredCloudResource::Pool(pool) => {
                pool.to_terminate.iter().for_each(|id| self.kill(id));
                while self.instances.iter().filter(|one| one.pool == name).count() < pool.size as usize {
                    if pool.machine.spot && !self.has_spot {
                        return Err(CloudErrorKind::QuotaExceeded.with_message("no spot capacity"));
                    }
                    self.launch(&format!("n{}", self.launched), name, &pool.machine);
                }
            }
            _ => {}
        }
        let address = std::net::Ipv4Addr::from(json::fnv32(name.as_bytes())).to_string();
        Ok(CloudAssignedAttributes { id: name.into(), address, devices: vec!["/dev/x".into()] })
    }

    /// Runs the given number of reconcile rounds, each 20 s apart.
    fn run_rounds(&mut self, rounds: usize) {
        for _ in 0..rounds {
            self.world.advance(Duration::from_secs(20));
            let mut cx = self.world.cx();
            let state = &self.world.state;
            self.observed.unresponsive_nodes.retain(|name, _| state.get(&Key::node(name)).is_some());
            self.observed.record_instance_list(
                state,
                cx.now_ms(),
                Vec::from_iter(self.observed.suspect_instance_ids(state)),
                self.instances.clone(),
            );
            for reconciler in RECONCILERS {
                for intent in reconciler(&self.world.state, &self.observed, &mut cx) {
                    self.world.write(intent);
                }
            }
            for intent in Scheduler::default().finish_moves(&self.world.state, &mut cx) {
                self.world.write(intent);
            }
            let dismissed = masters::member_to_remove(&self.world.state, &self.observed).map(|member| member.id);
            self.observed.members.retain(|member| Some(member.id) != dismissed);
            for (name, effect) in journal::all(&self.world.state, "")
                .into_iter()
                .filter(|(_, effect)| effect.phase != CloudResourcePhase::Done)
            {
                let outcome = self.carry_out(&name, &effect);
                journal::record(&self.world.state, &name, &effect, &outcome, &cx)
                    .map(|intent| self.world.write(intent));
            }
        }
    }

    /// Returns the sorted values of a label on all nodes.
    fn nodes(&self, label: &str) -> Vec<String> {
        let mut all = Vec::from_iter(
            self.world.state.list(NODES, None).map(|(_, node)| node.header.labels.get(label).unwrap_or("").to_owned()),
        );
        all.sort();
        all
    }

    fn names(&self) -> Vec<String> {
        self.nodes("kubernetes.io/hostname")
    }

    fn deploy(&mut self, name: &str, replicas: i64, cpu: &str) -> Key {
        let containers = json!([{"name": "c", "image": "image:1", "resources": {"requests": {"cpu": cpu}}}]);
        self.world.create(DEPLOYMENTS, with(deployment(name, replicas), "spec.template.spec.containers", containers))
    }

    fn expose(&mut self, name: &str, port: u16, annotations: Value) -> Key {
        let service = named(name, json!({"type": "LoadBalancer", "ports": [{"port": port}]}));
        let key = self.world.create(SERVICES, with(service, "metadata.annotations", annotations));
        self.run_rounds(3);
        key
    }

    /// Returns the ports of each load balancer except the API's.
    fn ports(&self) -> Vec<Vec<u16>> {
        let ports = |(name, effect): (String, journal::JournalEntry)| match effect.resource {
            DesiredCloudResource::Balancer(CloudLoadBalancer { listeners, .. }) if name != "c-api" => {
                Some(listeners.iter().map(|one| one.port).collect())
            }
            _ => None,
        };
        journal::all(&self.world.state, "").into_iter().filter_map(ports).collect()
    }

    /// Creates a PersistentVolumeClaim and a pod that uses it, both with this name.
    fn create_claim_and_pod(&mut self, name: &str) -> [Key; 2] {
        if self.world.state.list(STORAGE_CLASSES, None).all(|(key, _)| key.name != "disk") {
            let class = json!({"metadata": {"name": "disk"}, "provisioner": objects::kinds::CLOUD_DRIVER, "volumeBindingMode": "WaitForFirstConsumer"});
            self.world.create(STORAGE_CLASSES, class);
        }
        let claim = json!({"storageClassName": "disk", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1500Mi"}}});
        let user = pod(name, json!({"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}]}));
        let created = [self.world.create(CLAIMS, named(name, claim)), self.world.create(PODS, user)];
        self.run_rounds(5);
        created
    }

    fn disk(&self) -> Option<CloudDisk> {
        journal::all(&self.world.state, "")
            .into_values()
            .find_map(|effect| if let DesiredCloudResource::Disk(disk) = effect.resource { Some(disk) } else { None })
    }

    fn has_event(&self, words: &str) -> bool {
        self.world.state.list(EVENTS, None).any(|(_, event)| {
            json::text(&crate::object::record::parse(event).expect("readable"), "message").contains(words)
        })
    }
}

#[test]
fn groups_grow_by_priority_for_what_would_fit_and_shrink_again() {
    let mut cluster = FakeCloudCluster::new(
        json!({"first": {"types": ["4"], "max": 2, "priority": 1, "idleSeconds": 100}, "big": {"types": ["4", "16"], "max": 9, "idleSeconds": 100}}),
    );
    let web = cluster.deploy("web", 4, "2");
    cluster.deploy("huge", 3, "64");
    cluster.run_rounds(4);
    assert_eq!(
        (cluster.nodes("hactl.io/group"), cluster.nodes(crate::node::placement::ZONE)),
        (vec!["first".into(); 2], vec!["a".into(), "b".into()])
    );
    assert!(cluster.has_event("fits on no machine"));
    cluster.deploy("wide", 1, "10");
    cluster.run_rounds(10);
    assert_eq!(cluster.nodes("node.kubernetes.io/instance-type"), ["16", "4", "4"]);
    cluster.world.change(&web, "spec.replicas", 0.into());
    cluster.run_rounds(4);
    assert_eq!(cluster.names().len(), 3, "not idle for long enough");
    cluster.run_rounds(10);
    assert_eq!((cluster.names().len(), journal::all(&cluster.world.state, "pool").len()), (1, 1));
}

#[test]
fn spot_machines_are_mixed_in_while_there_are_some() {
    let mut cluster = FakeCloudCluster::new(json!({"g": {"types": ["4"], "min": 4, "max": 6, "spotPercent": 50}}));
    assert_eq!(cluster.nodes("hactl.io/capacity-type"), ["on-demand", "on-demand", "spot", "spot"]);
    cluster.has_spot = false;
    cluster.update_spec("groups.g.min", 6.into());
    cluster.run_rounds(8);
    assert_eq!(cluster.nodes("hactl.io/capacity-type")[3..], ["on-demand", "spot", "spot"]);
    assert!(cluster.has_event("no spot capacity"));
}

#[test]
fn a_new_image_replaces_nodes_within_budgets_unless_it_is_broken() {
    let mut cluster = FakeCloudCluster::with_nodes(2);
    let old = cluster.names();
    let web = cluster.deploy("web", 2, "3");
    cluster.world.change(&web, "spec.strategy", json!({"type": "Recreate"}));
    cluster.update_spec("groups.g.image", "broken".into());
    cluster.run_rounds(4);
    assert_eq!(
        Vec::from_iter(
            boot::admitted_machines(&cluster.world.state, &cluster.observed)
                .values()
                .map(|one| (one.master, one.names.len()))
        ),
        [(false, 1)]
    );
    cluster.run_rounds(32);
    assert!(
        cluster.names() == old
            && cluster.has_event("never joined")
            && boot::admitted_machines(&cluster.world.state, &cluster.observed).is_empty()
    );
    let budget = named("web", json!({"minAvailable": 2, "selector": {"matchLabels": {"app": "web"}}}));
    let budget = cluster.world.create(DISRUPTION_BUDGETS, budget);
    cluster.update_spec("groups.g.image", "new".into());
    cluster.run_rounds(10);
    assert!(cluster.names().len() == 3 && cluster.has_event("allows no disruption"));
    cluster.world.change(&budget, "spec.minAvailable", 1.into());
    for _ in 0..16 {
        cluster.run_rounds(1);
        assert!((2..=3).contains(&(cluster.instances.len() - 3)));
    }
    assert!(cluster.names().len() == 2 && cluster.names().iter().all(|name| !old.contains(name)));
}

#[test]
fn an_invalid_spec_or_a_lower_maximum_never_removes_unmanaged_pods() {
    let mut cluster = FakeCloudCluster::with_nodes(2);
    cluster.world.create(PODS, pod("bare", json!({})));
    cluster.update_spec("groups.g", json!({"types": ["4"], "max": 0}));
    cluster.run_rounds(8);
    assert!(cluster.names().len() == 1 && cluster.has_event("pod default/bare stays, because no controller"));
    cluster.world.remove(&PODS.key("default", "bare"));
    cluster.update_spec("groups.g.maks", 1.into());
    cluster.run_rounds(8);
    assert!(cluster.names().len() == 1 && cluster.has_event("groups.g: unknown field `maks`"));
}

#[test]
fn a_node_is_deleted_only_when_it_is_unresponsive_and_its_instance_is_gone() {
    let mut cluster = FakeCloudCluster::with_nodes(2);
    let [silent, unlisted] = <[String; 2]>::try_from(cluster.names()).unwrap();
    let once = with(
        pod("once", json!({"nodeName": silent})),
        "metadata.annotations",
        json!({objects::kinds::annotations::AT_MOST_ONCE: "true"}),
    );
    let once = cluster.world.create(PODS, once);
    cluster.silence(&silent, 3);
    cluster.instances.retain(|one| one.name != unlisted);
    cluster.run_rounds(3);
    assert!(cluster.names().contains(&silent) && cluster.names().contains(&unlisted));
    cluster.kill(&silent);
    cluster.run_rounds(1);
    assert!(!cluster.names().contains(&silent) && cluster.world.state.get(&once).is_none());
}

#[test]
fn masters_are_replaced_one_at_a_time_and_keep_their_zones() {
    let mut cluster = FakeCloudCluster::with_nodes(0);
    let zones = |cluster: &FakeCloudCluster| {
        (cluster.instances.len(), BTreeSet::from_iter(cluster.instances.iter().map(|one| &one.zone)).len())
    };
    cluster.kill("c-master-first");
    cluster.run_rounds(6);
    assert_eq!((zones(&cluster), cluster.observed.members.len()), ((3, 3), 3));
    let old = cluster.observed.members.clone();
    cluster.update_spec("masters.image", "broken".into());
    cluster.run_rounds(5);
    assert_eq!(cluster.observed.members, old);
    cluster.run_rounds(30);
    assert!(cluster.has_event("did not join"));
    cluster.update_spec("masters.image", "new".into());
    for _ in 0..50 {
        cluster.run_rounds(1);
        assert!((3..=4).contains(&cluster.observed.members.len()));
    }
    assert!(zones(&cluster) == (3, 3) && cluster.observed.members.iter().all(|member| !old.contains(member)));
}

#[test]
fn services_share_a_balancer_and_a_typo_changes_nothing() {
    let mut cluster = FakeCloudCluster::with_nodes(1);
    let shared = json!({"hactl.io/load-balancer-name": "both"});
    let [web, mail, late] =
        [("web", 80), ("mail", 25), ("late", 80)].map(|(name, port)| cluster.expose(name, port, shared.clone()));
    assert!(cluster.has_event("has tcp-80 for default/web already"));
    let typo = json!({"example.com/load-balancer-intrenal": "true"});
    cluster.world.change(&web, "metadata.annotations", typo.clone());
    cluster.expose("secret", 443, typo);
    assert!(cluster.has_event("did you mean example.com/load-balancer-internal?"));
    assert_eq!(cluster.ports(), [[25, 80]]);
    [&web, &late].into_iter().for_each(|key| cluster.world.delete(key));
    assert!(cluster.world.state.get(&web).is_some());
    cluster.run_rounds(4);
    assert!(cluster.ports() == [[25]] && cluster.world.state.get(&web).is_none());
    cluster.world.delete(&mail);
    cluster.run_rounds(4);
    assert!(cluster.ports().is_empty() && cluster.world.state.get(&mail).is_none());
}

#[test]
fn a_disk_is_not_detached_from_a_machine_that_may_be_running() {
    let mut cluster = FakeCloudCluster::with_nodes(1);
    let [claim, user] = cluster.create_claim_and_pod("data");
    let home = cluster.names().remove(0);
    assert_eq!(cluster.disk().map(|disk| (disk.gib, disk.instance)), Some((2, home.clone())));
    cluster.world.change(&claim, "spec.resources.requests.storage", "5Gi".into());
    cluster.run_rounds(3);
    assert_eq!(json::text(&cluster.world.object(&claim), "status.capacity.storage"), "5Gi");
    cluster.silence(&home, 60);
    cluster.world.remove(&user);
    cluster.run_rounds(3);
    assert!(cluster.disk().unwrap().instance == home && cluster.has_event("may be writing"));
    cluster.instances.iter_mut().filter(|one| one.name == home).for_each(|one| one.stopped = true);
    cluster.run_rounds(1);
    assert!(cluster.disk().is_some_and(|disk| disk.force && disk.instance.is_empty()));
    cluster.world.delete(&claim);
    cluster.run_rounds(6);
    assert!(cluster.disk().is_none() && cluster.world.state.list(VOLUMES, None).next().is_none());
}

#[test]
fn a_disk_waits_for_a_terminating_pod_until_its_node_is_out_of_service() {
    let mut cluster = FakeCloudCluster::with_nodes(2);
    let [_, user] = cluster.create_claim_and_pod("data");
    let home = cluster.disk().unwrap().instance;
    cluster.silence(&home, 60);
    cluster.world.silence(&home, true);
    cluster.world.delete(&user);
    let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
    let next = cluster.world.create(PODS, pod("next", json!({"volumes": volumes})));
    cluster.run_rounds(3);
    assert_eq!(
        (cluster.disk().unwrap().instance, &cluster.world.object(&next)["spec"]["nodeName"]),
        (home.clone(), &Value::Null)
    );
    let taint =
        json!({"key": crate::failover::health::taints::OUT_OF_SERVICE, "value": "nodeshutdown", "effect": "NoExecute"});
    cluster.world.edit(&Key::node(&home), |node| json::list(node, "spec.taints").push(taint));
    cluster.run_rounds(1);
    assert!(cluster.disk().is_some_and(|disk| disk.force && disk.instance != home));
}

#[test]
fn an_unresponsive_machine_is_not_terminated_while_its_pods_serve() {
    for pods_unreachable in [false, true] {
        let mut cluster = FakeCloudCluster::with_nodes(3);
        let name = cluster.names().remove(0);
        let spec =
            json!({"nodeName": name, "tolerations": [{"operator": "Exists"}], "terminationGracePeriodSeconds": 100});
        let annotations = json!({objects::local_data::SAFE_TO_EVICT: "true"});
        let guest = cluster.world.create(PODS, with(pod("guest", spec), "metadata.annotations", annotations));
        cluster.run_rounds(1);
        cluster.silence(&name, 600);
        cluster.world.silence(&name, pods_unreachable);
        let runs = |cluster: &FakeCloudCluster| cluster.instances.iter().any(|one| one.name == name);
        cluster.run_rounds(3);
        assert_eq!(runs(&cluster), !pods_unreachable, "{name}");
        if !pods_unreachable {
            cluster.world.delete(&guest);
            cluster.run_rounds(3);
            assert!(runs(&cluster), "{name} during the grace period");
            cluster.run_rounds(5);
            assert!(!runs(&cluster), "{name} after the eviction");
        }
    }
}

#[test]
fn the_disk_of_a_fenced_pod_is_detached_by_force() {
    let mut cluster = FakeCloudCluster::with_nodes(2);
    let [_, user] = cluster.create_claim_and_pod("data");
    let home = cluster.disk().unwrap().instance;
    cluster.silence(&home, 60);
    cluster.world.silence(&home, true);
    cluster.world.mark_fenced(&user);
    cluster.run_rounds(1);
    assert!(cluster.disk().is_some_and(|disk| disk.force && disk.instance.is_empty()));
}

#[test]
fn a_disk_is_assigned_only_to_the_node_of_its_machine() {
    let mut cluster = FakeCloudCluster::with_nodes(2);
    let [claim, user] = cluster.create_claim_and_pod("data");
    let state = &cluster.world.state;
    let volume = crate::storage::volume_of(state.get(&claim).unwrap()).unwrap();
    for (node, _) in state.list(NODES, None) {
        let is_home = node.name == state.get(&user).unwrap().header.node;
        assert_eq!(journal::is_disk_assigned(state, &volume.name, &node.name), is_home);
    }
}

#[test]
fn a_disk_stays_until_its_node_has_unmounted_it() {
    let mut cluster = FakeCloudCluster::with_nodes(1);
    let [_, user] = cluster.create_claim_and_pod("data");
    let home = Key::node(&cluster.names()[0]);
    let volume = cluster.world.state.list(VOLUMES, None).next().unwrap().1.header.uid.clone();
    cluster.world.remove(&user);
    for (in_use, instance) in [(json!([objects::kinds::disk_in_use(&volume)]), home.name.as_str()), (json!([]), "")] {
        cluster.world.put(&with(cluster.world.object(&home), "status.volumesInUse", in_use), &home);
        cluster.run_rounds(3);
        assert_eq!(cluster.disk().unwrap().instance, instance);
    }
}

#[test]
fn a_group_grows_for_a_disk_that_no_machine_can_attach() {
    let mut cluster = FakeCloudCluster::new(json!({"g": {"types": ["4"], "min": 1, "max": 2}}));
    assert_eq!(["a", "b", "c"].map(|name| (cluster.create_claim_and_pod(name), cluster.names().len()).1), [1, 1, 2]);
    assert!(cluster.has_event("exceed max volume count"));
}

#[test]
fn a_dead_node_is_not_replaced_from_a_pool_with_stale_user_data() {
    let mut cluster = FakeCloudCluster::with_nodes(1);
    let old = cluster.names();
    let pool = cluster.nodes(nodes::POOL);
    cluster.update_spec("install.url", "https://example.com/renewed".into());
    cluster.run_rounds(4);
    assert_eq!(cluster.names(), old);
    cluster.kill(&old[0]);
    cluster.run_rounds(4);
    assert!(cluster.names().len() == 1 && cluster.nodes(nodes::POOL) != pool);
}

#[test]
fn a_service_cannot_take_the_address_of_another_load_balancer() {
    let mut cluster = FakeCloudCluster::with_nodes(1);
    let [web, thief] = ["web", "thief"].map(|name| cluster.expose(name, 80, json!({})));
    let address = cluster.world.object(&web)["status"]["loadBalancer"]["ingress"][0]["ip"].clone();
    [&web, &thief].into_iter().for_each(|key| cluster.world.change(key, "spec.loadBalancerIP", address.clone()));
    cluster.run_rounds(3);
    let ready = [web, thief].map(|key| cluster.world.condition(&key, "LoadBalancerReady"));
    assert_eq!(ready, ["True: EnsuredLoadBalancer", "False: Invalid"]);
}

#[test]
fn turning_on_instance_identity_retires_old_tokens_and_keeps_the_nodes() {
    let mut cluster = FakeCloudCluster::with_nodes(1);
    let nodes = cluster.names();
    let pool = cluster.nodes(nodes::POOL).remove(0);
    let masters = cluster.observed.members.clone();
    let requirements = |cluster: &mut FakeCloudCluster, pool: &str| {
        let mut observed = cluster.observed.clone();
        let instance = CloudInstance { name: "new".into(), pool: pool.into(), ..CloudInstance::default() };
        observed.instances.insert("new".into(), (instance, observed.listed_ms));
        Vec::from_iter(
            boot::admitted_machines(&cluster.world.state, &observed).values().map(|one| one.instance_identity),
        )
    };
    assert_eq!(requirements(&mut cluster, &pool), [false]);
    cluster.update_spec("instanceIdentity", true.into());
    assert!(requirements(&mut cluster, &pool).is_empty());
    cluster.run_rounds(60);
    assert_eq!(cluster.names(), nodes);
    assert!(
        cluster.observed.members.iter().all(|member| !masters.contains(member)),
        "masters get the new service account"
    );
    cluster.kill(&nodes[0]);
    cluster.run_rounds(4);
    let new_pool = cluster.nodes(nodes::POOL).remove(0);
    assert_eq!(requirements(&mut cluster, &new_pool), [true]);
}

#[test]
fn a_namespace_gets_no_more_load_balancers_than_its_limit_and_keeps_those_it_has() {
    let mut cluster = FakeCloudCluster::with_nodes(1);
    cluster.update_spec("namespaceLimits", json!({"loadBalancers": 2}));
    let services = ["a", "b", "c"].map(|name| cluster.expose(name, 80, json!({})));
    assert!(cluster.ports().len() == 2 && cluster.has_event("namespaceLimits.loadBalancers"));
    cluster.update_spec("namespaceLimits", json!({"loadBalancers": 1}));
    cluster.run_rounds(3);
    let ready = services.map(|key| cluster.world.condition(&key, "LoadBalancerReady"));
    assert_eq!(ready, ["True: EnsuredLoadBalancer", "True: EnsuredLoadBalancer", "False: Invalid"]);
}

#[test]
fn a_namespace_gets_no_more_disks_than_its_limits() {
    let mut cluster = FakeCloudCluster::with_nodes(1);
    cluster.update_spec("namespaceLimits", json!({"disks": 1, "diskGiB": 5}));
    let [[claim, _], _] = ["a", "b"].map(|name| cluster.create_claim_and_pod(name));
    assert!(journal::all(&cluster.world.state, "disk").len() == 1 && cluster.has_event("namespaceLimits.disks"));
    for (size, expected_gib) in [("5Gi", 5), ("6Gi", 5)] {
        cluster.world.change(&claim, "spec.resources.requests.storage", size.into());
        cluster.run_rounds(3);
        assert_eq!(cluster.disk().unwrap().gib, expected_gib);
    }
    assert!(cluster.has_event("namespaceLimits.diskGiB"));
}

#[test]
fn a_service_cannot_send_unbounded_or_unprintable_text_to_the_provider() {
    let annotated = |suffix: &str, value: String| {
        let name = format!("example.com/load-balancer-{suffix}");
        json!({"metadata": {"annotations": {name: value}}})
    };
    let many = serde_json::Map::from_iter((0..257).map(|number| (format!("a{number}"), json!(""))));
    let ranges = Vec::from_iter((0..1001).map(|number| format!("10.{}.{}.1/32", number / 250, number % 250)));
    for (service, words) in [
        (annotated("healthcheck-path", "/ HTTP/1.1\r\nHost: x".into()), "printable"),
        (annotated("ssl-cert", "a".repeat(1025)), "printable"),
        (annotated("ssl-ports", "*,".repeat(251)), "at most 250"),
        (json!({"metadata": {"annotations": many}}), "at most 256"),
        (json!({"spec": {"ports": vec![json!({}); 251]}}), "at most 250"),
        (json!({"spec": {"loadBalancerSourceRanges": ranges}}), "at most 1000"),
    ] {
        let why = annotations::parse_service(&RULES, &Service::from_json(&service).unwrap()).err().unwrap().to_string();
        assert!(why.contains(words) && why.len() < 300, "{why}");
    }
}

#[test]
fn an_idle_node_with_pods_is_not_drained_during_a_failover() {
    let mut cluster = FakeCloudCluster::new(json!({"g": {"types": ["4"], "min": 2, "max": 2, "idleSeconds": 100}}));
    cluster.deploy("web", 2, "100m");
    cluster.run_rounds(1);
    let machines = cluster.names();
    let remaining = |cluster: &FakeCloudCluster| cluster.names().iter().filter(|name| machines.contains(name)).count();
    cluster.world.create(NODES, node("own"));
    cluster.world.create(PODS, pod("other", json!({"nodeName": "own"})));
    cluster.world.settle();
    cluster.world.silence("own", true);

    cluster.update_spec("groups.g.min", json!(1));
    cluster.run_rounds(40);
    assert!(cluster.has_event("node own has failed"));
    assert_eq!(remaining(&cluster), 2);
    cluster.world.remove(&Key::node("own"));
    cluster.run_rounds(10);
    assert_eq!(remaining(&cluster), 1);
}

/// Returns workloads of one replica, each with whether its machine may be terminated.
fn workloads_with_volumes() -> [(Value, bool); 5] {
    let web = |mut volume: Value, path: &str| {
        volume["name"] = "v".into();
        let container = json!({"name": "c", "image": "image:1", "volumeMounts": [{"name": "v", "mountPath": path}]});
        with(deployment("web", 1), "spec.template.spec", json!({"volumes": [volume], "containers": [container]}))
    };
    [
        (web(json!({"emptyDir": {}}), "/data"), false),
        (web(json!({"emptyDir": {"medium": "Memory"}}), "/data"), false),
        (stateless(web(json!({"hostPath": {"path": "/srv"}}), "/data")), false),
        (stateless(web(json!({"emptyDir": {}}), "/data")), true),
        (web(json!({"emptyDir": {}}), "/tmp"), true),
    ]
}

#[test]
fn a_machine_with_local_data_is_never_removed() {
    type Cause = fn(&mut FakeCloudCluster, &str);
    let is_idle: Cause = |cluster, _| cluster.update_spec("groups.g.min", 0.into());
    let is_outdated: Cause = |cluster, _| cluster.update_spec("groups.g.image", "new".into());
    let is_silent: Cause = |cluster, name| {
        cluster.silence(name, 600);
        cluster.world.silence(name, true);
    };
    let is_stopped: Cause = |cluster, name| {
        cluster.silence(name, 10);
        let instance = cluster.instances.iter_mut().find(|one| one.name == name).expect("an instance");
        instance.stopping = true;
        instance.stopped = true;
    };

    for (index, cause) in [is_idle, is_outdated, is_silent, is_stopped].into_iter().enumerate() {
        for (workload, is_removed) in workloads_with_volumes() {
            let mut cluster =
                FakeCloudCluster::new(json!({"g": {"types": ["4"], "min": 1, "max": 2, "idleSeconds": 100}}));
            cluster.world.create(DEPLOYMENTS, workload.clone());
            cluster.run_rounds(1);
            let (pod, _) = cluster.world.pods().remove(0);
            let home = cluster.names().remove(0);
            cluster.world.create(NODES, node("own"));

            cause(&mut cluster, &home);
            cluster.run_rounds(15);
            assert_eq!(!cluster.instances.iter().any(|one| one.name == home), is_removed, "{index} {workload}");
            let is_kept = cluster.world.state.get(&pod).is_some_and(|pod| pod.header.deletion_ms == 0);
            assert_eq!(is_kept, !is_removed, "{index} {workload}");
        }
    }
}

#[test]
fn a_removal_starts_the_replacement_first_and_a_cancelled_one_leaves_no_cordon() {
    let mut cluster = FakeCloudCluster::with_nodes(1);
    let home = Key::node(&cluster.names()[0]);
    cluster.world.create(DEPLOYMENTS, stateless(deployment("web", 1)));
    cluster.run_rounds(1);
    let before = cluster.world.object(&home);
    cluster.world.create(NODES, node("own"));
    cluster.world.dead_nodes.insert("own".into());

    cluster.update_spec("groups.g", json!({"types": ["4"], "max": 0}));
    cluster.run_rounds(5);
    assert_eq!(cluster.world.pods().iter().filter(|(_, pod)| pod.header.deletion_ms == 0).count(), 2);

    let protect = |node: &mut Value| {
        json::set_entry(
            node,
            "metadata.annotations",
            "cluster-autoscaler.kubernetes.io/scale-down-disabled",
            "true".into(),
        );
    };
    cluster.world.edit(&home, protect);
    cluster.run_rounds(2);
    let mut expected = before;
    protect(&mut expected);
    let after = cluster.world.object(&home);
    assert_eq!(after["metadata"]["annotations"], expected["metadata"]["annotations"]);
    assert_ne!(after["spec"]["unschedulable"], true);
}
