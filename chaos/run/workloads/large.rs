//! Two clients that put pressure on the masters' memory with large objects, each in a namespace of its own: `hoard`
//! fills the store, and `churn` fills the history. The `memory` checkers evaluate the result.

use http::Method;
use serde_json::{Value, json};

use super::{create, delete_namespace, replace};
use crate::run::clients::{ApiRequestError, WorkloadClient};
use crate::run::history::{ClientRequest, Outcome};

/// The name of the workload that fills the store. With it, each master has a memory limit.
pub const HOARD: &str = "hoard";
/// The name of the workload that rewrites large objects.
pub const CHURN: &str = "churn";
/// Size of the data of each object.
pub const LARGE_BYTES: usize = 1_000_000;
/// Number of objects that `hoard` deletes each time that the store is full.
const FREED_OBJECTS: usize = 8;
const CHURNED_OBJECTS: u64 = 4;

/// Creates objects until the store is full. Then it deletes a few, and fills the store again.
pub async fn hoard(client: &mut WorkloadClient) {
    enter_namespace(client).await;
    let mut stored = Vec::new();
    while !client.is_stopped() {
        let name = format!("{HOARD}-{}", client.unique());
        let request = create(client, "configmaps", large_object(&name, 0));
        let outcome = client.write(&name, ClientRequest::Create(name.clone()), request).await;
        if outcome.is_ok() {
            stored.push(name);
        }

        if outcome.is_insufficient_storage() {
            // The store stays full for a while, so that faults find it so.
            client.pause(1_000, 4_000).await;
            for name in stored.split_off(stored.len().saturating_sub(FREED_OBJECTS)) {
                let request = (Method::DELETE, client.path("configmaps", &name), None);
                client.write(&name, ClientRequest::Delete, request).await;
            }
        }
    }
}

/// Replaces a few objects again and again, without changing their size.
pub async fn churn(client: &mut WorkloadClient) {
    enter_namespace(client).await;
    while !client.is_stopped() {
        let name = format!("{CHURN}-{}", client.random.between(0, CHURNED_OBJECTS));
        let value = client.unique();
        let request = replace(client, "configmaps", &name, large_object(&name, value), None);
        let outcome = client.write(&name, ClientRequest::Write(value.to_string()), request).await;
        if matches!(outcome, Outcome::Rejected(_)) {
            let request = create(client, "configmaps", large_object(&name, value));
            client.write(&name, ClientRequest::Create(value.to_string()), request).await;
        }
        client.pause(5, 25).await;
    }
}

/// Deletes the workload's namespace with its objects, which must work in a full store.
pub async fn clean_up(client: &mut WorkloadClient) {
    delete_namespace(client, &namespace(client)).await;
}

fn namespace(client: &WorkloadClient) -> String {
    format!("{}-{}", client.namespace, client.workload)
}

/// Creates the workload's namespace, and makes the client use it.
async fn enter_namespace(client: &mut WorkloadClient) {
    client.namespace = namespace(client);
    let object = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": client.namespace}});
    while !client.is_stopped() {
        let created = client.master_client().request(Method::POST, "/api/v1/namespaces", Some(&object)).await;
        if matches!(created, Ok(_) | Err(ApiRequestError::Rejected(409, _))) {
            return;
        }
        client.fail_over().await;
    }
}

fn large_object(name: &str, value: u64) -> Value {
    let data = format!("{value:020}").repeat(LARGE_BYTES / 20);
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"value": data}})
}
