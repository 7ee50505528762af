//! The measurements of `hactl-bench api` with many CustomResourceDefinitions installed.
//!
//! **Invariant:** every definition has a label with the run's name, by which all of them are deleted at the end.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use hactl::cli::output::ProgressLine;
use http::Method;
use serde_json::{Map, Value, json};

use super::ApiBenchRun;
use super::targets::{BenchRequestStats, CustomResourceStats};
use crate::http::{ApiServerConnection, ApiServerEndpoints};
use crate::load::LoadGeneratorClient;
use crate::memory::ResidentMemory;
use crate::results::{self, ms, summary_json};

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const RUN_LABEL: &str = "bench.example.com/run";
const DEFINITIONS_PER_GROUP: u32 = 10;
/// These three numbers make a definition about 64 KB large, the mean of those in popular Helm charts.
const SECTIONS: usize = 20;
const FIELDS_PER_SECTION: usize = 12;
const DESCRIPTION_BYTES: usize = 220;
const SERVED_POLL_INTERVAL: Duration = Duration::from_millis(5);
const SERVED_TIMEOUT: Duration = Duration::from_secs(60);
const RULES: [&str; 5] = [
    "self.minReplicas <= self.replicas && self.replicas <= self.maxReplicas",
    "self.tier != 'gold' || self.replicas >= 2",
    "self.host.matches('^[a-z0-9.-]+$') && self.host.endsWith('.example.com')",
    "self.ports.all(a, self.ports.exists_one(b, a.name == b.name))",
    "has(self.payload) != has(self.section0)",
];

/// The names of one of the benchmark's custom resources.
#[derive(Clone)]
struct BenchCustomResource {
    /// The name of the run, which is also its namespace.
    run: String,
    number: u32,
}

impl BenchCustomResource {
    fn group(&self) -> String {
        format!("g{}.{}.example.com", self.number / DEFINITIONS_PER_GROUP, self.run)
    }

    fn kind(&self) -> String {
        format!("Widget{}", self.number)
    }

    fn plural(&self) -> String {
        format!("widget{}s", self.number)
    }

    fn path(&self) -> String {
        format!("/apis/{}/v1/namespaces/{}/{}", self.group(), self.run, self.plural())
    }

    fn definition(&self) -> Value {
        let count = json!({"type": "integer", "minimum": 0});
        let name = json!({"type": "string", "maxLength": 63});
        let port = json!({"name": name, "port": count, "protocol": {"type": "string", "default": "TCP"}});
        let mut fields = json!({
            "replicas": count, "minReplicas": count, "maxReplicas": count, "host": name,
            "tier": {"type": "string", "enum": ["gold", "silver"]},
            "payload": {"type": "string"},
            "ports": {"type": "array", "maxItems": 16, "items": {"type": "object", "properties": port}},
        });
        for section in 0..SECTIONS {
            let field = |field| {
                let text = format!("Field {field} of section {section} of {} ", self.kind());
                (
                    format!("field{field}"),
                    json!({"type": "string", "description": format!("{text:.<DESCRIPTION_BYTES$}")}),
                )
            };
            let properties: Map<String, Value> = (0..FIELDS_PER_SECTION).map(field).collect();
            fields[format!("section{section}")] = json!({"type": "object", "properties": properties});
        }
        let rules = RULES.map(|rule| json!({"rule": rule}));
        let spec = json!({"type": "object", "properties": fields, "x-kubernetes-validations": rules});
        json!({
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition",
            "metadata": {"name": format!("{}.{}", self.plural(), self.group()), "labels": {RUN_LABEL: self.run}},
            "spec": {
                "group": self.group(),
                "scope": "Namespaced",
                "names": {"plural": self.plural(), "kind": self.kind()},
                "versions": [{
                    "name": "v1", "served": true, "storage": true,
                    "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}},
                }],
            },
        })
    }

    fn object(&self, name: &str, payload: &str) -> Value {
        json!({
            "apiVersion": format!("{}/v1", self.group()),
            "kind": self.kind(),
            "metadata": {"name": name},
            "spec": {
                "replicas": 3, "minReplicas": 1, "maxReplicas": 5, "tier": "gold", "host": "shop.example.com",
                "ports": [{"name": "http", "port": 80}, {"name": "https", "port": 443}],
                "payload": payload,
            },
        })
    }

    /// Waits until a server lists the resource.
    async fn wait_until_served(&self, server: &ApiServerConnection) -> Result<()> {
        let since = Instant::now();
        while let Err(error) = server.json(Method::GET, &self.path(), None).await {
            if since.elapsed() > SERVED_TIMEOUT {
                return Err(error.context(format!("{} is not served after {SERVED_TIMEOUT:?}", self.plural())));
            }
            tokio::time::sleep(SERVED_POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// A load-generating API client that creates objects of one custom resource.
struct CustomObjectClient {
    connection: ApiServerConnection,
    path: String,
    object: Value,
}

impl LoadGeneratorClient for CustomObjectClient {
    async fn send_request(&mut self, number: u64) -> Result<u64> {
        self.object["metadata"]["name"] = json!(format!("made-{number:07}"));
        self.connection.json(Method::POST, &self.path, Some(&self.object)).await?;
        Ok(0)
    }
}

impl ApiBenchRun<'_> {
    /// Installs the definitions, and measures what they cost and how fast their objects are created.
    pub(super) async fn custom_resources(&mut self, with_token: &ApiServerEndpoints) -> Result<()> {
        if self.options.crds == 0 {
            return Ok(());
        }
        let resident_before = self.resident_memory().await?;
        let served = self.install_definitions().await?;
        let resident_after = self.resident_memory().await?;
        let growth = resident_after.iter().zip(resident_before).map(|(after, before)| after.growth_since(before));
        let resident_growth = growth.fold(ResidentMemory::default(), ResidentMemory::larger);

        let payload = "x".repeat(self.options.value_size as usize);
        let connections = self.options.connections;
        let builtin =
            self.run_requests(with_token, connections, "configmaps", self.create_configmaps("beside")).await?;
        let resource = BenchCustomResource { run: self.namespace.clone(), number: 0 };
        let client = |connection| CustomObjectClient {
            connection,
            path: resource.path(),
            object: resource.object("", &payload),
        };
        let custom = self.run_clients(&self.masters, connections, "creating custom objects", client).await?;

        let served_p99_ms = ms(served.value_at_quantile(0.99));
        let summary = json!({
            "count": self.options.crds, "served_p99_ms": served_p99_ms,
            "resident_bytes": resident_growth.bytes, "resident_anon_bytes": resident_growth.anon_bytes,
        });
        self.json_results.insert("crds".into(), summary);
        self.json_results.insert("creates_with_crds".into(), summary_json(&builtin).into());
        self.json_results.insert("custom_creates".into(), summary_json(&custom).into());
        self.results.custom_resources = Some(CustomResourceStats {
            definitions: self.options.crds,
            served_p50_ms: ms(served.value_at_quantile(0.5)),
            served_p99_ms,
            resident_growth,
            builtin_creates: BenchRequestStats::from_results(&builtin),
            custom_creates: BenchRequestStats::from_results(&custom),
        });
        Ok(())
    }

    /// Creates the definitions one by one. Returns the microseconds from sending each until every server served it.
    async fn install_definitions(&self) -> Result<hdrhistogram::Histogram<u64>> {
        let progress = ProgressLine::start(format!("installing {} CustomResourceDefinitions", self.options.crds));
        let servers = (0..self.masters.endpoints.len()).map(|number| self.masters.connect(number));
        let servers = futures::future::try_join_all(servers).await?;
        let mut served = results::histogram();
        for number in 0..self.options.crds {
            let resource = BenchCustomResource { run: self.namespace.clone(), number };
            let definition = resource.definition();
            let sent = Instant::now();
            self.first.json(Method::POST, DEFINITIONS, Some(&definition)).await.context("cannot create a CRD")?;
            futures::future::try_join_all(servers.iter().map(|server| resource.wait_until_served(server))).await?;
            results::record(&mut served, results::micros(sent.elapsed()));
        }
        // A server may compile a schema only when it is first used, and that memory must count. This is a second pass,
        // because Kubernetes delays creates by two seconds if their definition is new.
        for (server, number) in servers.iter().flat_map(|server| (0..self.options.crds).map(move |n| (server, n))) {
            let resource = BenchCustomResource { run: self.namespace.clone(), number };
            let path = resource.path() + "?dryRun=All";
            let object = resource.object("first", "");
            server.json(Method::POST, &path, Some(&object)).await.context("cannot create a custom object")?;
        }
        progress.done("installed");
        Ok(served)
    }

    /// Deletes the definitions of this run. The server removes their objects in the background.
    pub(super) async fn delete_definitions(&self) -> Result<()> {
        if self.options.crds == 0 {
            return Ok(());
        }
        let selector = format!("{RUN_LABEL}={}", self.namespace);
        let deleted =
            self.first.request(Method::DELETE, &format!("{DEFINITIONS}?labelSelector={selector}"), None).await;
        deleted.with_context(|| format!("cannot remove the benchmark data: `kubectl delete crd -l {selector}`"))?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_definition_has_a_realistic_size() {
        let bytes = BenchCustomResource { run: "bench".into(), number: 0 }.definition().to_string().len();
        assert!((60_000..70_000).contains(&bytes), "{bytes}");
    }
}
