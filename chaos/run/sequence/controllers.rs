//! Measures how soon the controllers act after the leader was killed.

use std::time::Duration;

use anyhow::{Context, Result};
use control::object::json::items;
use http::Method;
use serde_json::{Value, json};

use crate::run::clients::ApiRequestError;
use crate::run::history::Micros;
use crate::run::{RECOVERY_TIMEOUT, RunningChaosTest};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Creates a Deployment, and returns the time from the next acknowledged write of a client until it has a pod.
///
/// # Errors
/// When no pod appears, or no client's write is acknowledged.
pub async fn measure_delay(session: &RunningChaosTest) -> Result<Micros> {
    let history = &session.context.history;
    let killed = history.now();
    let name = format!("failover-{killed}");
    let deployments = format!("/apis/apps/v1/namespaces/{}/deployments", session.namespace);
    let pods = format!("/api/v1/namespaces/{}/pods?labelSelector=app%3D{name}", session.namespace);
    let object = deployment(&name);

    // Requests to the killed master fail, so each attempt uses the next one.
    let poll = async {
        let mut is_created = false;
        loop {
            for client in session.context.master_clients.0.iter() {
                if !is_created {
                    let response = client.request(Method::POST, &deployments, Some(&object)).await;
                    is_created = matches!(response, Ok(_) | Err(ApiRequestError::Rejected(409, _)));
                }
                let has_pod = client.get(&pods).await.is_ok_and(|list| !items(&list, "items").is_empty());
                if has_pod && let Some(first_write) = history.accepted_after(killed) {
                    return history.now() - first_write;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    };
    tokio::time::timeout(RECOVERY_TIMEOUT, poll).await.context("a new Deployment got no pod, or writes did not resume")
}

fn deployment(name: &str) -> Value {
    let labels = json!({"app": name});
    let pod = json!({"containers": [{"name": "sample", "image": "hactl.local/sample:1"}]});
    let spec = json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}});
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": spec})
}
