//! The `deployments` workload: each client scales its own Deployment or changes its template. The pods run hactl's
//! built-in sample image, so no registry is needed.

use serde_json::{Value, json};

use super::LABEL;
use super::controllers::apply;
use crate::controllers::TEMPLATE_LABEL;
use crate::run::clients::WorkloadClient;
use crate::run::history::ClientRequest;

const MAX_REPLICAS: u64 = 4;

/// Scales and rolls out the client's Deployment until stopped.
pub async fn run(client: &mut WorkloadClient) {
    let name = format!("web-{}", client.number);
    let mut template = 1;
    while !client.is_stopped() {
        let replicas = client.random.between(1, MAX_REPLICAS + 1);
        if client.random.between(0, 3) == 0 {
            template += 1;
        }
        let call = ClientRequest::Scale(u32::try_from(replicas).unwrap_or(1), template);
        let object = deployment(client, &name, replicas, template);
        apply(client, "deployments", &name, call, object).await;
        client.pause(1_500, 6_000).await;
    }
}

fn deployment(client: &WorkloadClient, name: &str, replicas: u64, template: u64) -> Value {
    let labels = json!({ "app": name, LABEL: client.workload });
    let mut of_pods = labels.clone();
    of_pods[TEMPLATE_LABEL] = json!(template.to_string());
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": { "name": name, "namespace": client.namespace, "labels": labels },
        "spec": {
            "replicas": replicas,
            "selector": { "matchLabels": { "app": name } },
            "template": {
                "metadata": { "labels": of_pods },
                "spec": {
                    "terminationGracePeriodSeconds": 1,
                    "containers": [{
                        "name": "sample", "image": "hactl.local/sample:1",
                        "resources": { "requests": { "cpu": "5m", "memory": "8Mi" } },
                    }],
                },
            },
        },
    })
}
