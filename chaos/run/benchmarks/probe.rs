//! A write-only workload that is fast enough to reveal short write gaps. Each client repeatedly replaces its own
//! object, switches master after a failure, and retries each write until it is accepted.

use std::time::{Duration, Instant};

use http::Method;
use serde_json::{Value, json};

use crate::run::clients::{ApiRequestError, WorkloadClient, revision};
use crate::run::history::{ClientRequest, Outcome};
use crate::run::workloads::Workload;

/// Range of the pause between two writes, in milliseconds.
const PACE_MS: (u64, u64) = (4, 6);
/// Time after which a write is no longer retried and counts as failed.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before a write is retried.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// The workload that writes continuously during availability benchmarks.
pub static PROBE: Workload = Workload {
    name: "probe",
    about: "writes, one after the other, each repeated until it is accepted",
    clients: 3,
    stops_last: false,
    run: |client| Box::pin(run(client)),
    finish: |_| Box::pin(async {}),
};

async fn run(client: &mut WorkloadClient) {
    let name = format!("probe-{}", client.number);
    while !client.is_stopped() {
        let value = client.unique().to_string();
        let on = &client.master_client().master;
        let number =
            client.history.begin(client.workload, &client.name, on, &name, ClientRequest::Write(value.clone()));
        let outcome = write_with_retries(client, &name, &value).await;
        client.history.end(number, outcome);
        client.pause(PACE_MS.0, PACE_MS.1).await;
    }
}

async fn write_with_retries(client: &mut WorkloadClient, name: &str, value: &str) -> Outcome {
    let object: Value = json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": { "name": name, "namespace": client.namespace }, "data": { "value": value },
    });
    let since = Instant::now();
    let mut missing = false;
    loop {
        let (method, path) = if missing {
            (Method::POST, client.path("configmaps", ""))
        } else {
            (Method::PUT, client.path("configmaps", name))
        };
        let error = match client.master_client().request(method, &path, Some(&object)).await {
            Ok(response) => return Outcome::Done(revision(&response)),
            Err(error) => error,
        };
        match &error {
            ApiRequestError::Rejected(404, _) => missing = true,
            ApiRequestError::Rejected(409, _) if missing => missing = false,
            _ if since.elapsed() > WRITE_TIMEOUT => return error.outcome(),
            _ => {
                client.switch_master();
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}
