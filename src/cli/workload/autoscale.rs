//! `hactl autoscale`: a HorizontalPodAutoscaler on traffic or processor time.

use anyhow::{Result, bail};
use control::{json::items, traffic};
use objects::meta;
use serde_json::{Value, json};

use super::discovery::Catalog;
use super::making::Making;
use super::{Scope, read};
use crate::cli::progress::note;

/// Have the number of pods follow the load
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("load").required(true).multiple(true))]
pub struct Autoscale {
    /// A deployment by its name, or `statefulset/db`
    #[arg(required = true, value_name = "NAME")]
    what: Vec<String>,
    /// So many requests through an Ingress for each pod
    #[arg(long, value_name = "N", group = "load")]
    requests_per_second: Option<f64>,
    /// So many new connections to its Service for each pod
    #[arg(long, value_name = "N", group = "load")]
    connections_per_second: Option<f64>,
    /// So much of the processor time that each pod requests
    #[arg(long, value_name = "PERCENT", group = "load")]
    cpu_percent: Option<u32>,
    /// The fewest pods; with traffic alone it may be 0
    #[arg(long, value_name = "N", default_value_t = 1)]
    min: u32,
    /// The most pods
    #[arg(long, value_name = "N")]
    max: u32,
    /// Whose traffic counts [default: the one that selects the pods]
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
    #[command(flatten)]
    making: Making,
    #[command(flatten)]
    scope: Scope,
}

impl Autoscale {
    pub async fn run(mut self) -> Result<()> {
        if matches!(&self.what[..], [name] if !name.contains('/')) {
            self.what.insert(0, "deployment".into());
        }
        let client = self.scope.client().await?;
        let (catalog, namespace) = (Catalog::load(&client).await?, self.scope.namespace(&client));
        let (resource, name) = catalog.object(&self.what)?;
        let target = read(&client, &resource.object(namespace, name)).await?;
        anyhow::ensure!(target["spec"]["replicas"].is_number(), "{} cannot be scaled", resource.label(name));
        let mut containers = items(&target, "spec.template.spec.containers").iter().map(|one| &one["resources"]);
        if self.cpu_percent.is_some()
            && containers.any(|one| one["requests"]["cpu"].is_null() && one["limits"]["cpu"].is_null())
        {
            note("warning: --cpu-percent is a share of resources.requests.cpu, which not every container has");
        }
        let list = async |plural| read(&client, &catalog.named(plural)?.collection(Some(namespace))).await;
        let cpu = self
            .cpu_percent
            .map(|percent| json!({"name": "cpu", "target": {"type": "Utilization", "averageUtilization": percent}}));
        let mut metrics = Vec::from_iter(cpu.map(|cpu| json!({"type": "Resource", "resource": cpu})));
        for (metric, rate) in
            [(traffic::REQUESTS, self.requests_per_second), (traffic::CONNECTIONS, self.connections_per_second)]
        {
            let Some(rate) = rate else { continue };
            let service = self.service_of(&target, &list("services").await?)?;
            if metric == traffic::REQUESTS
                && !items(&list("ingresses").await?, "items")
                    .iter()
                    .flat_map(control::network::backends)
                    .any(|one| one == service)
            {
                note(format!(
                    "warning: requests are counted at an Ingress, and none leads to {service}: it keeps its pods until one does; --connections-per-second needs none"
                ));
            }
            metrics.push(json!({"type": "Object", "object": {
                "describedObject": {"apiVersion": "v1", "kind": "Service", "name": service},
                "metric": {"name": metric},
                "target": {"type": "AverageValue", "averageValue": rate.to_string()},
            }}));
        }
        let autoscaler = json!({
            "apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": name},
            "spec": {
                "scaleTargetRef": {"apiVersion": target["apiVersion"], "kind": target["kind"], "name": name},
                "minReplicas": self.min, "maxReplicas": self.max, "metrics": metrics,
                // A spike is answered in one step.
                "behavior": {"scaleUp": {"policies": [{"type": "Pods", "value": self.max, "periodSeconds": 15}]}},
            },
        });
        self.making.make(&client, catalog.of(&autoscaler)?, namespace, autoscaler, "autoscaled").await
    }

    fn service_of(&self, target: &Value, services: &Value) -> Result<String> {
        let labels = &target["spec"]["template"]["metadata"]["labels"];
        let is_meant = |service: &&Value| match &self.service {
            Some(name) => meta::name(service) == name,
            None => service["spec"]["selector"]
                .as_object()
                .is_some_and(|all| !all.is_empty() && all.iter().all(|(key, value)| labels[key] == *value)),
        };
        match Vec::from_iter(items(services, "items").iter().filter(is_meant).map(meta::name))[..] {
            [one] => Ok(one.to_owned()),
            [] => bail!(
                "traffic is counted by Service, and none is found for {}; `hactl expose` makes one",
                meta::name(target)
            ),
            ref several => bail!("the Services {} select its pods; choose one with --service", several.join(", ")),
        }
    }
}
