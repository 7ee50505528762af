//! Resolves a reference such as `web-1`, `deploy/web` or `svc/web` to one pod.

use anyhow::{Context, Result, bail};
use serde_json::Value;

use crate::cli::workload::client::{label_selector, percent_encode, read};
use crate::cli::workload::discovery::DiscoveredApiResources;

/// The pod that a command-line reference resolves to.
pub struct CliTargetPod {
    pub pod: String,
    /// The plural resource name and the object through which the pod was selected, if it was not named directly.
    pub through: Option<(String, Value)>,
}

/// Resolves a reference to a pod. For an object with a selector, picks its first running pod, or else its first pod.
pub async fn resolve_pod(client: &kube::Client, namespace: &str, text: &str) -> Result<CliTargetPod> {
    let Some((resource, name)) = text.split_once('/') else {
        return Ok(CliTargetPod { pod: text.to_owned(), through: None });
    };
    let catalog = DiscoveredApiResources::load(client).await?;
    let resource = catalog.find(resource)?;
    if resource.plural == "pods" {
        return Ok(CliTargetPod { pod: name.to_owned(), through: None });
    }
    let owner = read(client, &resource.object_path(namespace, name)).await?;
    let selector = &owner["spec"]["selector"];
    let labels = selector.get("matchLabels").unwrap_or(selector);
    let Some(labels) = labels.as_object().filter(|labels| !labels.is_empty()) else {
        bail!("{} selects no pods; name a pod", resource.display_name(name));
    };
    let selector = percent_encode(&label_selector(labels));
    let pods = read(client, &format!("/api/v1/namespaces/{namespace}/pods?labelSelector={selector}")).await?;
    let none = Vec::new();
    let pods = pods["items"].as_array().unwrap_or(&none);
    let running = |pod: &&Value| pod["status"]["phase"] == "Running" && pod["metadata"]["deletionTimestamp"].is_null();
    let pod = pods.iter().find(running).or_else(|| pods.first());
    let pod = pod.and_then(|pod| pod["metadata"]["name"].as_str()).map(str::to_owned);
    let pod = pod.with_context(|| format!("{} has no pods yet", resource.display_name(name)))?;
    Ok(CliTargetPod { pod, through: Some((resource.plural.clone(), owner)) })
}
