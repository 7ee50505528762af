//! The `writers` workload: writes through every master, often enough to reveal a short pause.

use super::config_map;
use super::controllers::apply;
use crate::run::clients::WorkloadClient;
use crate::run::history::ClientRequest;

/// Replaces the client's own ConfigMap until stopped. The client stays with its master, so that a frozen master cannot
/// hold the requests of all clients.
pub async fn run(client: &mut WorkloadClient) {
    client.pin();
    let name = client.name.clone();
    while !client.is_stopped() {
        let value = client.unique().to_string();
        let object = config_map(client, &name, "value", &value);
        apply(client, "configmaps", &name, ClientRequest::Write(value), object).await;
        client.pause(8, 16).await;
    }
}
