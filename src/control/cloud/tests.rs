use serde_json::json;

use super::journal::Phase;
use super::model::{Balancer, Cause, Disk, Machine, Made, Resource};
use super::spec::Spec;
use super::*;
use crate::harness::{World, deployment, named, node, pod, with};

/// A cluster in a cloud that does at once what the journal says.
struct Sky {
    world: World,
    seen: Seen,
    instances: Vec<Instance>,
    has_spot: bool,
    made: u64,
}

impl Sky {
    fn new(groups: Value) -> Self {
        let cloud = Settings { provider: "aws".into(), cluster: "c".into(), ..Settings::default() };
        let shape = |cores| {
            Ok(Shape { cores, memory_mib: 8192, arm: false, disks: 2, zones: ["a", "b", "c"].map(String::from).into() })
        };
        let seen = Seen {
            cloud: cloud.clone(),
            shapes: [("4".into(), shape(4)), ("16".into(), shape(16))].into(),
            ..Seen::default()
        };
        let mut sky = Self { world: World::new(), seen, instances: Vec::new(), has_spot: true, made: 0 };
        sky.world.settings.cloud = Some(cloud);
        let install = json!({"url": "https://example.com/hactl", "sha256": "0".repeat(64)});
        let spec = json!({"zones": ["a", "b", "c"], "apiFrom": ["0.0.0.0/0"], "install": install, "masters": {"count": 3, "type": "4"}, "groups": groups});
        sky.world.create("", "configmaps", serde_json::from_value::<Spec>(spec).unwrap().config_map());
        sky.launch("c-master-first", "", &Machine { zone: "a".into(), ..Machine::default() });
        sky.pass(10);
        sky
    }

    fn of(nodes: u32) -> Self {
        Self::new(json!({"g": {"types": ["4"], "min": nodes, "max": nodes}}))
    }

    fn respec(&mut self, path: &str, value: Value) {
        let spec = with(json!(Spec::of(&self.world.root)), path, value);
        self.world.change(&spec::key(), "data", json!({"cloud.yaml": spec.to_string()}));
    }

    fn launch(&mut self, name: &str, pool: &str, machine: &Machine) {
        self.made += 1;
        let (zone, machine_type) = (machine.zone.clone(), machine.machine_type.clone());
        self.instances.push(Instance {
            id: name.into(),
            name: name.into(),
            pool: pool.into(),
            zone,
            machine_type,
            address: name.into(),
            ..Instance::default()
        });
        if machine.image == "broken" {
        } else if pool.is_empty() {
            self.seen.members.push(masters::Member {
                id: self.made,
                name: name.into(),
                address: format!("{name}:6443"),
                voter: true,
                ..Default::default()
            });
        } else {
            let node = with(node(name), "status.allocatable.cpu", machine.machine_type.as_str().into());
            self.world.create(
                "",
                "nodes",
                with(node, "spec.taints", json!([{"key": UNINITIALIZED, "effect": "NoSchedule"}])),
            );
        }
    }

    fn silence(&mut self, name: &str, seconds: u64) {
        self.world.dead.insert(name.into());
        self.seen.silent.insert(name.into(), Duration::from_secs(seconds));
        self.seen
            .members
            .iter_mut()
            .filter(|one| one.name == name)
            .for_each(|one| one.silent = Some(Duration::from_secs(seconds)));
    }

    fn kill(&mut self, name: &str) {
        self.instances.retain(|one| one.name != name);
        self.silence(name, 3);
    }

    fn carry_out(&mut self, name: &str, effect: &journal::Effect) -> Result<Made, Problem> {
        match &effect.resource {
            _ if !effect.is_wanted() => self.kill(name),
            Resource::Machine(machine) => self.launch(name, "", machine),
            Resource::Pool(pool) => {
                pool.doomed.iter().for_each(|id| self.kill(id));
                while self.instances.iter().filter(|one| one.pool == name).count() < pool.size as usize {
                    if pool.machine.spot && !self.has_spot {
                        return Err(Cause::QuotaExceeded.because("no spot capacity"));
                    }
                    self.launch(&format!("n{}", self.made), name, &pool.machine);
                }
            }
            _ => {}
        }
        let address = std::net::Ipv4Addr::from(json::fnv32(name.as_bytes())).to_string();
        Ok(Made { id: name.into(), address, devices: vec!["/dev/x".into()] })
    }

    /// Rounds of 20 s.
    fn pass(&mut self, rounds: usize) {
        for _ in 0..rounds {
            self.world.advance(Duration::from_secs(20));
            let (mut cx, root) = (self.world.cx(), &self.world.root);
            self.seen.silent.retain(|name, _| root.get(&Key::node(name)).is_some());
            self.seen.take_list(root, cx.now_ms(), Vec::from_iter(self.seen.doubted(root)), self.instances.clone());
            for row in ROWS {
                row(&self.world.root, &self.seen, &mut cx).iter().for_each(|command| drop(self.world.apply(command)));
            }
            let dismissed = masters::dismissed(&self.world.root, &self.seen).map(|member| member.id);
            self.seen.members.retain(|member| Some(member.id) != dismissed);
            for (name, effect) in
                journal::all(&self.world.root, "").into_iter().filter(|(_, effect)| effect.phase != Phase::Done)
            {
                let outcome = self.carry_out(&name, &effect);
                journal::record(&self.world.root, &name, &effect, &outcome, &cx)
                    .map(|command| self.world.apply(&command));
            }
        }
    }

    /// A label of each node, sorted.
    fn nodes(&self, label: &str) -> Vec<String> {
        let mut all = Vec::from_iter(
            self.world
                .root
                .list("", "nodes", None)
                .map(|(_, node)| node.header.labels.get(label).unwrap_or("").to_owned()),
        );
        all.sort();
        all
    }

    fn names(&self) -> Vec<String> {
        self.nodes("kubernetes.io/hostname")
    }

    fn deploy(&mut self, name: &str, replicas: i64, cpu: &str) -> Key {
        let containers = json!([{"name": "c", "image": "image:1", "resources": {"requests": {"cpu": cpu}}}]);
        self.world.create(
            "apps",
            "deployments",
            with(deployment(name, replicas), "spec.template.spec.containers", containers),
        )
    }

    fn expose(&mut self, name: &str, port: u16, annotations: Value) -> Key {
        let service = named(name, json!({"type": "LoadBalancer", "ports": [{"port": port}]}));
        let key = self.world.create("", "services", with(service, "metadata.annotations", annotations));
        self.pass(3);
        key
    }

    /// Of each balancer but the API's.
    fn ports(&self) -> Vec<Vec<u16>> {
        let ports = |(name, effect): (String, journal::Effect)| match effect.resource {
            Resource::Balancer(Balancer { listeners, .. }) if name != "c-api" => {
                Some(listeners.iter().map(|one| one.port).collect())
            }
            _ => None,
        };
        journal::all(&self.world.root, "").into_iter().filter_map(ports).collect()
    }

    /// A claim of this name, and its pod.
    fn store(&mut self, name: &str) -> [Key; 2] {
        if self.world.root.list(storage::CLASSES.0, storage::CLASSES.1, None).all(|(key, _)| key.name != "disk") {
            let class = json!({"metadata": {"name": "disk"}, "provisioner": objects::kinds::CLOUD_DRIVER, "volumeBindingMode": "WaitForFirstConsumer"});
            self.world.create(storage::CLASSES.0, storage::CLASSES.1, class);
        }
        let claim = json!({"storageClassName": "disk", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1500Mi"}}});
        let user = pod(name, json!({"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}]}));
        let made = [self.world.create("", storage::CLAIMS, named(name, claim)), self.world.create("", "pods", user)];
        self.pass(5);
        made
    }

    fn disk(&self) -> Option<Disk> {
        journal::all(&self.world.root, "")
            .into_values()
            .find_map(|effect| if let Resource::Disk(disk) = effect.resource { Some(disk) } else { None })
    }

    fn has_said(&self, words: &str) -> bool {
        self.world
            .root
            .list("", "events", None)
            .any(|(_, event)| json::text(&crate::record::parse(event), "message").contains(words))
    }
}

#[test]
fn groups_grow_by_priority_for_what_would_fit_and_shrink_again() {
    let mut sky = Sky::new(
        json!({"first": {"types": ["4"], "max": 2, "priority": 1, "idleSeconds": 100}, "big": {"types": ["4", "16"], "max": 9, "idleSeconds": 100}}),
    );
    let web = sky.deploy("web", 4, "2");
    sky.deploy("huge", 3, "64");
    sky.pass(4);
    assert_eq!(
        (sky.nodes("hactl.io/group"), sky.nodes(crate::placement::ZONE)),
        (vec!["first".into(); 2], vec!["a".into(), "b".into()])
    );
    assert!(sky.has_said("fits on no machine"));
    sky.deploy("wide", 1, "10");
    sky.pass(10);
    assert_eq!(sky.nodes("node.kubernetes.io/instance-type"), ["16", "4", "4"]);
    sky.world.change(&web, "spec.replicas", 0.into());
    sky.pass(4);
    assert_eq!(sky.names().len(), 3, "not idle for long enough");
    sky.pass(10);
    assert_eq!((sky.names().len(), journal::all(&sky.world.root, "pool").len()), (1, 1));
}

#[test]
fn spot_machines_are_mixed_in_while_there_are_some() {
    let mut sky = Sky::new(json!({"g": {"types": ["4"], "min": 4, "max": 6, "spotPercent": 50}}));
    assert_eq!(sky.nodes("hactl.io/capacity-type"), ["on-demand", "on-demand", "spot", "spot"]);
    sky.has_spot = false;
    sky.respec("groups.g.min", 6.into());
    sky.pass(8);
    assert_eq!(sky.nodes("hactl.io/capacity-type")[3..], ["on-demand", "spot", "spot"]);
    assert!(sky.has_said("no spot capacity"));
}

#[test]
fn a_new_image_replaces_nodes_one_by_one_within_budgets_and_a_broken_one_none() {
    let mut sky = Sky::of(2);
    let old = sky.names();
    sky.deploy("web", 2, "3");
    sky.respec("groups.g.image", "broken".into());
    sky.pass(4);
    assert_eq!(
        Vec::from_iter(boot::awaited(&sky.world.root, &sky.seen).values().map(|one| (one.master, one.names.len()))),
        [(false, 1)]
    );
    sky.pass(32);
    assert!(sky.names() == old && sky.has_said("never joined") && boot::awaited(&sky.world.root, &sky.seen).is_empty());
    let budget = named("web", json!({"minAvailable": 2, "selector": {"matchLabels": {"app": "web"}}}));
    let budget = sky.world.create("policy", "poddisruptionbudgets", budget);
    sky.respec("groups.g.image", "new".into());
    sky.pass(10);
    assert!(sky.names().len() == 3 && sky.has_said("allows no eviction"));
    sky.world.change(&budget, "spec.minAvailable", 1.into());
    for _ in 0..16 {
        sky.pass(1);
        assert!((2..=3).contains(&(sky.instances.len() - 3)));
    }
    assert!(sky.names().len() == 2 && sky.names().iter().all(|name| !old.contains(name)));
}

#[test]
fn neither_a_wrong_spec_nor_a_lower_maximum_ends_what_would_be_lost() {
    let mut sky = Sky::of(2);
    sky.world.create("", "pods", pod("bare", json!({})));
    sky.respec("groups.g", json!({"types": ["4"], "max": 0}));
    sky.pass(8);
    assert!(sky.names().len() == 1 && sky.has_said("nobody would make pod default/bare again"));
    sky.world.remove(&Key::new("", "pods", "default", "bare"));
    sky.respec("groups.g.maks", 1.into());
    sky.pass(8);
    assert!(sky.names().len() == 1 && sky.has_said("groups.g: unknown field `maks`"));
}

#[test]
fn a_node_goes_only_when_the_cloud_and_its_silence_agree() {
    let mut sky = Sky::of(2);
    let [silent, unlisted] = <[String; 2]>::try_from(sky.names()).unwrap();
    let once = with(
        pod("once", json!({"nodeName": silent})),
        "metadata.annotations",
        json!({objects::kinds::annotations::AT_MOST_ONCE: "true"}),
    );
    let once = sky.world.create("", "pods", once);
    sky.silence(&silent, 3);
    sky.instances.retain(|one| one.name != unlisted);
    sky.pass(3);
    assert!(sky.names().contains(&silent) && sky.names().contains(&unlisted));
    sky.kill(&silent);
    sky.pass(1);
    assert!(!sky.names().contains(&silent) && sky.world.root.get(&once).is_none());
}

#[test]
fn masters_are_replaced_one_at_a_time_and_keep_their_zones() {
    let mut sky = Sky::of(0);
    let zones = |sky: &Sky| (sky.instances.len(), BTreeSet::from_iter(sky.instances.iter().map(|one| &one.zone)).len());
    sky.kill("c-master-first");
    sky.pass(6);
    assert_eq!((zones(&sky), sky.seen.members.len()), ((3, 3), 3));
    let old = sky.seen.members.clone();
    sky.respec("masters.image", "broken".into());
    sky.pass(5);
    assert_eq!(sky.seen.members, old);
    sky.pass(30);
    assert!(sky.has_said("did not join"));
    sky.respec("masters.image", "new".into());
    for _ in 0..50 {
        sky.pass(1);
        assert!((3..=4).contains(&sky.seen.members.len()));
    }
    assert!(zones(&sky) == (3, 3) && sky.seen.members.iter().all(|member| !old.contains(member)));
}

#[test]
fn services_share_a_balancer_and_a_typo_changes_nothing() {
    let (mut sky, shared) = (Sky::of(1), json!({"hactl.io/load-balancer-name": "both"}));
    let [web, mail, late] =
        [("web", 80), ("mail", 25), ("late", 80)].map(|(name, port)| sky.expose(name, port, shared.clone()));
    assert!(sky.has_said("has tcp-80 for default/web already"));
    let typo = json!({"service.beta.kubernetes.io/aws-load-balancer-intrenal": "true"});
    sky.world.change(&web, "metadata.annotations", typo.clone());
    sky.expose("secret", 443, typo);
    assert!(sky.has_said("did you mean service.beta.kubernetes.io/aws-load-balancer-internal?"));
    assert_eq!(sky.ports(), [[25, 80]]);
    [&web, &late].into_iter().for_each(|key| sky.world.delete(key));
    assert!(sky.world.root.get(&web).is_some());
    sky.pass(4);
    assert!(sky.ports() == [[25]] && sky.world.root.get(&web).is_none());
    sky.world.delete(&mail);
    sky.pass(4);
    assert!(sky.ports().is_empty() && sky.world.root.get(&mail).is_none());
}

#[test]
fn a_disk_follows_its_pod_but_not_off_a_machine_that_may_live() {
    let mut sky = Sky::of(1);
    let [claim, user] = sky.store("data");
    let home = sky.names().remove(0);
    assert_eq!(sky.disk().map(|disk| (disk.gib, disk.instance)), Some((2, home.clone())));
    sky.world.change(&claim, "spec.resources.requests.storage", "5Gi".into());
    sky.pass(3);
    assert_eq!(json::text(&sky.world.object(&claim), "status.capacity.storage"), "5Gi");
    sky.silence(&home, 60);
    sky.world.remove(&user);
    sky.pass(3);
    assert!(sky.disk().unwrap().instance == home && sky.has_said("may be writing"));
    sky.instances.iter_mut().filter(|one| one.name == home).for_each(|one| one.stopped = true);
    sky.pass(1);
    assert!(sky.disk().is_some_and(|disk| disk.force && disk.instance.is_empty()));
    sky.world.delete(&claim);
    sky.pass(6);
    assert!(sky.disk().is_none() && sky.world.root.list("", storage::VOLUMES, None).next().is_none());
}

#[test]
fn a_disk_waits_for_a_terminating_pod_until_its_node_is_out_of_service() {
    let mut sky = Sky::of(2);
    let [_, user] = sky.store("data");
    let home = sky.disk().unwrap().instance;
    sky.silence(&home, 60);
    sky.world.silence(&home, true);
    sky.world.delete(&user);
    let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
    let next = sky.world.create("", "pods", pod("next", json!({"volumes": volumes})));
    sky.pass(3);
    assert_eq!(
        (sky.disk().unwrap().instance, &sky.world.object(&next)["spec"]["nodeName"]),
        (home.clone(), &Value::Null)
    );
    let taint =
        json!({"key": crate::controllers::node::OUT_OF_SERVICE, "value": "nodeshutdown", "effect": "NoExecute"});
    sky.world.edit(&Key::node(&home), |node| json::list(node, "spec.taints").push(taint));
    sky.pass(1);
    assert!(sky.disk().is_some_and(|disk| disk.force && disk.instance != home));
}

#[test]
fn a_silent_machine_is_not_terminated_while_its_pods_serve() {
    for pods_unreachable in [false, true] {
        let mut sky = Sky::of(3);
        let name = sky.names().remove(0);
        let spec =
            json!({"nodeName": name, "tolerations": [{"operator": "Exists"}], "terminationGracePeriodSeconds": 100});
        let guest = sky.world.create("", "pods", pod("guest", spec));
        sky.pass(1);
        sky.silence(&name, 600);
        sky.world.silence(&name, pods_unreachable);
        let runs = |sky: &Sky| sky.instances.iter().any(|one| one.name == name);
        sky.pass(3);
        assert_eq!(runs(&sky), !pods_unreachable, "{name}");
        if !pods_unreachable {
            sky.world.delete(&guest);
            sky.pass(3);
            assert!(runs(&sky), "{name} during the grace period");
            sky.pass(5);
            assert!(!runs(&sky), "{name} after the eviction");
        }
    }
}

#[test]
fn a_disk_stays_until_its_node_has_unmounted_it() {
    let mut sky = Sky::of(1);
    let ([_, user], home) = (sky.store("data"), Key::node(&sky.names()[0]));
    let volume = sky.world.root.list("", storage::VOLUMES, None).next().unwrap().1.header.uid.clone();
    sky.world.remove(&user);
    for (in_use, instance) in [(json!([objects::kinds::disk_in_use(&volume)]), home.name.as_str()), (json!([]), "")] {
        sky.world.put(&with(sky.world.object(&home), "status.volumesInUse", in_use), &home);
        sky.pass(3);
        assert_eq!(sky.disk().unwrap().instance, instance);
    }
}

#[test]
fn a_group_grows_for_a_disk_that_no_machine_can_attach() {
    let mut sky = Sky::new(json!({"g": {"types": ["4"], "min": 1, "max": 2}}));
    assert_eq!(["a", "b", "c"].map(|name| (sky.store(name), sky.names().len()).1), [1, 1, 2]);
    assert!(sky.has_said("exceed max volume count"));
}

#[test]
fn a_dead_node_is_not_made_up_for_with_user_data_that_leads_nowhere() {
    let mut sky = Sky::of(1);
    let (old, pool) = (sky.names(), sky.nodes(nodes::POOL));
    sky.respec("install.url", "https://example.com/renewed".into());
    sky.pass(4);
    assert_eq!(sky.names(), old);
    sky.kill(&old[0]);
    sky.pass(4);
    assert!(sky.names().len() == 1 && sky.nodes(nodes::POOL) != pool);
}

#[test]
fn a_balancer_is_public_only_where_it_would_be_with_the_controller_of_aws() {
    let [kind, scheme] = ["type", "scheme"].map(|last| format!("service.beta.kubernetes.io/aws-load-balancer-{last}"));
    let said =
        [json!({&kind: "nlb"}), json!({&kind: "external"}), json!({&kind: "external", scheme: "internet-facing"})];
    let wish = |said| annotations::wish("aws", &json!({"metadata": {"annotations": said}})).unwrap().options.internal;
    assert_eq!(said.map(wish), [false, true, false]);
}

#[test]
fn nobody_takes_the_address_of_another_balancer() {
    let mut sky = Sky::of(1);
    sky.seen.cloud.provider = "gcp".into();
    let [web, thief] = ["web", "thief"].map(|name| sky.expose(name, 80, json!({})));
    let address = sky.world.object(&web)["status"]["loadBalancer"]["ingress"][0]["ip"].clone();
    [&web, &thief].into_iter().for_each(|key| sky.world.change(key, "spec.loadBalancerIP", address.clone()));
    sky.pass(3);
    let ready = [web, thief].map(|key| sky.world.condition(&key, "LoadBalancerReady"));
    assert_eq!(ready, ["True: EnsuredLoadBalancer", "False: Invalid"]);
}

#[test]
fn turning_on_instance_identity_retires_old_tokens_and_keeps_the_nodes() {
    let mut sky = Sky::of(1);
    let (nodes, pool, masters) = (sky.names(), sky.nodes(nodes::POOL).remove(0), sky.seen.members.clone());
    let requirements = |sky: &mut Sky, pool: &str| {
        let mut seen = sky.seen.clone();
        let instance = Instance { name: "new".into(), pool: pool.into(), ..Instance::default() };
        seen.instances.insert("new".into(), (instance, seen.listed_ms));
        Vec::from_iter(boot::awaited(&sky.world.root, &seen).values().map(|one| one.instance_identity))
    };
    assert_eq!(requirements(&mut sky, &pool), [false]);
    sky.respec("instanceIdentity", true.into());
    assert!(requirements(&mut sky, &pool).is_empty());
    sky.pass(60);
    assert_eq!(sky.names(), nodes);
    assert!(sky.seen.members.iter().all(|member| !masters.contains(member)), "masters get the new service account");
    sky.kill(&nodes[0]);
    sky.pass(4);
    let new_pool = sky.nodes(nodes::POOL).remove(0);
    assert_eq!(requirements(&mut sky, &new_pool), [true]);
}

#[test]
fn a_machine_without_instance_identity_is_stored_as_before_so_that_its_pool_keeps_its_name() {
    assert!(json!(Machine::default()).get("instance_identity").is_none());
}

#[test]
fn a_namespace_gets_no_more_load_balancers_than_its_limit_and_keeps_those_it_has() {
    let mut sky = Sky::of(1);
    sky.respec("namespaceLimits", json!({"loadBalancers": 2}));
    let services = ["a", "b", "c"].map(|name| sky.expose(name, 80, json!({})));
    assert!(sky.ports().len() == 2 && sky.has_said("namespaceLimits.loadBalancers"));
    sky.respec("namespaceLimits", json!({"loadBalancers": 1}));
    sky.pass(3);
    let ready = services.map(|key| sky.world.condition(&key, "LoadBalancerReady"));
    assert_eq!(ready, ["True: EnsuredLoadBalancer", "True: EnsuredLoadBalancer", "False: Invalid"]);
}

#[test]
fn a_namespace_gets_no_more_disks_than_its_limits() {
    let mut sky = Sky::of(1);
    sky.respec("namespaceLimits", json!({"disks": 1, "diskGiB": 5}));
    let [[claim, _], _] = ["a", "b"].map(|name| sky.store(name));
    assert!(journal::all(&sky.world.root, "disk").len() == 1 && sky.has_said("namespaceLimits.disks"));
    for (size, expected_gib) in [("5Gi", 5), ("6Gi", 5)] {
        sky.world.change(&claim, "spec.resources.requests.storage", size.into());
        sky.pass(3);
        assert_eq!(sky.disk().unwrap().gib, expected_gib);
    }
    assert!(sky.has_said("namespaceLimits.diskGiB"));
}

#[test]
fn a_service_cannot_send_unbounded_or_unprintable_text_to_the_provider() {
    let annotated = |suffix: &str, value: String| {
        let name = format!("service.beta.kubernetes.io/aws-load-balancer-{suffix}");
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
        let why = annotations::wish("aws", &service).err().unwrap();
        assert!(why.contains(words) && why.len() < 300, "{why}");
    }
}
