//! The `leases` workload: Lease objects as locks. A free lock is acquired with the `resourceVersion` that showed it
//! free, and only its holder releases it. Locks never expire, so two holders at once always mean a bug in the store.

use serde_json::{Value, json};

use super::{LABEL, create, replace};
use crate::run::clients::WorkloadClient;
use crate::run::history::{ClientRequest, Outcome};

const LOCKS: u64 = 2;
/// Maximum number of attempts with which a stopping client releases a lock.
const MAX_RELEASE_ATTEMPTS: usize = 100;

/// Returns the name of a lock. The names change after each restore.
fn lock_name(client: &WorkloadClient, number: u64) -> String {
    format!("lock-{}-{number}", client.history.restores())
}

fn holder(lease: &Value) -> Option<String> {
    lease["spec"]["holderIdentity"].as_str().filter(|holder| !holder.is_empty()).map(str::to_owned)
}

fn lease(client: &WorkloadClient, name: &str, holder: Option<&str>, transitions: i64) -> Value {
    json!({
        "apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
        "metadata": { "name": name, "namespace": client.namespace, "labels": { LABEL: client.workload } },
        "spec": { "holderIdentity": holder, "leaseTransitions": transitions, "leaseDurationSeconds": 3600 },
    })
}

/// Acquires and releases random locks until stopped, and then releases those that it still holds.
pub async fn run(client: &mut WorkloadClient) {
    while !client.is_stopped() {
        let name = {
            let number = client.random.between(0, LOCKS);
            lock_name(client, number)
        };
        let (outcome, current_lease) = client.read(&name, client.path("leases", &name), holder).await;
        let me = client.name.clone();
        match outcome {
            Outcome::Value(None, 0) => {
                let request = create(client, "leases", lease(client, &name, Some(&me), 1));
                client.write(&name, ClientRequest::Acquire, request).await;
            }
            Outcome::Value(None, _) => {
                let transitions = current_lease["spec"]["leaseTransitions"].as_i64().unwrap_or_default() + 1;
                let taken = lease(client, &name, Some(&me), transitions);
                let request = replace(client, "leases", &name, taken, Some(&current_lease));
                client.write(&name, ClientRequest::Acquire, request).await;
            }
            // Left over from a call whose outcome was unknown, or just acquired.
            Outcome::Value(Some(holder), _) if holder == me => {
                client.pause(1, 40).await;
                release(client, &name, &current_lease).await;
            }
            _ => {}
        }
        client.pause(5, 50).await;
    }
    for number in 0..LOCKS {
        let name = lock_name(client, number);
        for _ in 0..MAX_RELEASE_ATTEMPTS {
            let (outcome, current_lease) = client.read(&name, client.path("leases", &name), holder).await;
            match outcome {
                Outcome::Value(Some(holder), _) if holder == client.name => {
                    release(client, &name, &current_lease).await
                }
                Outcome::Value(..) => break,
                _ => {}
            }
        }
    }
}

async fn release(client: &mut WorkloadClient, name: &str, current_lease: &Value) {
    let transitions = current_lease["spec"]["leaseTransitions"].as_i64().unwrap_or_default();
    let free = lease(client, name, None, transitions);
    client.write(name, ClientRequest::Release, replace(client, "leases", name, free, Some(current_lease))).await;
}
