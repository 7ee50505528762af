//! Tests of the admission plugins on a small cluster.

use objects::{ServedKindSet, meta};
use serde_json::{Value, json};
use state::Resource;
use state::resource::{
    CLAIMS, CONFIG_MAPS, INGRESS_CLASSES, INGRESSES, LEASES, LIMIT_RANGES, NAMESPACES, NODES, PODS, PRIORITY_CLASSES,
    RESOURCE_CLAIM_TEMPLATES, RESOURCE_CLAIMS, RESOURCE_QUOTAS, RUNTIME_CLASSES, SERVICE_ACCOUNTS, SERVICES,
    STORAGE_CLASSES,
};

use super::{AdmissionError, AdmissionOperation, AdmissionRequest, mutate, validate};
use crate::auth::authorizer::UserIdentity;
use crate::harness::ControllerTestHarness;

/// Admits one write as the API server does, and returns the object as it would be stored.
fn admit(
    world: &ControllerTestHarness,
    user: &UserIdentity,
    operation: AdmissionOperation,
    resource: Resource<'_>,
    object: Value,
    old: Option<&Value>,
    seed: u64,
) -> Result<Value, AdmissionError> {
    let kind = ServedKindSet::builtin().by_resource(resource.group, resource.name).expect("a built-in kind");
    let mut object = object;
    kind.default(&mut object);
    let mut request = AdmissionRequest {
        kind,
        subresource: "",
        operation,
        object: &mut object,
        old,
        user,
        now: world.now,
        seed,
        settings: &world.settings,
        services: &world.services,
    };
    mutate(&mut request, &world.state)?;
    kind.default(request.object);
    let once = request.object.clone();
    mutate(&mut request, &world.state)?;
    assert_eq!(*request.object, once, "admitting twice changes nothing");
    let errors = kind.validate(request.object, old);
    if operation != AdmissionOperation::Delete && !errors.is_empty() {
        return Err(AdmissionError::Invalid(errors));
    }
    validate(&request, &world.state)?;
    Ok(object)
}

fn admin() -> UserIdentity {
    UserIdentity::authenticated("admin", vec!["system:masters".into()])
}

fn create(world: &ControllerTestHarness, resource: Resource<'_>, object: Value) -> Result<Value, AdmissionError> {
    admit(world, &admin(), AdmissionOperation::Create, resource, object, None, 7)
}

fn service(name: &str, spec: Value) -> Value {
    json!({"metadata": {"name": name, "namespace": "default"}, "spec": spec})
}

#[test]
fn namespaces_get_a_label_and_finalizer_and_system_ones_are_protected() {
    let world = ControllerTestHarness::new();
    let created = create(&world, NAMESPACES, json!({"metadata": {"name": "shop"}})).expect("admitted");
    assert_eq!(created["metadata"]["labels"], json!({"kubernetes.io/metadata.name": "shop"}));
    assert_eq!(created["spec"]["finalizers"], json!(["kubernetes"]));
    for (name, is_allowed) in [("shop", true), ("default", false), ("kube-system", false), ("kube-public", false)] {
        let object = json!({"metadata": {"name": name}});
        let result = admit(&world, &admin(), AdmissionOperation::Delete, NAMESPACES, object, None, 1);
        assert_eq!(result.is_ok(), is_allowed, "{name}");
    }
}

#[test]
fn pods_get_a_default_account_priority_and_tolerations() {
    let world = ControllerTestHarness::new();
    let pod = |spec: Value| create(&world, PODS, pod(spec)).expect("admitted");
    let created = pod(json!({}));
    assert_eq!(created["spec"]["serviceAccountName"], json!("default"));
    assert_eq!(created["spec"]["priority"], json!(0));
    assert_eq!(
        created["spec"]["tolerations"],
        json!([
            {"key": "node.kubernetes.io/not-ready", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300},
            {"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300},
        ])
    );
    for (tolerations, count) in [
        (json!([{"operator": "Exists"}]), 1),
        (json!([{"key": "node.kubernetes.io/not-ready", "operator": "Exists"}]), 2),
        (json!([{"key": "x", "operator": "Exists", "effect": "NoSchedule"}]), 3),
    ] {
        let created = pod(json!({ "tolerations": tolerations }));
        assert_eq!(meta::list(&created, &["spec", "tolerations"]).len(), count, "{created}");
    }
}

fn pod(spec: Value) -> Value {
    let mut pod = json!({"metadata": {"name": "p", "namespace": "default"}, "spec": {"containers": [{"name": "c", "image": "i:1"}]}});
    objects::patch::merge(&mut pod, &json!({ "spec": spec })).expect("an object");
    pod
}

#[track_caller]
fn assert_rejected(result: Result<Value, AdmissionError>, reason: &str) {
    match result {
        Ok(created) => panic!("admitted, but expected the rejection {reason:?}: {created}"),
        Err(denied) => assert_eq!(denied.to_string(), reason),
    }
}

#[test]
fn objects_are_created_only_in_active_namespaces() {
    let mut world = ControllerTestHarness::new();
    let gone = world.create(NAMESPACES, json!({"metadata": {"name": "gone", "finalizers": ["example.com/x"]}}));
    world.settle();
    world.delete(&gone);
    let map = |namespace: &str| json!({"metadata": {"name": "m", "namespace": namespace}});
    for (namespace, denied) in [
        ("default", None),
        ("none", Some(AdmissionError::NamespaceNotFound("none".into()))),
        ("gone", Some(AdmissionError::NamespaceTerminating("gone".into()))),
    ] {
        assert_eq!(create(&world, CONFIG_MAPS, map(namespace)).err(), denied);
        let update =
            admit(&world, &admin(), AdmissionOperation::Update, CONFIG_MAPS, map(namespace), Some(&map(namespace)), 1);
        assert!(update.is_ok(), "{update:?}");
    }
}

#[test]
fn pods_run_as_accounts_that_exist() {
    let mut world = ControllerTestHarness::new();
    let robot = || pod(json!({"serviceAccountName": "robot"}));
    assert_rejected(
        create(&world, PODS, robot()),
        "error looking up service account default/robot: serviceaccount \"robot\" not found",
    );
    world.create(SERVICE_ACCOUNTS, json!({"metadata": {"name": "robot", "namespace": "default"}}));
    let created = create(&world, PODS, robot()).expect("admitted");
    assert_eq!(created["spec"]["serviceAccount"], json!("robot"));
    assert_eq!(created["spec"]["volumes"], Value::Null, "no token is mounted where no key signs any");
    // A new namespace whose default ServiceAccount does not exist yet.
    let young = json!({"metadata": {"name": "young"}});
    world.create(NAMESPACES, young);
    let mut first = pod(json!({}));
    first["metadata"]["namespace"] = "young".into();
    assert_eq!(create(&world, PODS, first).expect("admitted")["spec"]["serviceAccountName"], json!("default"));
    // A pod gets the account's image pull secrets unless it has its own.
    let account = json!({"metadata": {"name": "puller", "namespace": "default"}, "imagePullSecrets": [{"name": "s"}]});
    world.create(SERVICE_ACCOUNTS, account);
    for (own, expected) in [(json!([]), json!([{"name": "s"}])), (json!([{"name": "t"}]), json!([{"name": "t"}]))] {
        let created = create(&world, PODS, pod(json!({"serviceAccountName": "puller", "imagePullSecrets": own})));
        assert_eq!(created.expect("admitted")["spec"]["imagePullSecrets"], expected);
    }
}

#[test]
fn pods_get_the_token_of_their_account() {
    let mut world = ControllerTestHarness::new();
    world.settings.mount_tokens = true;
    let account = |name: &str, automount: bool| json!({"metadata": {"name": name, "namespace": "default"}, "automountServiceAccountToken": automount});
    world.create(SERVICE_ACCOUNTS, account("robot", true));
    world.create(SERVICE_ACCOUNTS, account("shy", false));
    let created = |spec: Value| create(&world, PODS, pod(spec)).expect("admitted");
    let token_dir = "/var/run/secrets/kubernetes.io/serviceaccount";
    for (spec, mounted) in [
        (json!({}), true),
        (json!({"serviceAccountName": "robot"}), true),
        (json!({"serviceAccountName": "shy"}), false),
        (json!({"serviceAccountName": "shy", "automountServiceAccountToken": true}), true),
        (json!({"serviceAccountName": "robot", "automountServiceAccountToken": false}), false),
    ] {
        let pod = created(spec.clone());
        let volume = &pod["spec"]["volumes"][0];
        let mount = &pod["spec"]["containers"][0]["volumeMounts"][0];
        assert_eq!(volume["name"].is_string(), mounted, "{spec}");
        assert_eq!((&volume["name"], mount["mountPath"] == token_dir), (&mount["name"], mounted), "{spec}");
        if mounted {
            assert!(volume["name"].as_str().is_some_and(|name| name.starts_with("kube-api-access-")), "{volume}");
            let sources = volume["projected"]["sources"].as_array().expect("sources");
            let names: Vec<&String> = sources.iter().filter_map(|source| source.as_object()?.keys().next()).collect();
            assert_eq!(names, ["serviceAccountToken", "configMap", "downwardAPI"]);
        }
    }
    // A container with its own mount at that path keeps it, and no token volume is added.
    let own = json!({"volumes": [{"name": "own", "emptyDir": {}}], "containers": [
        {"name": "c", "image": "i", "volumeMounts": [{"name": "own", "mountPath": token_dir}]}]});
    assert_eq!(created(own)["spec"]["volumes"].as_array().map(Vec::len), Some(1));
}

#[test]
fn runtime_class_sets_overhead_and_scheduling() {
    let mut world = ControllerTestHarness::new();
    let class = json!({
        "metadata": {"name": "sealed"}, "handler": "runsc", "overhead": {"podFixed": {"cpu": "100m"}},
        "scheduling": {"nodeSelector": {"sealed": "yes"}, "tolerations": [{"key": "sealed", "operator": "Exists"}]},
    });
    world.create(RUNTIME_CLASSES, class);
    let of = |world: &ControllerTestHarness, spec: Value| create(world, PODS, pod(spec));
    let created = of(&world, json!({"runtimeClassName": "sealed", "nodeSelector": {"zone": "a"}})).expect("admitted");
    assert_eq!(created["spec"]["overhead"], json!({"cpu": "100m"}));
    assert_eq!(created["spec"]["nodeSelector"], json!({"sealed": "yes", "zone": "a"}));
    assert!(meta::list(&created, &["spec", "tolerations"]).iter().any(|toleration| toleration["key"] == "sealed"));
    assert!(of(&world, json!({"runtimeClassName": "sealed", "overhead": {"cpu": "0.1"}})).is_ok(), "the same amount");
    for (spec, reason) in [
        (json!({"runtimeClassName": "none"}), "pod rejected: RuntimeClass \"none\" not found"),
        (
            json!({"runtimeClassName": "sealed", "overhead": {"cpu": "1"}}),
            "pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead",
        ),
        (
            json!({"overhead": {"cpu": "1"}}),
            "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead",
        ),
        (
            json!({"runtimeClassName": "sealed", "nodeSelector": {"sealed": "no"}}),
            "conflict: runtimeClass.scheduling.nodeSelector[sealed] = yes; pod.spec.nodeSelector[sealed] = no",
        ),
    ] {
        assert_rejected(of(&world, spec), reason);
    }
}

#[test]
fn priority_is_resolved_from_the_priority_class() {
    let mut world = ControllerTestHarness::new();
    let class = |name: &str, value: i64, default: bool| json!({"metadata": {"name": name}, "value": value, "globalDefault": default, "preemptionPolicy": "Never"});
    let classes = PRIORITY_CLASSES;
    let of = |world: &ControllerTestHarness, spec: Value| create(world, PODS, pod(spec));
    let priority_of =
        |created: &Value| (created["spec"]["priorityClassName"].clone(), created["spec"]["priority"].clone());
    assert_eq!(priority_of(&of(&world, json!({})).expect("admitted")), (Value::Null, json!(0)));
    world.create(classes, class("high", 1000, false));
    let high = of(&world, json!({"priorityClassName": "high"})).expect("admitted");
    assert_eq!(
        (priority_of(&high), &high["spec"]["preemptionPolicy"]),
        ((json!("high"), json!(1000)), &json!("Never"))
    );
    assert!(of(&world, json!({"priorityClassName": "high", "priority": 1000})).is_ok(), "as its class says");
    assert_rejected(of(&world, json!({"priorityClassName": "none"})), "no PriorityClass with name none was found");
    assert_rejected(
        of(&world, json!({"priority": 5})),
        "the integer value of priority (5) must not be provided in pod spec; priority admission controller computed 0 from the given PriorityClass name",
    );
    assert_rejected(
        of(&world, json!({"priorityClassName": "high", "preemptionPolicy": "PreemptLowerPriority"})),
        "the string value of PreemptionPolicy (PreemptLowerPriority) must not be provided in pod spec; priority admission controller computed Never from the given PriorityClass name",
    );
    // The system classes work even without their objects.
    world.remove(&classes.key("", "system-node-critical"));
    let critical = of(&world, json!({"priorityClassName": "system-node-critical"})).expect("admitted");
    assert_eq!(priority_of(&critical), (json!("system-node-critical"), json!(2_000_001_000)));
    // Only one class can be the global default.
    let usual = create(&world, classes, class("usual", 7, true)).expect("admitted");
    world.create(classes, usual.clone());
    assert_eq!(priority_of(&of(&world, json!({})).expect("admitted")), (json!("usual"), json!(7)));
    assert_rejected(
        create(&world, classes, class("another", 8, true)),
        "PriorityClass usual is already marked as default. Only one default can exist",
    );
    assert!(admit(&world, &admin(), AdmissionOperation::Update, classes, usual.clone(), Some(&usual), 1).is_ok());
    // An update that omits the resolved fields keeps them.
    let mut plain = high.clone();
    for field in ["priority", "preemptionPolicy"] {
        meta::remove(&mut plain, &["spec", field]);
    }
    assert_eq!(
        admit(&world, &admin(), AdmissionOperation::Update, PODS, plain, Some(&high), 1).expect("admitted"),
        high
    );
}

fn range(limits: Value) -> Value {
    json!({"metadata": {"name": "r", "namespace": "default"}, "spec": {"limits": limits}})
}

#[test]
fn containers_get_limit_range_defaults() {
    let mut world = ControllerTestHarness::new();
    let limits =
        json!([{"type": "Container", "default": {"cpu": "2", "memory": "1Gi"}, "defaultRequest": {"cpu": "1"}}]);
    world.create(LIMIT_RANGES, range(limits));
    let created = create(&world, PODS, pod(json!({}))).expect("admitted");
    let resources = json!({"limits": {"cpu": "2", "memory": "1Gi"}, "requests": {"cpu": "1", "memory": "1Gi"}});
    assert_eq!(created["spec"]["containers"][0]["resources"], resources);
    assert_eq!(
        created["metadata"]["annotations"],
        json!({"kubernetes.io/limit-ranger": "LimitRanger plugin set: cpu, memory request for container c; cpu, memory limit for container c"})
    );
    let asks = json!({"containers": [{"name": "c", "image": "i:1", "resources": {"requests": {"cpu": "3"}, "limits": {"cpu": "4"}}}]});
    let created = create(&world, PODS, pod(asks)).expect("admitted");
    let resources = json!({"limits": {"cpu": "4", "memory": "1Gi"}, "requests": {"cpu": "3", "memory": "1Gi"}});
    assert_eq!(created["spec"]["containers"][0]["resources"], resources);
}

#[test]
fn limit_range_violations_are_rejected() {
    let asks = |requests: Value, limits: Value| json!({"name": "c", "image": "i:1", "resources": {"requests": requests, "limits": limits}});
    let cpu = |amount: &str| json!({"cpu": amount});
    for (limit, containers, reason) in [
        (
            json!({"type": "Container", "max": cpu("1")}),
            json!([asks(cpu("1"), cpu("2"))]),
            "maximum cpu usage per Container is 1, but limit is 2",
        ),
        (
            json!({"type": "Pod", "max": cpu("1")}),
            json!([asks(cpu("1"), json!({}))]),
            "maximum cpu usage per Pod is 1.  No limit is specified",
        ),
        (
            json!({"type": "Pod", "min": cpu("1")}),
            json!([asks(json!({}), json!({}))]),
            "minimum cpu usage per Pod is 1.  No request is specified",
        ),
        (
            json!({"type": "Container", "min": cpu("500m")}),
            json!([asks(cpu("100m"), cpu("1"))]),
            "minimum cpu usage per Container is 500m, but request is 100m",
        ),
        (
            json!({"type": "Container", "maxLimitRequestRatio": cpu("2")}),
            json!([asks(cpu("1"), cpu("3"))]),
            "cpu max limit to request ratio per Container is 2, but provided ratio is 3.000000",
        ),
        (
            json!({"type": "Container", "maxLimitRequestRatio": cpu("2")}),
            json!([asks(json!({}), json!({}))]),
            "cpu max limit to request ratio per Container is 2, but no request is specified or request is 0",
        ),
        (
            json!({"type": "Pod", "max": {"cpu": "1", "memory": "1Gi"}}),
            json!([
                asks(cpu("1"), json!({"cpu": "1", "memory": "1Gi"})),
                asks(cpu("1"), json!({"cpu": "1", "memory": "1Gi"}))
            ]),
            "[maximum cpu usage per Pod is 1, but limit is 2, maximum memory usage per Pod is 1Gi, but limit is 2Gi]",
        ),
    ] {
        let mut world = ControllerTestHarness::new();
        world.create(LIMIT_RANGES, range(json!([limit])));
        let mut containers = containers;
        for (i, container) in containers.as_array_mut().into_iter().flatten().enumerate() {
            container["name"] = format!("c{i}").into();
        }
        assert_rejected(create(&world, PODS, pod(json!({ "containers": containers }))), reason);
    }
}

fn claim(class: Value, storage: &str) -> Value {
    let mut claim = json!({
        "metadata": {"name": "c", "namespace": "default"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": storage}}},
    });
    if !class.is_null() {
        claim["spec"]["storageClassName"] = class;
    }
    claim
}

#[test]
fn limit_ranges_apply_to_claims() {
    let mut world = ControllerTestHarness::new();
    let limit = json!({"type": "PersistentVolumeClaim", "min": {"storage": "1Gi"}, "max": {"storage": "2Gi"}});
    let mut bound = claim(json!("c"), "3Gi");
    meta::set(&mut bound, &["status"], json!({"phase": "Bound", "capacity": {"storage": "3Gi"}}));
    ServedKindSet::builtin().by_resource("", CLAIMS.name).expect("a kind").default(&mut bound);
    world.create(LIMIT_RANGES, range(json!([limit])));
    assert!(create(&world, CLAIMS, claim(json!("c"), "2Gi")).is_ok());
    assert_rejected(
        create(&world, CLAIMS, claim(json!("c"), "3Gi")),
        "maximum storage usage per PersistentVolumeClaim is 2Gi, but request is 3Gi",
    );
    assert_rejected(
        create(&world, CLAIMS, claim(json!("c"), "1Mi")),
        "minimum storage usage per PersistentVolumeClaim is 1Gi, but request is 1Mi",
    );
    // An existing claim above the limit stays valid, but a new size must be within the limit.
    let update = |new: Value| admit(&world, &admin(), AdmissionOperation::Update, CLAIMS, new, Some(&bound), 1);
    assert_eq!(update(bound.clone()), Ok(bound.clone()));
    let mut larger = bound.clone();
    meta::set(&mut larger, &["spec", "resources", "requests", "storage"], "4Gi".into());
    assert_rejected(update(larger), "maximum storage usage per PersistentVolumeClaim is 2Gi, but request is 4Gi");
}

/// The resources of an existing pod change only through a resize.
#[test]
fn limit_ranges_apply_to_resized_pods() {
    let mut world = ControllerTestHarness::new();
    world.create(LIMIT_RANGES, range(json!([{"type": "Container", "max": {"cpu": "1"}}])));
    let asks =
        |cpu: &str| pod(json!({"containers": [{"name": "c", "image": "i:1", "resources": {"limits": {"cpu": cpu}}}]}));
    let mut large = asks("2");
    ServedKindSet::builtin().by_resource("", "pods").expect("a kind").default(&mut large);
    let update = |new: Value| admit(&world, &admin(), AdmissionOperation::Update, PODS, new, Some(&large), 1);
    assert!(update(large.clone()).is_ok(), "it was there before");
    assert_rejected(update(asks("3")), "maximum cpu usage per Container is 1, but limit is 3");
    assert!(update(asks("1")).is_ok());
}

#[test]
fn the_newest_default_class_is_taken() {
    let mut world = ControllerTestHarness::new();
    let storage = |name: &str| {
        json!({
            "metadata": {"name": name, "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
            "provisioner": "example.com/disk",
        })
    };
    let class = |world: &ControllerTestHarness, class: Value| {
        let created = create(world, CLAIMS, claim(class, "1Gi")).expect("admitted");
        created["spec"]["storageClassName"].clone()
    };
    assert_eq!(class(&world, Value::Null), "local-path");
    world.create(STORAGE_CLASSES, storage("z"));
    world.advance(std::time::Duration::from_secs(5));
    world.create(STORAGE_CLASSES, storage("b"));
    world.create(STORAGE_CLASSES, storage("a"));
    assert_eq!(class(&world, Value::Null), json!("a"));
    assert_eq!(class(&world, json!("")), json!(""), "no class is a choice");
    assert_eq!(class(&world, json!("x")), json!("x"));

    let ingress = |annotations: Value| {
        json!({
            "metadata": {"name": "i", "namespace": "default", "annotations": annotations},
            "spec": {"defaultBackend": {"service": {"name": "s", "port": {"number": 80}}}},
        })
    };
    let classes = INGRESS_CLASSES;
    let default = json!({"ingressclass.kubernetes.io/is-default-class": "true"});
    let created =
        json!({"metadata": {"name": "web", "annotations": default}, "spec": {"controller": "example.com/web"}});
    world.create(classes, created);
    let class = |annotations| {
        let created = create(&world, INGRESSES, ingress(annotations)).expect("admitted");
        created["spec"]["ingressClassName"].clone()
    };
    assert_eq!(class(json!({})), json!("web"));
    assert_eq!(class(json!({"kubernetes.io/ingress.class": "old"})), Value::Null);
}

#[test]
fn quotas_require_pods_to_specify_limited_resources() {
    let mut world = ControllerTestHarness::new();
    let hard = json!({"cpu": "9", "limits.memory": "9Gi", "pods": "9"});
    let quota =
        json!({"metadata": {"name": "q", "namespace": "default"}, "spec": {"hard": hard, "scopes": ["NotBestEffort"]}});
    world.create(RESOURCE_QUOTAS, quota);
    assert!(create(&world, PODS, pod(json!({}))).is_ok(), "not in its scope");
    let container = |name: &str, resources: Value| json!({"name": name, "image": "i:1", "resources": resources});
    let containers = json!([
        container("a", json!({"requests": {"cpu": "1"}, "limits": {"memory": "1Gi"}})),
        container("b", json!({"limits": {"memory": "1Gi"}})),
        container("c", json!({})),
    ]);
    assert_rejected(
        create(&world, PODS, pod(json!({ "containers": containers }))),
        "failed quota: q: must specify cpu for: b,c; limits.memory for: c",
    );
    assert_rejected(
        create(&world, PODS, pod(json!({"resources": {"requests": {"cpu": "1"}}}))),
        "failed quota: q: must specify limits.memory for: c",
    );
    let beyond = |name: &str, asked, taken, limit| state::ExceededQuotaLimit {
        name: name.into(),
        requested: asked,
        used: taken,
        limit,
    };
    let parts = vec![beyond("cpu", 1500, 0, 1000), beyond("requests.memory", 1 << 30, 512 << 20, 1 << 30)];
    assert_eq!(
        crate::context::QuotaMessage::new(&state::QuotaExceeded { quota_name: "q".into(), limits: parts }).to_string(),
        "exceeded quota: q, requested: cpu=1500m,requests.memory=1Gi, used: cpu=0,requests.memory=512Mi, limited: cpu=1,requests.memory=1Gi"
    );
}

#[test]
fn cluster_ips_are_allocated_and_validated() {
    let mut world = ControllerTestHarness::new();
    let created = create(&world, SERVICES, service("a", json!({"ports": [{"port": 80}]}))).expect("admitted");
    let ip: std::net::IpAddr = meta::text(&created, &["spec", "clusterIP"]).parse().expect("an address");
    assert!(world.settings.service_cidr.contains(ip));
    assert_eq!(created["spec"]["clusterIPs"], json!([ip.to_string()]));
    assert_eq!(created["spec"]["ipFamilyPolicy"], json!("SingleStack"));
    assert_eq!(
        create(&world, SERVICES, service("a", json!({"ports": [{"port": 80}]}))).expect("admitted"),
        created,
        "the same seed chooses the same address"
    );
    world.create(SERVICES, created);
    // The address is now allocated, so another Service gets a different one.
    let again = create(&world, SERVICES, service("b", json!({"ports": [{"port": 80}]}))).expect("admitted");
    assert_ne!(again["spec"]["clusterIP"], json!(ip.to_string()));
    for (spec, expected) in [
        (json!({"clusterIP": ip.to_string(), "ports": [{"port": 80}]}), "provided IP is already allocated"),
        (json!({"clusterIP": "192.0.2.1", "ports": [{"port": 80}]}), "does not match the current range"),
        (json!({"clusterIPs": ["192.0.2.1"], "ports": [{"port": 80}]}), "must be empty when `clusterIP` is not"),
        (json!({"ipFamilies": ["IPv6"], "ports": [{"port": 80}]}), "not configured on this cluster"),
        (json!({"ipFamilyPolicy": "RequireDualStack", "ports": [{"port": 80}]}), "not configured for dual-stack"),
        (json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 80}]}), "30000-32767"),
        (
            json!({"type": "ExternalName", "externalName": "a.example", "clusterIP": "None"}),
            "may not be set for ExternalName",
        ),
    ] {
        let error = create(&world, SERVICES, service("c", spec)).expect_err(expected).to_string();
        assert!(error.contains(expected), "{error}");
    }
    let headless = create(&world, SERVICES, service("d", json!({"clusterIP": "None"}))).expect("admitted");
    assert_eq!(headless["spec"]["clusterIPs"], json!(["None"]));
    assert_eq!(headless["spec"]["ipFamilies"], json!(["IPv4", "IPv6"]), "it needs no address of the cluster");
}

#[test]
fn a_service_keeps_its_addresses_when_the_families_of_the_cluster_change() {
    let single = ControllerTestHarness::new();
    let mut dual = ControllerTestHarness::new();
    dual.settings.service_cidr = "10.96.0.0/16,fd00::/64".parse().expect("ranges");
    let spec = json!({"ipFamilyPolicy": "PreferDualStack", "ports": [{"port": 80}]});
    for (before, after, count) in [(&single, &dual, 1), (&dual, &single, 2)] {
        let old = create(before, SERVICES, service("a", spec.clone())).expect("admitted");
        assert_eq!(meta::list(&old, &["spec", "clusterIPs"]).len(), count);
        let mut new = old.clone();
        new["spec"]["ports"][0]["port"] = 81.into();
        let updated = admit(after, &admin(), AdmissionOperation::Update, SERVICES, new.clone(), Some(&old), 8);
        assert_eq!(updated.expect("admitted"), new);
    }
}

#[test]
fn another_spelling_of_an_external_address_is_the_same_address() {
    let mut world = ControllerTestHarness::new();
    world.settings.network.external_ips = "2001:db8::/64".parse().expect("a range");
    world.settings.network.virtual_ip = "2001:db8::b".parse().ok();
    let external = |address: &str| service("a", json!({"externalIPs": [address], "ports": [{"port": 80}]}));
    let mut first = external("2001:db8:0::a");
    first["metadata"]["namespace"] = "kube-public".into();
    world.create(SERVICES, first);
    for (address, expected) in [("2001:DB8::A", "another namespace"), ("2001:db8::000b", "reserved")] {
        let error = create(&world, SERVICES, external(address)).expect_err(expected).to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_node_is_restricted_to_its_own_addresses_in_both_families() {
    use super::node_restriction::{check_internal_ips, may_assign_pod_ip};

    let machine = |name: &str, addresses: [&str; 2]| {
        let addresses = addresses.map(|address| json!({"type": "InternalIP", "address": address}));
        let mut node = crate::harness::node(name);
        node["status"]["addresses"] = json!(addresses);
        node["status"]["nodeInfo"] = json!({"bootID": name});
        node
    };
    let mut world = ControllerTestHarness::new();
    let mut node = machine("a", ["192.0.2.1", "2001:db8::1"]);
    node["spec"] = json!({"podCIDRs": ["10.244.1.0/24", "FD00:1:0::/64"]});
    let key = world.create(NODES, node);
    assert_eq!(world.state.allocation_holder("podcidr/fd00:1::/64"), Some(&key));

    for (host_network, own, foreign) in [(false, "fd00:1::5", "fd00:2::5"), (true, "2001:db8::1", "2001:db8::2")] {
        assert!(may_assign_pod_ip(&world.state, "a", host_network, own), "{own}");
        assert!(!may_assign_pod_ip(&world.state, "a", host_network, foreign), "{foreign}");
    }

    let report = |address: &str| check_internal_ips(&world.state, &json!({}), &machine("b", ["192.0.2.2", address]));
    assert_eq!(report("2001:db8::2"), Ok(()));
    for (address, expected) in [
        ("2001:db8::1", "belongs to node"),
        ("2001:DB8::1", "canonical"),
        ("fd00:1::5", "pod CIDR"),
        ("fe80::1", "routable"),
        ("::ffff:192.0.2.1", "routable"),
    ] {
        assert!(report(address).is_err_and(|reason| reason.contains(expected)), "{address}");
    }
}

#[test]
fn a_node_that_a_client_creates_is_tainted_as_not_ready() {
    let node = create(&ControllerTestHarness::new(), NODES, json!({"metadata": {"name": "n"}}));
    let taints = json!([{"key": "node.kubernetes.io/not-ready", "effect": "NoSchedule"}]);
    assert_eq!(node.expect("admitted")["spec"]["taints"], taints);
}

#[test]
fn a_port_of_an_external_address_belongs_to_one_namespace() {
    let mut world = ControllerTestHarness::new();
    world.settings.network.external_ips = "192.0.2.0/24".parse().expect("a range");
    world.settings.network.load_balancer_pool = "192.0.2.10-20".parse().expect("a range");
    let external =
        |address: &str, port: u16| service("a", json!({"externalIPs": [address], "ports": [{"port": port}]}));
    let mut first = external("192.0.2.3", 80);
    first["metadata"]["namespace"] = "kube-public".into();
    world.create(SERVICES, first);
    for (address, port, expected) in
        [("192.0.2.3", 80, "another namespace"), ("192.0.2.10", 80, "reserved"), ("198.51.100.1", 80, "external-ips")]
    {
        let error = create(&world, SERVICES, external(address, port)).expect_err(expected).to_string();
        assert!(error.contains(expected), "{error}");
    }
    let old = create(&world, SERVICES, external("192.0.2.3", 81)).expect("another port is free");
    let update =
        |new: &Value, old| admit(&world, &admin(), AdmissionOperation::Update, SERVICES, new.clone(), Some(old), 7);
    let mut moved = old.clone();
    moved["spec"]["ports"][0]["port"] = 80.into();
    assert!(update(&moved, &old).is_err());
    assert!(update(&moved, &moved).is_ok(), "a stored conflict does not block other changes");
}

#[test]
fn an_external_address_takes_no_reserved_or_published_port_of_a_machine() {
    let mut world = ControllerTestHarness::with_nodes(1);
    let key = state::Key::node("node-1");
    let addresses = json!([{"type": "InternalIP", "address": "192.0.2.1"}]);
    world.put(&crate::harness::with(world.object(&key), "status.addresses", addresses), &key);
    world.settings.masters.push("192.0.2.2:6443".parse().expect("an address"));
    world.settings.network.external_ips = "192.0.2.0/24".parse().expect("a range");
    let mut database = service("db", json!({"type": "LoadBalancer", "ports": [{"port": 5432}]}));
    database["metadata"]["namespace"] = "kube-public".into();
    world.create(SERVICES, database);
    world.settle();

    for (port, is_reserved) in [(22, true), (443, true), (6444, true), (30_080, true), (5432, true), (8080, false)] {
        for (address, is_machine) in [("192.0.2.1", true), ("192.0.2.2", true), ("192.0.2.3", false)] {
            let spec = json!({"externalIPs": [address], "ports": [{"port": port}]});
            let result = create(&world, SERVICES, service("a", spec));
            assert_eq!(result.is_err(), is_reserved && is_machine, "{address}:{port}");
        }
    }
}

#[test]
fn an_external_address_that_is_no_longer_allowed_stays_but_gains_no_port() {
    let mut world = ControllerTestHarness::new();
    world.settings.network.external_ips = "192.0.2.3".parse().expect("a range");
    let spec = json!({"externalIPs": ["192.0.2.3"], "ports": [{"port": 80}]});
    let old = create(&world, SERVICES, service("a", spec)).expect("allowed");
    world.settings.network.external_ips = Default::default();
    for (field, is_admitted) in [("targetPort", true), ("port", false)] {
        let mut new = old.clone();
        new["spec"]["ports"][0][field] = 81.into();
        let result = admit(&world, &admin(), AdmissionOperation::Update, SERVICES, new, Some(&old), 7);
        assert_eq!(result.is_ok(), is_admitted, "{field}");
    }
}

#[test]
fn node_ports_follow_the_service_type() {
    let mut world = ControllerTestHarness::new();
    let spec = json!({"type": "NodePort", "ports": [{"name": "t", "port": 53}, {"name": "u", "port": 53, "protocol": "UDP"}, {"name": "x", "port": 80}]});
    let created = create(&world, SERVICES, service("a", spec)).expect("admitted");
    let ports = |service: &Value| -> Vec<i64> {
        meta::list(service, &["spec", "ports"]).iter().filter_map(|port| meta::int(port, &["nodePort"])).collect()
    };
    let first = ports(&created);
    assert_eq!(first.len(), 3);
    assert_eq!(first[0], first[1], "one port number serves both protocols");
    assert!(first.iter().all(|port| (30000..=32767).contains(port)));
    world.create(SERVICES, created.clone());

    let update = |new: Value| {
        admit(&world, &admin(), AdmissionOperation::Update, SERVICES, new, Some(&created), 9).expect("admitted")
    };
    let mut applied = service("a", json!({"type": "NodePort", "ports": [{"name": "t", "port": 53}]}));
    meta::copy(&mut applied, &created, &["metadata"]);
    let kept = update(applied);
    assert_eq!(ports(&kept), [first[0]]);
    assert_eq!(kept["spec"]["clusterIP"], created["spec"]["clusterIP"]);

    let mut inner = created.clone();
    meta::set(&mut inner, &["spec", "type"], "ClusterIP".into());
    meta::remove(&mut inner, &["spec", "externalTrafficPolicy"]);
    assert_eq!(ports(&update(inner)), Vec::<i64>::new());

    let mut outer = created.clone();
    for (path, value) in [("type", json!("ExternalName")), ("externalName", json!("a.example"))] {
        meta::set(&mut outer, &["spec", path], value);
    }
    for path in ["externalTrafficPolicy", "internalTrafficPolicy"] {
        meta::remove(&mut outer, &["spec", path]);
    }
    let outer = update(outer);
    assert_eq!(meta::text(&outer, &["spec", "clusterIP"]), "");
    let services = ServedKindSet::builtin().by_resource("", "services").expect("a built-in kind");
    assert_eq!(services.allocations(&outer), Vec::<String>::new());

    let taken = service("b", json!({"type": "NodePort", "ports": [{"port": 1, "nodePort": first[2]}]}));
    let error = create(&world, SERVICES, taken).expect_err("taken").to_string();
    assert!(error.contains("provided port is already allocated"), "{error}");
}

#[test]
fn requested_node_ports_are_kept() {
    let mut world = ControllerTestHarness::new();
    let services = SERVICES;
    let balancer = |ports: Value| {
        let spec = json!({"type": "LoadBalancer", "allocateLoadBalancerNodePorts": false,
            "externalTrafficPolicy": "Local", "ports": ports});
        create(&world, services, service("lb", spec))
    };
    let ports = json!([{"name": "a", "port": 80, "nodePort": 30_080}, {"name": "b", "port": 81}]);
    let created = balancer(ports).expect("admitted");
    let node_ports = |service: &Value| -> Vec<Option<i64>> {
        meta::list(service, &["spec", "ports"]).iter().map(|port| meta::int(port, &["nodePort"])).collect()
    };
    assert_eq!(node_ports(&created), [Some(30_080), None], "only the requested node port is set");
    let checked = meta::int(&created, &["spec", "healthCheckNodePort"]);
    assert!(checked.is_some_and(|port| (30_000..32_768).contains(&port)), "{created}");
    let error = balancer(json!([{"port": 80, "nodePort": 80}])).expect_err("out of range").to_string();
    assert!(error.contains("30000-32767"), "{error}");
    let again = admit(&world, &admin(), AdmissionOperation::Update, services, created.clone(), Some(&created), 9);
    assert_eq!(again, Ok(created.clone()), "a no-op update changes nothing");

    // When a port's number changes, it keeps its node port by name. The health check node port stays too.
    let spec =
        json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local", "ports": [{"name": "a", "port": 8080}]});
    let old = create(&world, services, service("web", spec.clone())).expect("admitted");
    world.create(SERVICES, old.clone());
    let mut applied = service("web", spec);
    applied["spec"]["ports"][0]["port"] = json!(9090);
    meta::copy(&mut applied, &old, &["metadata"]);
    let new = admit(&world, &admin(), AdmissionOperation::Update, services, applied, Some(&old), 9).expect("admitted");
    assert_eq!(node_ports(&new), node_ports(&old));
    assert_eq!(new["spec"]["healthCheckNodePort"], old["spec"]["healthCheckNodePort"]);
}

#[test]
fn create_is_rejected_when_the_service_cidr_is_full() {
    let mut world = ControllerTestHarness::new();
    world.settings.service_cidr = "10.9.0.0/30".parse().expect("a network");
    let one = create(&world, SERVICES, service("a", json!({"ports": [{"port": 80}]}))).expect("admitted");
    assert_eq!(one["spec"]["clusterIP"], json!("10.9.0.2"), "the first address is the API's, the last the broadcast's");
    world.create(SERVICES, one);
    let error = create(&world, SERVICES, service("b", json!({"ports": [{"port": 80}]}))).expect_err("full");
    assert!(error.to_string().contains("range is full"), "{error}");
}

#[test]
fn a_node_cannot_change_its_spec_finalizers_or_owners() {
    let world = ControllerTestHarness::with_nodes(1);
    let old = json!({"metadata": {"name": "node-1"}, "spec": {"unschedulable": true}});
    for (path, value, is_allowed) in [
        (["metadata", "annotations"], json!({"a": "b"}), true),
        (["metadata", "finalizers"], json!(["a.example/stay"]), false),
        (["metadata", "ownerReferences"], json!([{"uid": "u"}]), false),
        (["spec", "unschedulable"], json!(false), false),
    ] {
        let mut new = old.clone();
        meta::set(&mut new, &path, value);
        let admitted =
            admit(&world, &UserIdentity::node("node-1"), AdmissionOperation::Update, NODES, new, Some(&old), 1);
        assert_eq!(admitted.is_ok(), is_allowed, "{path:?}");
    }
}

#[test]
fn only_its_node_can_create_a_mirror_pod() {
    let world = ControllerTestHarness::with_nodes(1);
    let mut pod = crate::harness::pod("p", json!({"nodeName": "node-1"}));
    pod["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "the uid of another's pod"});
    let may = |user| admit(&world, &user, AdmissionOperation::Create, PODS, pod.clone(), None, 1).is_ok();
    assert_eq!([UserIdentity::node("node-1"), UserIdentity::node("node-2"), admin()].map(may), [true, false, false]);
}

#[test]
fn a_node_can_set_only_kubelet_labels() {
    let world = ControllerTestHarness::with_nodes(1);
    let node = UserIdentity::node("node-1");
    let labelled = |labels: Value| json!({"metadata": {"name": "node-1", "labels": labels}});
    for (label, is_allowed) in [
        ("kubernetes.io/hostname", true),
        ("node.kubernetes.io/instance-type", true),
        ("kubelet.kubernetes.io/anything", true),
        ("a.node.kubernetes.io/x", true),
        ("topology.kubernetes.io/zone", true),
        ("disk", true),
        ("example.com/disk", true),
        ("notkubernetes.io/x", true),
        ("node-role.kubernetes.io/control-plane", false),
        ("kubernetes.io/role", false),
        ("scheduling.k8s.io/x", false),
        ("node-restriction.kubernetes.io/pci", false),
        ("example.com.node-restriction.kubernetes.io/pci", false),
    ] {
        let with = labelled(json!({label: "node-1"}));
        let without = labelled(json!({}));
        let is_admitted = |user: &UserIdentity, operation, object: &Value, old: Option<&Value>| {
            admit(&world, user, operation, NODES, object.clone(), old, 1).is_ok()
        };
        assert_eq!(is_admitted(&node, AdmissionOperation::Create, &with, None), is_allowed, "{label}");
        assert_eq!(is_admitted(&node, AdmissionOperation::Update, &with, Some(&without)), is_allowed, "{label}");
        assert_eq!(is_admitted(&node, AdmissionOperation::Update, &without, Some(&with)), is_allowed, "{label}");
        assert!(is_admitted(&node, AdmissionOperation::Update, &with, Some(&with)), "{label} stays");
        assert!(is_admitted(&admin(), AdmissionOperation::Update, &with, Some(&without)), "{label}");
    }
}

#[test]
fn a_node_cannot_end_its_exclusion_from_load_balancers() {
    let world = ControllerTestHarness::with_nodes(1);
    let node = UserIdentity::node("node-1");
    let label = crate::network::node_addresses::EXCLUDED_LABEL;
    let included = json!({"metadata": {"name": "node-1"}});
    let excluded = json!({"metadata": {"name": "node-1", "labels": {label: ""}}});
    for (old, new, is_allowed) in [(&included, &excluded, true), (&excluded, &included, false)] {
        let admitted = admit(&world, &node, AdmissionOperation::Update, NODES, new.clone(), Some(old), 1);
        assert_eq!(admitted.is_ok(), is_allowed, "{new}");
    }
}

#[test]
fn a_node_can_write_only_its_own_objects() {
    let world = ControllerTestHarness::with_nodes(2);
    let node = UserIdentity::node("node-1");
    let pod = |bound: &str| json!({"metadata": {"name": "p", "namespace": "default"}, "spec": {"nodeName": bound, "containers": [{"name": "c", "image": "i"}]}});
    let named = |name: &str| json!({"metadata": {"name": name}});
    let lease = |namespace: &str, name: &str| json!({"metadata": {"name": name, "namespace": namespace}});
    let tainted = json!({"metadata": {"name": "node-1"}, "spec": {"taints": [{"key": "a", "effect": "NoSchedule"}]}});
    let leases = LEASES;
    use AdmissionOperation::{Create, Delete, Update};
    for (operation, resource, object, old, is_allowed) in [
        (Create, NODES, named("node-1"), None, true),
        (Create, NODES, named("node-2"), None, false),
        (Update, NODES, named("node-1"), Some(tainted.clone()), false),
        (Update, NODES, tainted.clone(), Some(tainted), true),
        (Create, PODS, pod("node-1"), None, false),
        (Delete, PODS, pod("node-1"), None, true),
        (Delete, PODS, pod("node-2"), None, false),
        (Create, leases, lease("kube-node-lease", "node-1"), None, true),
        (Create, leases, lease("kube-node-lease", "node-2"), None, false),
        (Create, leases, lease("default", "node-1"), None, false),
    ] {
        let result = admit(&world, &node, operation, resource, object.clone(), old.as_ref(), 1);
        assert_eq!(result.is_ok(), is_allowed, "{operation:?} {resource:?} {object}: {result:?}");
    }
}

#[test]
fn node_restrictions_apply_to_api_requests() {
    let world = ControllerTestHarness::with_nodes(2);
    let node = json!({"metadata": {"name": "node-1"}});
    let pod = json!({"metadata": {"name": "p", "namespace": "default"}, "spec": {"nodeName": "node-1"}});
    let event = json!({"metadata": {"name": "e", "namespace": "default"}, "source": {"host": "node-1"},
        "involvedObject": {"kind": "Node", "name": "node-1"}});
    for (resource, old, path, value, is_allowed) in [
        ("nodes", &node, ["metadata", "annotations"], json!({"hactl.io/wireguard-key": "k"}), false),
        ("nodes", &node, ["metadata", "labels"], json!({"kubernetes.io/hostname": "node-2"}), false),
        ("nodes", &node, ["metadata", "labels"], json!({"hactl.io/pool": "a"}), false),
        ("nodes", &node, ["spec", "providerID"], json!("i-1"), false),
        ("nodes", &node, ["status", "addresses"], json!([{"type": "ExternalIP", "address": "169.254.0.1"}]), false),
        ("nodes", &node, ["status", "addresses"], json!([{"type": "InternalIP", "address": "169.254.0.1"}]), false),
        ("nodes", &node, ["status", "addresses"], json!([{"type": "InternalIP", "address": "127.0.0.1"}]), true),
        ("pods", &pod, ["status", "podIP"], json!("127.0.0.1"), false),
        ("pods", &pod, ["metadata", "finalizers"], json!(["a.example/stay"]), false),
        ("pods", &pod, ["status", "phase"], json!("Running"), true),
        ("events", &event, ["involvedObject", "name"], json!("node-2"), false),
        ("events", &event, ["involvedObject", "kind"], json!("Deployment"), false),
        ("events", &event, ["series", "lastObservedTime"], json!("2999-01-01T00:00:00Z"), false),
        ("events", &event, ["source", "component"], json!("kubelet"), true),
    ] {
        let mut new = old.clone();
        meta::set(&mut new, &path, value);
        let kind = objects::ServedKindSet::builtin().by_resource("", resource).expect("a kind");
        let request = AdmissionRequest {
            kind,
            subresource: "",
            operation: AdmissionOperation::Update,
            object: &mut new,
            old: Some(old),
            user: &UserIdentity::node("node-1"),
            now: world.now,
            seed: 1,
            settings: &world.settings,
            services: &world.services,
        };
        assert_eq!(
            super::node_restriction::restrict(&request, &world.state).is_ok(),
            is_allowed,
            "{resource} {path:?}"
        );
    }
}

#[test]
fn admin_access_to_devices_requires_a_labelled_namespace() {
    let mut world = ControllerTestHarness::new();
    let labels = json!({"resource.kubernetes.io/admin-access": "true"});
    world.create(NAMESPACES, json!({"metadata": {"name": "trusted", "labels": labels}}));
    let claim =
        json!({"devices": {"requests": [{"name": "a", "exactly": {"deviceClassName": "c", "adminAccess": true}}]}});
    for (resource, spec) in [(RESOURCE_CLAIMS, claim.clone()), (RESOURCE_CLAIM_TEMPLATES, json!({"spec": claim}))] {
        let create_in = |namespace: &str| {
            let object = json!({"metadata": {"namespace": namespace, "name": "a"}, "spec": spec});
            create(&world, resource, object)
        };
        create_in("trusted").expect("admitted");
        let error = create_in("default").expect_err("rejected").to_string();
        assert!(error.starts_with("spec.devices.requests[0].adminAccess: Forbidden"), "{error}");
    }
}
