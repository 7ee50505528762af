//! The `append` workload: lists of numbers. An append reads the list and replaces exactly that version with a longer
//! one.

use serde_json::Value;

use super::{config_map, create, generation, read_all, replace};
use crate::run::clients::WorkloadClient;
use crate::run::history::{ClientRequest, Outcome};

const LISTS: u64 = 2;
const KEY: &str = "items";

/// Reads random lists and appends unique numbers to them until stopped.
pub async fn run(client: &mut WorkloadClient) {
    while !client.is_stopped() {
        let name = format!("list-{}-{}", generation(client), client.random.between(0, LISTS));
        let path = client.path("configmaps", &name);
        let (outcome, current_object) = client.read(&name, path, items).await;
        if let Outcome::Value(items, _) = outcome
            && client.random.between(0, 3) > 0
        {
            let number = client.unique();
            let request = match items {
                None => create(client, "configmaps", config_map(client, &name, KEY, &number.to_string())),
                Some(items) => {
                    let longer = config_map(client, &name, KEY, &format!("{items},{number}"));
                    replace(client, "configmaps", &name, longer, Some(&current_object))
                }
            };
            client.write(&name, ClientRequest::Append(number), request).await;
        }
        client.pause(20, 120).await;
    }
}

fn items(object: &Value) -> Option<String> {
    object["data"][KEY].as_str().map(str::to_owned)
}

/// Reads every list one last time.
pub async fn finish(client: &mut WorkloadClient) {
    read_all(client, |client, name| {
        Box::pin(async move { client.read(name, client.path("configmaps", name), items).await.0 })
    })
    .await;
}
