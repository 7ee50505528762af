//! `hactl autoscale`: creates a HorizontalPodAutoscaler that scales on traffic or CPU usage.

use anyhow::{Result, bail};
use control::network::gateway::{self, RouteKind, route};
use control::network::traffic;
use control::object::json::items;
use k8s_openapi::api::networking::v1::Ingress;
use objects::meta;
use objects::typed::TypedJson as _;
use serde_json::{Value, json};

use super::client::{ConfigFlags, read};
use super::discovery::DiscoveredApiResources;
use super::dry_run::DryRunFlags;
use crate::cli::output::print_warning;

/// Scale the number of pods automatically with the load
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("load").required(true).multiple(true))]
#[command(after_help = "Examples:
  # Keep the pods at 70 % of the CPU that they request
  hactl autoscale web --cpu-percent 70 --min 2 --max 10

  # Run one pod for every 100 new connections per second
  hactl autoscale web --connections-per-second 100 --max 10")]
pub struct AutoscaleArgs {
    /// Name of a deployment, or a reference such as `statefulset/db`
    #[arg(required = true, value_name = "NAME")]
    what: Vec<String>,
    /// Target number of requests per second per pod, through an Ingress or a Gateway
    #[arg(long, value_name = "N", group = "load")]
    requests_per_second: Option<f64>,
    /// Target number of new Service connections per second per pod
    #[arg(long, value_name = "N", group = "load")]
    connections_per_second: Option<f64>,
    /// Target CPU usage, as a percentage of each pod's request
    #[arg(long, value_name = "PERCENT", group = "load")]
    cpu_percent: Option<u32>,
    /// Minimum number of pods; may be 0 when scaling on traffic only
    #[arg(long, value_name = "N", default_value_t = 1)]
    min: u32,
    /// Maximum number of pods
    #[arg(long, value_name = "N")]
    max: u32,
    /// Service whose traffic is measured [default: the one that selects the pods]
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
    #[command(flatten)]
    create_flags: DryRunFlags,
    #[command(flatten)]
    scope: ConfigFlags,
}

/// Returns whether an Ingress, HTTPRoute or GRPCRoute of the namespace names the Service.
async fn is_routed(
    client: &kube::Client,
    catalog: &DiscoveredApiResources,
    namespace: &str,
    service: &str,
) -> Result<bool> {
    let ingresses = read(client, &catalog.find("ingresses")?.collection_path(Some(namespace))).await?;
    for ingress in items(&ingresses, "items") {
        if control::network::ingress_backends(&Ingress::from_json(ingress)?).any(|one| one == service) {
            return Ok(true);
        }
    }

    let service = state::Key::new("", "services", namespace, service);
    for kind in [RouteKind::Http, RouteKind::Grpc] {
        // The kind may be missing or forbidden, and the result only decides about a warning.
        let Ok(resource) = catalog.find(&format!("{}.{}", kind.resource().name, gateway::GROUP)) else { continue };
        let Ok(routes) = read(client, &resource.collection_path(Some(namespace))).await else { continue };
        if items(&routes, "items").iter().any(|one| route::backends(one).contains(&service)) {
            return Ok(true);
        }
    }
    Ok(false)
}

impl AutoscaleArgs {
    /// Builds the HorizontalPodAutoscaler for the target and creates it.
    pub async fn run(mut self) -> Result<()> {
        if matches!(&self.what[..], [name] if !name.contains('/')) {
            self.what.insert(0, "deployment".into());
        }
        let client = self.scope.client().await?;
        let catalog = DiscoveredApiResources::load(&client).await?;
        let namespace = self.scope.namespace(&client);
        let (resource, name) = catalog.resolve_object(&self.what)?;
        let target = read(&client, &resource.object_path(namespace, name)).await?;
        anyhow::ensure!(target["spec"]["replicas"].is_number(), "{} cannot be scaled", resource.display_name(name));
        let mut containers = items(&target, "spec.template.spec.containers").iter().map(|one| &one["resources"]);
        if self.cpu_percent.is_some()
            && containers.any(|one| one["requests"]["cpu"].is_null() && one["limits"]["cpu"].is_null())
        {
            print_warning("--cpu-percent is a share of resources.requests.cpu, which not every container has");
        }
        let list = async |plural| read(&client, &catalog.find(plural)?.collection_path(Some(namespace))).await;
        let cpu = self
            .cpu_percent
            .map(|percent| json!({"name": "cpu", "target": {"type": "Utilization", "averageUtilization": percent}}));
        let mut metrics = Vec::from_iter(cpu.map(|cpu| json!({"type": "Resource", "resource": cpu})));
        for (metric, rate) in
            [(traffic::REQUESTS, self.requests_per_second), (traffic::CONNECTIONS, self.connections_per_second)]
        {
            let Some(rate) = rate else { continue };
            let service = self.service_of(&target, &list("services").await?)?;
            if metric == traffic::REQUESTS && !is_routed(&client, &catalog, namespace, &service).await? {
                print_warning(format!(
                    "requests are counted at an Ingress or a route, and none in this namespace leads to {service}: \
                     it keeps its pods until one does; --connections-per-second needs none"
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
                // Allow scaling to the maximum in one step, to absorb a spike.
                "behavior": {"scaleUp": {"policies": [{"type": "Pods", "value": self.max, "periodSeconds": 15}]}},
            },
        });
        self.create_flags.create(&client, catalog.for_manifest(&autoscaler)?, namespace, autoscaler, "autoscaled").await
    }

    fn service_of(&self, target: &Value, services: &Value) -> Result<String> {
        let labels = &target["spec"]["template"]["metadata"]["labels"];
        let is_match = |service: &&Value| match &self.service {
            Some(name) => meta::name(service) == name,
            None => service["spec"]["selector"]
                .as_object()
                .is_some_and(|all| !all.is_empty() && all.iter().all(|(key, value)| labels[key] == *value)),
        };
        match Vec::from_iter(items(services, "items").iter().filter(is_match).map(meta::name))[..] {
            [one] => Ok(one.to_owned()),
            [] => bail!(
                "traffic is counted by Service, and none is found for {}; `hactl expose` creates one",
                meta::name(target)
            ),
            ref several => bail!("the Services {} select its pods; choose one with --service", several.join(", ")),
        }
    }
}
