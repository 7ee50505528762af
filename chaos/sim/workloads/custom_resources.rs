//! The `custom-resources` workload: clients create, change and delete CustomResourceDefinitions whose kind names clash,
//! and write objects of each other's definitions, through any master's API server.
//!
//! `control::invariants` checks the objects against their definitions. This file checks that every master serves a
//! definition as soon as its create has returned.

use std::sync::Arc;

use http::Method;
use serde_json::{Value, json};

use crate::SeededRng;
use crate::sim::cluster::SimCluster;

const GROUP: &str = "example.com";
/// The plural and the kind name of each client's definition.
const DEFINITIONS: [(&str, &str); 3] = [("widgets", "Widget"), ("gadgets", "Widget"), ("gizmos", "Gizmo")];
const DEFINITIONS_PATH: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const VERSIONS: [&str; 2] = ["v1", "v2"];
const OBJECTS: u64 = 4;
/// Maximum number of requests between the creation and the deletion of a definition.
const MAX_STEPS: u64 = 12;
const THINK_MS: u64 = 1500;

/// Runs the clients until the workloads are stopped. Does nothing in a cluster without nodes.
pub async fn run(cluster: Arc<SimCluster>, mut random: SeededRng) {
    if cluster.nodes.ids().is_empty() {
        return;
    }
    let clients = DEFINITIONS.map(|(plural, kind)| client(cluster.clone(), random.fork(), plural, kind));
    futures::future::join_all(clients).await;
}

async fn client(cluster: Arc<SimCluster>, mut random: SeededRng, plural: &str, kind: &str) {
    let path = format!("{DEFINITIONS_PATH}/{plural}.{GROUP}");
    while !cluster.stop_workloads.is_cancelled() {
        let mut definition = objects::example_definition(GROUP, kind, plural);
        definition["spec"]["versions"] = versions(VERSIONS[0]);
        let (status, created) = request(&cluster, &mut random, Method::POST, DEFINITIONS_PATH, Some(definition)).await;
        let is_established = |condition: &Value| condition["type"] == "Established" && condition["status"] == "True";
        if status == 201 && objects::meta::list(&created, &["status", "conditions"]).iter().any(is_established) {
            let list = format!("/apis/{GROUP}/v2/{plural}");
            if request(&cluster, &mut random, Method::GET, &list, None).await.0 == 404 {
                cluster.checker.report_violation("a created definition is served", format!("{list} is not found"));
            }
        }
        for _ in 0..random.between(1, MAX_STEPS + 1) {
            cluster.think(random.between(0, THINK_MS)).await;
            if cluster.stop_workloads.is_cancelled() {
                return;
            }
            let (method, path, body) = step(&mut random, &path);
            request(&cluster, &mut random, method, &path, body).await;
        }
        // The UID keeps a delayed request from deleting the next definition of this name.
        if let (200, stored) = request(&cluster, &mut random, Method::GET, &path, None).await {
            let options = json!({"preconditions": {"uid": stored["metadata"]["uid"]}});
            request(&cluster, &mut random, Method::DELETE, &path, Some(options)).await;
        }
        cluster.think(random.between(0, THINK_MS)).await;
    }
}

fn versions(storage: &str) -> Value {
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    VERSIONS
        .iter()
        .map(|name| json!({"name": name, "served": true, "storage": *name == storage, "schema": schema}))
        .collect()
}

fn step(random: &mut SeededRng, own_definition: &str) -> (Method, String, Option<Value>) {
    let (plural, kind) = DEFINITIONS[random.between(0, DEFINITIONS.len() as u64) as usize];
    let version = VERSIONS[random.between(0, VERSIONS.len() as u64) as usize];
    let collection = format!("/apis/{GROUP}/{version}/namespaces/default/{plural}");
    let name = format!("o{}", random.between(0, OBJECTS));
    match random.between(0, 8) {
        0 => (Method::PATCH, own_definition.to_owned(), Some(json!({"spec": {"versions": versions(version)}}))),
        1 => (Method::DELETE, format!("{collection}/{name}"), None),
        2 | 3 => (Method::PATCH, format!("{collection}/{name}"), Some(json!({"size": random.between(0, 100)}))),
        _ => {
            let object = json!({"apiVersion": format!("{GROUP}/{version}"), "kind": kind, "metadata": {"name": name}});
            (Method::POST, collection, Some(object))
        }
    }
}

/// Sends a request to a random master. The status is 0 if no master responds.
async fn request(
    cluster: &SimCluster,
    random: &mut SeededRng,
    method: Method,
    path: &str,
    body: Option<Value>,
) -> (u16, Value) {
    let processes = cluster.processes();
    let Some((id, process)) = random.pick(&processes) else { return (0, Value::Null) };
    let response = tokio::select! {
        biased;
        () = process.shutdown.cancelled() => (0, Value::Null),
        response = process.control_plane.request(method.clone(), path, body.as_ref()) => response,
    };
    cluster.trace.log(format_args!("{method} {path} at m{id}: {}", response.0));
    response
}
