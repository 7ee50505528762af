//! `hactl-bench list`: benchmarks full, uncompressed lists through the Kubernetes API.

use anyhow::Result;
use hactl::cli::client::credentials::KubeconfigFlags;
use http::Method;
use http_body_util::BodyExt;
use serde_json::{Value, json};

use super::flags::LoadTestFlags;
use super::http::{ApiServerConnection, ApiServerEndpoints};
use super::kv::run_name;
use super::load::{self, LoadGeneratorClient};
use super::report::BenchReport;

/// List many objects repeatedly through the Kubernetes API
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # List 10,000 objects repeatedly
  hactl-bench list --objects 10000")]
pub struct ListBenchArgs {
    /// Number of objects to create; --value-size is the size of each
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    objects: u32,
    /// Resource to list. The pods are unschedulable and never run
    #[arg(long, value_name = "RESOURCE", default_value = "configmaps", value_parser = ["configmaps", "pods"])]
    resource: String,
    #[command(flatten)]
    load: LoadTestFlags,
    #[command(flatten)]
    access: KubeconfigFlags,
}

struct ListClient {
    connection: ApiServerConnection,
    path: String,
    /// Minimum expected size of a list response, in bytes.
    min_bytes: u64,
}

impl LoadGeneratorClient for ListClient {
    async fn send_request(&mut self, _: u64) -> Result<u64> {
        let mut body = self.connection.request(Method::GET, &self.path, None).await?.into_body();
        let mut bytes = 0;
        while let Some(frame) = body.frame().await {
            bytes += frame?.data_ref().map_or(0, |data| data.len() as u64);
        }
        anyhow::ensure!(bytes >= self.min_bytes, "a list of {bytes} bytes, expected at least {}", self.min_bytes);
        Ok(bytes)
    }
}

/// Returns benchmark object `number`: an unschedulable Pod or a ConfigMap, padded with the given payload.
pub fn object(resource: &str, number: usize, payload: &str) -> Value {
    let metadata = json!({"name": format!("bench-{number:07}")});
    match resource {
        "pods" => json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": metadata,
            "spec": {
                "nodeSelector": {"bench.hactl.io/no-node": "has-this"},
                "containers": [{"name": "none", "image": "none", "env": [{"name": "FILLING", "value": payload}]}],
            },
        }),
        _ => json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"filling": payload}}),
    }
}

impl ListBenchArgs {
    /// Creates the objects, runs the list benchmark, deletes them and prints the report.
    pub async fn run(self) -> Result<()> {
        let masters = ApiServerEndpoints::find(&self.load, &self.access).await?;
        let stop = load::interrupt_token()?;
        let first = masters.connect(0).await?;
        let namespace = format!("bench-{}", run_name());
        first.create_namespace(&namespace).await?;
        let measured = async {
            let path = format!("/api/v1/namespaces/{namespace}/{}", self.resource);
            let make = |payload: usize| {
                let payload = "x".repeat(payload);
                let resource = &self.resource;
                move |number| object(resource, number, &payload)
            };
            // The fields that the server adds count towards an object's size.
            let probe = first.json(Method::POST, &path, Some(&make(0)(9_999_999))).await?;
            let own = probe.to_string().len();
            first.request(Method::DELETE, &format!("{path}/bench-9999999?gracePeriodSeconds=0"), None).await?;
            let payload = (self.load.value_size as usize).saturating_sub(own);
            let create = first.create_all(&path, self.objects as usize, make(payload));
            tokio::select! {
                created = create => created?,
                () = stop.cancelled() => anyhow::bail!("interrupted"),
            }
            let bytes_min = u64::from(self.objects) * payload as u64;
            let connections = self.load.connections(self.load.clients as usize);
            let mut open = Vec::new();
            for number in 0..connections {
                open.push(masters.connect(number).await?);
            }
            let clients = (0..self.load.clients as usize).map(|number| ListClient {
                connection: open[number % open.len()].clone(),
                path: path.clone(),
                min_bytes: bytes_min,
            });
            load::run(&self.load, clients.collect(), &stop).await
        };
        let measured = measured.await;
        let cleared = first.delete_namespace(&namespace).await;
        let mut report = BenchReport::new("list", measured?, masters.endpoints);
        report.extra.insert("objects".into(), self.objects.into());
        report.print(&self.load)?;
        cleared
    }
}
