//! Tests of the plans of an undo, on a cluster with all controllers. `tests/it` carries them out.

use serde_json::json;
use state::resource::{
    AUTOSCALERS, CLAIMS, CONFIG_MAPS, CRDS, DEPLOYMENTS, JOBS, LEASES, LIMIT_RANGES, NAMESPACES, SECRETS,
    SERVICE_ACCOUNTS, SERVICES, STATEFUL_SETS,
};
use state::{Key, Resource};

use super::*;
use crate::context::EncryptionError;
use crate::harness::{ControllerTestHarness as World, deployment, job_spec, named, with};
use crate::recovery::tests::{create, database, in_default};

const WIDGETS: Resource<'static> = Resource::new("example.com", "widgets");

#[derive(Debug)]
struct NoKeys;

impl SecretEncryptor for NoKeys {
    fn encrypt(&self, _: &str, _: &[u8]) -> Result<Option<(String, Vec<u8>)>, EncryptionError> {
        Ok(None)
    }

    fn decrypt(&self, _: &str, _: &str, blob: &[u8]) -> Result<Vec<u8>, EncryptionError> {
        Ok(blob.to_vec())
    }
}

/// Parses `KIND NAME…`, in the namespace `default` unless it is empty.
fn request(words: &str) -> Request {
    let mut words = words.split_whitespace().map(str::to_owned);
    let kind = words.next().unwrap_or_default();
    let namespace = if kind.is_empty() { "" } else { "default" }.to_owned();
    Request { kind, names: words.collect(), namespace, deletes_newer: false }
}

fn try_plan(saved: &State, now: &World, request: &Request, has_folders: bool) -> Result<Vec<Step>, SelectionError> {
    let facts = Facts {
        saved: Side { state: saved, keys: &NoKeys },
        now: Side { state: &now.state, keys: &NoKeys },
        keeps_deleted_volumes: true,
        has_folder: &|_, _| has_folders,
    };
    plan(&facts, request)
}

fn steps(saved: &State, now: &World, words: &str) -> Vec<Step> {
    try_plan(saved, now, &request(words), true).expect("a plan")
}

/// Returns each step as its action and its object's name, without the names of volumes.
fn summary(steps: &[Step]) -> Vec<String> {
    let name = |step: &Step| step.name.split("/pvc-").next().unwrap_or_default().to_owned();
    steps.iter().map(|step| format!("{:?} {}", step.action, name(step))).collect()
}

fn delete(world: &mut World, key: &Key) {
    world.delete(key);
    world.settle();
}

fn owned_by(world: &World, owner: &Key, is_controller: bool) -> Value {
    let mut reference = objects::meta::owner_reference(&world.object(owner));
    reference["controller"] = is_controller.into();
    in_default(json!({"metadata": {"ownerReferences": [reference]}}))
}

#[test]
fn a_deleted_namespace_returns_in_order_without_what_controllers_make() {
    let mut world = World::with_nodes(2);
    let namespace = create(&mut world, NAMESPACES, "shop", json!({}));
    database(&mut world, "shop", "db");
    create(&mut world, LEASES, "lock", json!({"metadata": {"namespace": "shop"}}));
    create(
        &mut world,
        JOBS,
        "migrate",
        with(named("migrate", job_spec(json!({}))), "metadata.namespace", "shop".into()),
    );
    let other = create(&mut world, CONFIG_MAPS, "other", in_default(json!({})));
    let saved = world.state.clone();
    delete(&mut world, &namespace);
    delete(&mut world, &other);

    let found = steps(&saved, &world, "ns shop");
    let expected = [
        "Create namespace/shop",
        "Create serviceaccount/default",
        "Create persistentvolume",
        "Create persistentvolumeclaim/data-db-0",
        "Create statefulset.apps/db",
        "Leave job.batch/migrate",
    ];
    assert_eq!(summary(&found), expected);
    let [volume, claim] = [&found[2].object, &found[3].object];
    assert_eq!(claim["spec"]["volumeName"], volume["metadata"]["name"]);
    assert!(volume["spec"]["claimRef"]["uid"].is_null() && claim["metadata"]["uid"].is_null(), "{volume} {claim}");

    let erased = try_plan(&saved, &world, &request("ns shop"), false).expect("a plan");
    assert!(erased[2].details[0].starts_with("WITHOUT") && erased[2].object["spec"]["volumeName"].is_null());

    let alone = Request { namespace: "shop".into(), ..request("sts db") };
    let blocked = ["Blocked persistentvolumeclaim/data-db-0", "Blocked statefulset.apps/db"];
    assert_eq!(summary(&try_plan(&saved, &world, &alone, true).expect("a plan")), blocked);
}

#[test]
fn only_what_users_have_changed_differs_and_no_secret_is_shown() {
    let mut world = World::with_nodes(2);
    let [scaled, edited] = ["scaled", "edited"].map(|name| create(&mut world, DEPLOYMENTS, name, deployment(name, 2)));
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "scaled"});
    create(&mut world, AUTOSCALERS, "scaled", named("scaled", json!({"scaleTargetRef": target, "maxReplicas": 9})));
    let secret = create(&mut world, SECRETS, "login", in_default(json!({"data": {"password": "b2xk"}})));
    let saved = world.state.clone();
    let mut fingerprinter = Fingerprinter::default();
    let fingerprint = fingerprinter.fingerprint(&world.state);

    world.change(&scaled, "spec.replicas", 5.into());
    let (pod, _) = world.pods().remove(0);
    delete(&mut world, &pod);
    assert_eq!(summary(&steps(&saved, &world, "")), [""; 0]);
    assert_eq!(fingerprinter.fingerprint(&world.state), fingerprint);

    world.change(&edited, "spec.replicas", 0.into());
    world.change(&secret, "data.password", "bmV3".into());
    create(&mut world, CONFIG_MAPS, "newer", in_default(json!({})));
    assert_ne!(fingerprinter.fingerprint(&world.state), fingerprint);

    let found = steps(&saved, &world, "");
    assert_eq!(summary(&found), ["Revert secret/login", "Revert deployment.apps/edited", "Leave configmap/newer"]);
    assert_eq!(found[0].details, ["data.password: (hidden) → (hidden)"]);
    assert_eq!(found[1].details, ["spec.replicas: 0 → 2"]);
    assert_eq!(summary(&steps(&saved, &world, "deploy")), ["Revert deployment.apps/edited"]);

    let pruning = Request { deletes_newer: true, ..request("cm") };
    assert_eq!(summary(&try_plan(&saved, &world, &pruning, true).expect("a plan")), ["Delete configmap/newer"]);
    for unknown in ["gadgets", "secret other", "secrets.example.com"] {
        assert!(try_plan(&saved, &world, &request(unknown), true).is_err(), "{unknown}");
    }
}

#[test]
fn a_definition_returns_with_its_objects_and_their_passwords() {
    let mut world = World::with_nodes(1);
    world.define(WIDGETS, "Widget");
    let widget =
        create(&mut world, WIDGETS, "one", in_default(json!({"apiVersion": "example.com/v1", "kind": "Widget"})));
    for (resource, name, is_controller) in
        [(SECRETS, "password", true), (CONFIG_MAPS, "made", true), (CONFIG_MAPS, "tied", false)]
    {
        let object = owned_by(&world, &widget, is_controller);
        create(&mut world, resource, name, object);
    }
    let saved = world.state.clone();
    delete(&mut world, &CRDS.key("", "widgets.example.com"));

    let definition = "Create customresourcedefinition.apiextensions.k8s.io/widgets.example.com";
    let own = [definition, "Create widget.example.com/one"];
    assert_eq!(summary(&steps(&saved, &world, "crd widgets.example.com")), [own[0], "Create secret/password", own[1]]);

    let all = steps(&saved, &world, "");
    assert_eq!(summary(&all), [own[0], "Create configmap/tied", "Create secret/password", own[1]]);
    for dependent in &all[1..3] {
        assert!(dependent.object["metadata"]["ownerReferences"].is_null());
        assert_eq!(dependent.pending_owners[0]["uid"], all[3].saved_uid);
    }
}

#[test]
fn a_service_keeps_only_the_addresses_that_are_free() {
    let mut world = World::with_nodes(1);
    let service = |address: &str, port: u16| {
        in_default(
            json!({"spec": {"type": "NodePort", "clusterIP": address, "ports": [{"port": 80, "nodePort": port}]}}),
        )
    };
    let key = create(&mut world, SERVICES, "web", service("10.96.0.77", 30077));
    let saved = world.state.clone();
    delete(&mut world, &key);
    create(&mut world, SERVICES, "thief", service("10.96.0.78", 30077));

    let Step { object, details, .. } = steps(&saved, &world, "svc web").remove(0);
    assert!(
        object["spec"]["clusterIP"] == "10.96.0.77" && object["spec"]["ports"][0]["nodePort"].is_null(),
        "{object}"
    );
    assert_eq!(details, ["cannot have its node port 30077, which is taken"]);
}

#[test]
fn no_claim_that_is_in_use_is_replaced() {
    let mut world = World::with_nodes(1);
    let claim = database(&mut world, "default", "db");
    let saved = world.state.clone();
    let blocked = "Blocked persistentvolumeclaim/data-db-0";

    // Its deletion waits for the pod.
    delete(&mut world, &claim);
    assert_eq!(summary(&steps(&saved, &world, "pvc")), ["Patch persistentvolume", blocked]);

    // The StatefulSet has made an empty one.
    let set = STATEFUL_SETS.key("default", "db");
    let scale = |world: &mut World, replicas: i64| {
        world.change(&set, "spec.replicas", replicas.into());
        world.settle();
    };
    scale(&mut world, 0);
    scale(&mut world, 1);
    assert!(world.state.get(&CLAIMS.key("default", "data-db-0")).is_some());
    let replacing = Request { deletes_newer: true, ..request("pvc") };
    let replace = |world: &World| try_plan(&saved, world, &replacing, true).expect("a plan");
    assert_eq!(summary(&replace(&world)), [blocked]);

    scale(&mut world, 0);
    assert_eq!(summary(&steps(&saved, &world, "pvc")), [blocked]);
    let found = replace(&world);
    let expected =
        ["Delete persistentvolumeclaim/data-db-0", "Create persistentvolume", "Create persistentvolumeclaim/data-db-0"];
    assert_eq!(summary(&found), expected);
    assert_eq!(
        found[1].awaits[0].uid, found[0].object["metadata"]["uid"],
        "the volume waits for the newer claim to go"
    );
}

#[test]
fn a_workload_returns_with_its_claim_and_that_with_its_volume_even_in_a_second_run() {
    let mut world = World::with_nodes(1);
    let claim = database(&mut world, "default", "db");
    let saved = world.state.clone();
    delete(&mut world, &STATEFUL_SETS.key("default", "db"));
    delete(&mut world, &claim);

    let found = steps(&saved, &world, "sts db");
    assert_eq!(
        summary(&found),
        ["Create persistentvolume", "Create persistentvolumeclaim/data-db-0", "Create statefulset.apps/db"]
    );

    create(&mut world, CLAIMS, &claim.name, found[1].object.clone());
    assert_eq!(summary(&steps(&saved, &world, "pvc")), ["Create persistentvolume"]);
}

#[test]
fn a_volume_that_a_user_has_retained_stays_so() {
    let mut world = World::with_nodes(1);
    let claim = database(&mut world, "default", "db");
    let volume = crate::storage::volume_of(world.state.get(&claim).expect("the claim")).expect("a volume");
    let saved = world.state.clone();
    world.change(&volume, "spec.persistentVolumeReclaimPolicy", "Retain".into());
    delete(&mut world, &STATEFUL_SETS.key("default", "db"));
    delete(&mut world, &claim);

    let policy = |world: &World| steps(&saved, world, "pvc")[0].object["spec"]["persistentVolumeReclaimPolicy"].clone();
    assert_eq!(policy(&world), "Retain");
    world.edit(&volume, |volume| volume["metadata"]["annotations"]["hactl.io/retained-for-undo"] = "true".into());
    assert_eq!(policy(&world), "Delete");
}

#[test]
fn objects_return_in_a_version_and_an_order_that_are_accepted() {
    let mut world = World::with_nodes(1);
    world.define(WIDGETS, "Widget");
    let token = json!({"type": "kubernetes.io/service-account-token",
        "metadata": {"annotations": {"kubernetes.io/service-account.name": "ci"}}});
    let widget = json!({"apiVersion": "example.com/v1", "kind": "Widget"});
    let claim = json!({"spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    let objects = [
        (SERVICE_ACCOUNTS, json!({})),
        (CLAIMS, claim),
        (SECRETS, token),
        (LIMIT_RANGES, json!({})),
        (WIDGETS, widget),
    ];
    let keys = objects.map(|(resource, object)| create(&mut world, resource, "ci", in_default(object)));
    let saved = world.state.clone();
    keys.iter().rev().for_each(|key| world.remove(key));
    world.edit(&CRDS.key("", "widgets.example.com"), |definition| {
        definition["spec"]["versions"][0]["name"] = "v2".into()
    });

    let found =
        try_plan(&saved, &world, &Request { namespace: "default".into(), ..request("") }, true).expect("a plan");
    let stages: Vec<_> = found.iter().map(|step| step.stage).collect();
    assert_eq!(stages, [Stage::Settings, Stage::Endpoints, Stage::Endpoints, Stage::Limits, Stage::CustomObjects]);
    assert_eq!(found[4].path, "/apis/example.com/v2/namespaces/default/widgets/ci");
}

#[test]
fn a_node_is_told_again_when_a_volume_that_has_returned_is_deleted() {
    let mut world = World::with_nodes(1);
    let claim = database(&mut world, "default", "db");
    let saved = world.state.clone();
    delete(&mut world, &STATEFUL_SETS.key("default", "db"));
    let mut notices = Vec::new();
    for _ in 0..2 {
        let volume = crate::storage::volume_of(world.state.get(&claim).expect("the claim")).expect("a volume");
        delete(&mut world, &claim);
        notices.push(world.list(state::resource::NODES, "").remove(0).1["metadata"]["annotations"].clone());
        world.remove(&volume);

        let [volume_step, claim_step] = <[Step; 2]>::try_from(steps(&saved, &world, "pvc")).expect("two steps");
        create(&mut world, state::resource::VOLUMES, &volume.name, volume_step.object);
        create(&mut world, CLAIMS, &claim.name, claim_step.object);
    }
    assert_ne!(notices[0], notices[1]);
}
