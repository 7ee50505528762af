//! The `services` workload: clients compete for a few node ports by repeatedly creating a Service and deleting it.

use http::Method;
use serde_json::json;

use super::{LABEL, create, generation};
use crate::run::clients::WorkloadClient;
use crate::run::history::{ClientRequest, Outcome};

/// The range of node ports that all clients request.
const PORTS: (u64, u64) = (31_100, 31_104);

/// Creates and deletes NodePort Services until stopped.
pub async fn run(client: &mut WorkloadClient) {
    let mut held: Option<String> = None;
    while !client.is_stopped() {
        if let Some(name) = held.take() {
            let request = (Method::DELETE, client.path("services", &name), None);
            match client.write(&name, ClientRequest::Delete, request).await {
                Outcome::Failed(_) | Outcome::Unknown(_) => held = Some(name),
                _ => {}
            }
        } else {
            let name = format!("service-{}-{}", generation(client), client.unique());
            let port = client.random.between(PORTS.0, PORTS.1);
            let object = json!({
                "apiVersion": "v1", "kind": "Service",
                "metadata": { "name": name, "namespace": client.namespace, "labels": { LABEL: client.workload } },
                "spec": { "type": "NodePort", "ports": [{ "port": 80, "nodePort": port }] },
            });
            match client.write(&name, ClientRequest::Create(port.to_string()), create(client, "services", object)).await
            {
                Outcome::Rejected(_) | Outcome::Failed(_) => {}
                // After an unknown outcome the Service may exist, so delete it too.
                _ => held = Some(name),
            }
        }
        client.pause(50, 400).await;
    }
}
