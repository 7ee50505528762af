//! A hostile tenant, and a bystander that measures how long its pods take to start.
//!
//! The tenant has the role `edit` in a namespace that enforces `restricted` and has a pod quota. It creates the objects
//! of one attack, leaves them for a few seconds, deletes them, and continues with the next attack. The API may reject
//! any of them. The `tenants` checkers evaluate the result.

use std::time::Duration;

use http::Method;
use serde_json::{Value, json};

use super::delete_namespace;
use crate::run::clients::{ApiRequestError, WorkloadClient};
use crate::run::history::StartupSample;
use crate::run::observe::is_ready;

/// The name of the tenant's workload.
pub const HOSTILE_TENANT: &str = "hostile-tenant";
const USER: &str = "chaos-tenant";
const IMAGE: &str = "hactl.local/sample:1";
/// The tenant's pod quota. Without a quota, a tenant could legitimately fill the nodes.
const POD_QUOTA: &str = "6";
/// How long the bystander waits for one pod.
const POD_START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A function that returns the objects of one attack for a seed.
type AttackGeneratorFn = fn(u64) -> Vec<Value>;

const ATTACKS: &[AttackGeneratorFn] =
    &[doubling_variables, extreme_objects, large_policy, large_template, extreme_objects, large_volumes, image_path];

fn namespace(client: &WorkloadClient) -> String {
    format!("{}-hostile", client.namespace)
}

fn object(api_version: &str, kind: &str, name: &str, field: &str, value: Value) -> Value {
    json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": name}, field: value})
}

/// Returns a pod whose only container has the given fields.
fn pod(name: &str, mut container: Value) -> Value {
    container["name"] = "main".into();
    let mut pod = object("v1", "Pod", name, "spec", json!({"containers": [container]}));
    confine(&mut pod);
    pod
}

/// Makes every pod template in `value` pass `restricted`. Removes what would reach beyond the cluster's own machines or
/// outlast the run.
fn confine(value: &mut Value) {
    if value["containers"].is_array() {
        value["terminationGracePeriodSeconds"] = 1.into();
        value["securityContext"] =
            json!({"runAsNonRoot": true, "runAsUser": 1000, "seccompProfile": {"type": "RuntimeDefault"}});
        for list in ["containers", "initContainers"] {
            for container in value.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
                (container["image"], container["imagePullPolicy"]) = (IMAGE.into(), "IfNotPresent".into());
                container["securityContext"] =
                    json!({"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}});
            }
        }
    }
    match value {
        Value::Array(items) => items.iter_mut().for_each(confine),
        Value::Object(fields) => {
            fields.retain(|name, _| !["finalizers", "ownerReferences", "externalIPs", "host"].contains(&name.as_str()));
            fields.values_mut().for_each(confine);
        }
        _ => {}
    }
}

fn doubling_variables(_seed: u64) -> Vec<Value> {
    let variable = |number: u32| match number {
        0 => json!({"name": "V0", "value": "x"}),
        _ => json!({"name": format!("V{number}"), "value": format!("$(V{0})$(V{0})", number - 1)}),
    };
    vec![pod("doubling", json!({"env": Vec::from_iter((0..29).map(variable))}))]
}

fn large_volumes(_seed: u64) -> Vec<Value> {
    let names = Vec::from_iter((0..70).map(|number| format!("large-{number}")));
    let mut user = pod("large-volumes", json!({}));
    user["spec"]["volumes"] = names.iter().map(|name| json!({"name": name, "configMap": {"name": name}})).collect();
    let maps = names.iter().map(|name| object("v1", "ConfigMap", name, "data", json!({"f": "x".repeat(1_000_000)})));
    maps.chain([user]).collect()
}

fn large_policy(_seed: u64) -> Vec<Value> {
    let variables = Vec::from_iter((0..10_000).map(|number| json!({"name": format!("V{number}"), "value": "x"})));
    let ports = Vec::from_iter((0..10_000).map(|number| json!({"port": format!("p{number}")})));
    let spec = json!({"podSelector": {}, "ingress": [{"ports": ports}]});
    vec![pod("wide", json!({"env": variables})), object("networking.k8s.io/v1", "NetworkPolicy", "ports", "spec", spec)]
}

fn large_template(_seed: u64) -> Vec<Value> {
    let pod = pod("many", json!({"args": ["x".repeat(1_000_000)]}));
    let labels = json!({"app": "many"});
    let template = json!({"metadata": {"labels": labels}, "spec": pod["spec"]});
    let spec = json!({"replicas": i32::MAX, "selector": {"matchLabels": labels}, "template": template});
    vec![object("apps/v1", "ReplicaSet", "many", "spec", spec)]
}

fn image_path(_seed: u64) -> Vec<Value> {
    let mut pod = pod("image-path", json!({}));
    let container = &mut pod["spec"]["containers"][0];
    (container["image"], container["imagePullPolicy"]) = ("../containers/json?all=1#".into(), "Never".into());
    vec![pod]
}

fn extreme_objects(seed: u64) -> Vec<Value> {
    let namespaced = objects::extreme::scene(seed).into_iter().filter(|one| one.kind.namespaced);
    let as_new = |mut object: Value| {
        if let Some(metadata) = object["metadata"].as_object_mut() {
            metadata.retain(|name, _| ["name", "labels", "annotations"].contains(&name.as_str()));
        }
        confine(&mut object);
        object
    };
    namespaced.map(|one| as_new(one.object)).collect()
}

/// Returns the path of the collection that `object` belongs to in `namespace`.
fn collection(namespace: &str, object: &Value) -> Option<String> {
    let api_version = object["apiVersion"].as_str()?;
    let kind = objects::ServedKindSet::builtin().by_api_version(api_version, object["kind"].as_str()?)?;
    let prefix = if api_version == "v1" { "api" } else { "apis" };
    Some(format!("/{prefix}/{api_version}/namespaces/{namespace}/{}", kind.plural))
}

/// Creates the tenant's namespace, rights and quota.
async fn set_up(client: &WorkloadClient) -> Result<(), ApiRequestError> {
    let name = namespace(client);
    let labels = json!({"pod-security.kubernetes.io/enforce": "restricted"});
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}});
    client.master_client().request(Method::POST, "/api/v1/namespaces", Some(&namespace)).await?;
    let role = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "edit"});
    let mut binding = object("rbac.authorization.k8s.io/v1", "RoleBinding", "tenant", "roleRef", role);
    binding["subjects"] = json!([{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": USER}]);
    for object in [binding, object("v1", "ResourceQuota", "tenant", "spec", json!({"hard": {"pods": POD_QUOTA}}))] {
        let path = collection(&name, &object).expect("both are built-in kinds");
        client.master_client().request(Method::POST, &path, Some(&object)).await?;
    }
    Ok(())
}

/// Attacks until the run stops.
pub async fn attack(client: &mut WorkloadClient) {
    if let Err(error) = set_up(client).await {
        return client.history.record_violation(format!("cannot set up the hostile tenant: {error}"));
    }
    // The bystander's first pod has to load the image, and is not checked.
    while !client.is_stopped() && client.history.record().tenants.pod_starts.is_empty() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let namespace = namespace(client);
    for attack in ATTACKS.iter().copied().cycle() {
        if client.is_stopped() {
            return;
        }
        let seed = client.random.next_u64();
        let objects = tokio::task::spawn_blocking(move || attack(seed)).await.expect("the generator does not panic");
        let mut created = Vec::new();
        for object in objects.iter().take_while(|_| !client.is_stopped()) {
            let Some(path) = collection(&namespace, object) else { continue };
            if client.master_client().request_as(Some(USER), Method::POST, &path, Some(object)).await.is_ok() {
                client.history.record().tenants.hostile_objects += 1;
                created.push(format!("{path}/{}", objects::meta::name(object)));
            }
        }
        client.pause(3_000, 6_000).await;
        for path in created.iter().rev().take_while(|_| !client.is_stopped()) {
            // An object that is not deleted only adds load, and is removed with the namespace.
            let _ = client.master_client().request_as(Some(USER), Method::DELETE, path, None).await;
        }
        client.switch_master();
    }
}

/// Deletes the tenant's namespace, which must finish whatever it holds.
pub async fn clean_up(client: &mut WorkloadClient) {
    delete_namespace(client, &namespace(client)).await;
}

/// Starts one pod after another in the run's own namespace, and records how long each takes to become Ready.
pub async fn start_pods(client: &mut WorkloadClient) {
    while !client.is_stopped() {
        let name = format!("bystander-{}", client.unique());
        let path = client.path("pods", &name);
        let object = pod(&name, json!({}));
        let begun = client.history.now();
        let start = async {
            loop {
                match client.master_client().get(&path).await {
                    Ok(pod) if is_ready(&pod) => return,
                    Err(ApiRequestError::Rejected(404, _)) => {
                        // A failed create is repeated, and counts against the pod's time.
                        let _ =
                            client.master_client().request(Method::POST, &client.path("pods", ""), Some(&object)).await;
                    }
                    _ => {}
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let is_ready = tokio::select! {
            result = tokio::time::timeout(POD_START_TIMEOUT, start) => result.is_ok(),
            () = client.stop.cancelled() => false,
        };
        let waited = client.history.now() - begun;
        client.history.record().tenants.pod_starts.push(StartupSample { name, begun, waited, is_ready });
        // A pod that stays is harmless.
        let _ = client.master_client().request(Method::DELETE, &path, None).await;
        client.switch_master();
        client.pause(500, 1_500).await;
    }
}
