//! The `statefulsets`, `daemonsets` and `jobs` workloads. Their pods run hactl's built-in sample image, so no registry
//! is needed.

use control::object::json::{items, text};
use http::Method;
use serde_json::{Value, json};

use super::create;
use crate::controllers::{check_converged, daemon_set, is_complete, job, stateful_set};
use crate::run::clients::WorkloadClient;
use crate::run::history::{ClientRequest, Outcome};

const IMAGE: &str = "hactl.local/sample:1";
const MAX_REPLICAS: u64 = 3;
const MAX_COMPLETIONS: u64 = 3;

/// Scales and rolls out the client's StatefulSet until stopped. Every second client's set is Parallel.
pub async fn stateful_sets(client: &mut WorkloadClient) {
    let name = format!("db-{}", client.number);
    let mut template = 1;
    while !client.is_stopped() {
        let replicas = client.random.between(1, MAX_REPLICAS + 1);
        template += client.random.between(0, 2);
        let call = ClientRequest::Scale(u32::try_from(replicas).unwrap_or(1), template);
        let set = stateful_set(&name, IMAGE, template, replicas, client.number % 2 == 1);
        apply(client, "statefulsets", &name, call, set).await;
        client.pause(2_000, 8_000).await;
    }
}

/// Rolls out a DaemonSet repeatedly until stopped.
pub async fn daemon_sets(client: &mut WorkloadClient) {
    while !client.is_stopped() {
        let template = client.unique();
        let call = ClientRequest::Write(template.to_string());
        apply(client, "daemonsets", "agent", call, daemon_set("agent", IMAGE, template)).await;
        client.pause(3_000, 10_000).await;
    }
}

/// Replaces an object, or creates it if it does not exist.
pub(super) async fn apply(client: &mut WorkloadClient, resource: &str, name: &str, call: ClientRequest, object: Value) {
    let path = client.path(resource, name);
    let mut outcome = client.write(name, call.clone(), (Method::PUT, path, Some(object.clone()))).await;
    if matches!(&outcome, Outcome::Rejected(message) if message.starts_with("404")) {
        outcome = client.write(name, call, create(client, resource, object)).await;
    }
    if let Outcome::Rejected(message) = outcome
        && message.starts_with("422")
    {
        client.history.record_violation(format!("the valid object {resource}/{name} was rejected: {message}"));
    }
}

/// Runs one Job after another until stopped. A Job is checked and deleted only when it is complete, so one that is
/// stuck remains until the end.
pub async fn jobs(client: &mut WorkloadClient) {
    let environment = json!([{ "name": "EXIT_AFTER", "value": "1" }, { "name": "EXIT_CODE", "value": "0" }]);
    let container = json!({ "name": "task", "image": IMAGE, "env": environment });
    while !client.is_stopped() {
        let listed = client.master_client().get(&client.path("jobs", "")).await;
        match listed {
            Ok(list) if items(&list, "items").iter().all(is_complete) => {
                for complete in items(&list, "items") {
                    check_and_delete(client, complete).await;
                }
                let name = format!("task-{}", client.unique());
                let completions = client.random.between(1, MAX_COMPLETIONS + 1);
                let object = job(&name, &container, completions, client.random.between(0, 2) == 0);
                client.write(&name, ClientRequest::Create(name.clone()), create(client, "jobs", object)).await;
            }
            Ok(_) => {}
            Err(_) => client.fail_over().await,
        }
        client.pause(1_000, 4_000).await;
    }
}

/// Records the verdict on a complete Job and deletes it. After a failed request, the Job is found again later.
async fn check_and_delete(client: &WorkloadClient, job: &Value) {
    let name = text(job, "metadata.name");
    let Ok(pods) = client.master_client().get(&client.path("pods", "")).await else { return };
    let difference = check_converged("jobs", job, items(&pods, "items"), &[]).err();
    client.history.record().completed_jobs.entry(name.to_owned()).or_insert(difference);
    let path = format!("{}?propagationPolicy=Background", client.path("jobs", name));
    let _ = client.master_client().request(Method::DELETE, &path, None).await;
}
