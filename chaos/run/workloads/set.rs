//! The `set` workload: a grow-only set in which each element is an object, read with list requests.

use http::Method;
use serde_json::{Value, json};

use super::{LABEL, config_map, create, generation, read_all};
use crate::run::clients::{WorkloadClient, revision};
use crate::run::history::{ClientRequest, Outcome};

/// Number of creations between two list requests.
const LIST_EVERY: u64 = 30;
const SET: &str = "hactl.local/set";

/// Adds elements to the current set, and lists it periodically, until stopped.
pub async fn run(client: &mut WorkloadClient) {
    let mut created = 0;
    while !client.is_stopped() {
        created += 1;
        let set = format!("set-{}", generation(client));
        if created % LIST_EVERY == 0 {
            list(client, &set).await;
        }
        let name = format!("{set}-{}", client.unique());
        let mut object = config_map(client, &name, "value", &created.to_string());
        object["metadata"]["labels"][SET] = json!(set);
        client.write(&set, ClientRequest::Create(name), create(client, "configmaps", object)).await;
        client.pause(5, 25).await;
    }
}

async fn list(client: &mut WorkloadClient, set: &str) -> Outcome {
    let path = format!("{}?labelSelector={LABEL}%3D{},{SET}%3D{set}", client.path("configmaps", ""), client.workload);
    client.call(set, ClientRequest::List, (Method::GET, path, None), names).await.0
}

fn names(list: &Value) -> Outcome {
    let items = list["items"].as_array().map(Vec::as_slice).unwrap_or_default();
    let mut names: Vec<String> =
        items.iter().filter_map(|item| item["metadata"]["name"].as_str()).map(str::to_owned).collect();
    names.sort_unstable();
    Outcome::Names(names, revision(list))
}

/// Lists every set one last time.
pub async fn finish(client: &mut WorkloadClient) {
    read_all(client, |client, set| Box::pin(list(client, set))).await;
}
