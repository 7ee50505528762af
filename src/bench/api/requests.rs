//! The request loads of `hactl-bench api`: GETs, LISTs and creates.
//!
//! They authenticate with a ServiceAccount token, as controllers and other clients in pods do, and are authorized by a
//! Role in the benchmark's namespace.

use std::time::Duration;

use anyhow::{Context, Result};
use http::{Method, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use serde_json::{Value, json};

use super::ApiBenchRun;
use super::targets::BenchRequestStats;
use crate::http::{ApiServerConnection, ApiServerEndpoints};
use crate::kv;
use crate::list;
use crate::load::LoadGeneratorClient;
use crate::results::{LoadTestResults, summary_json};

/// Number of objects that the GETs choose from, and that one LIST returns.
pub const READ_OBJECTS: usize = 1000;
/// Maximum number of connections for LISTs. A few are enough to saturate a server.
const LIST_CONNECTIONS: u32 = 4;
/// Name of the ServiceAccount, and of its Role and RoleBinding.
const ACCOUNT: &str = "bench";
/// Lifetime of the token. Deleting the namespace revokes it earlier.
const TOKEN_LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// How long a server may take to apply a new RoleBinding.
const AUTHORIZATION_TIMEOUT: Duration = Duration::from_secs(10);
const AUTHORIZATION_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The request that a client repeats.
#[derive(Clone)]
pub enum RequestLoad {
    /// Reads one of the `READ_OBJECTS` ConfigMaps.
    Get,
    /// Reads a page of `READ_OBJECTS` ConfigMaps.
    List,
    /// Creates copies of `object`, whose names start with `prefix`.
    Create { prefix: &'static str, object: Value },
}

struct RequestLoadClient {
    connection: ApiServerConnection,
    /// Path of the collection.
    path: String,
    load: RequestLoad,
}

impl LoadGeneratorClient for RequestLoadClient {
    async fn send_request(&mut self, number: u64) -> Result<u64> {
        let response = match &mut self.load {
            RequestLoad::Get => {
                let name = read_name(kv::scattered_key(number, READ_OBJECTS as u64) as usize);
                self.connection.request(Method::GET, &format!("{}/{name}", self.path), None).await
            }
            RequestLoad::List => {
                self.connection.request(Method::GET, &format!("{}?limit={READ_OBJECTS}", self.path), None).await
            }
            RequestLoad::Create { prefix, object } => {
                object["metadata"]["name"] = json!(format!("{prefix}-{number:07}"));
                self.connection.request(Method::POST, &self.path, Some(object)).await
            }
        };
        discard_body(response?).await
    }
}

/// Reads a response's body and returns its size in bytes. Parsing would take CPU time from a server on this machine.
pub async fn discard_body(response: Response<Incoming>) -> Result<u64> {
    let mut body = response.into_body();
    let mut bytes = 0;
    while let Some(frame) = body.frame().await {
        bytes += frame?.data_ref().map_or(0, |data| data.len() as u64);
    }
    Ok(bytes)
}

fn read_name(number: usize) -> String {
    format!("read-{number:07}")
}

impl ApiBenchRun<'_> {
    /// Creates a ServiceAccount that may run the loads, and returns the servers with its token as the only credential.
    ///
    /// # Errors
    /// Fails if the kubeconfig's user may not create the account, its Role or its token.
    pub(super) async fn service_account_endpoints(&self) -> Result<ApiServerEndpoints> {
        let metadata = json!({"name": ACCOUNT});
        let group = "rbac.authorization.k8s.io";
        let rbac = |resource| format!("/apis/{group}/v1/namespaces/{}/{resource}", self.namespace);
        let account = |name| json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": name}});
        let role = json!({
            "apiVersion": format!("{group}/v1"), "kind": "Role", "metadata": metadata,
            "rules": [{"apiGroups": [""], "resources": ["configmaps", "pods"], "verbs": ["create", "get", "list"]}],
        });
        let binding = json!({
            "apiVersion": format!("{group}/v1"), "kind": "RoleBinding", "metadata": metadata,
            "roleRef": {"apiGroup": group, "kind": "Role", "name": ACCOUNT},
            "subjects": [{"kind": "ServiceAccount", "name": ACCOUNT, "namespace": self.namespace}],
        });
        let objects = [
            // Pods need the default ServiceAccount, which a server without controllers does not create.
            (self.path("serviceaccounts"), account("default")),
            (self.path("serviceaccounts"), account(ACCOUNT)),
            (rbac("roles"), role),
            (rbac("rolebindings"), binding),
        ];
        for (path, object) in objects {
            match self.first.request(Method::POST, &path, Some(&object)).await {
                Err(error) if !error.to_string().starts_with("409") => {
                    return Err(error.context(format!("cannot create an object in {path}")));
                }
                _ => {}
            }
        }
        let request = json!({
            "apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest",
            "spec": {"expirationSeconds": TOKEN_LIFETIME.as_secs()},
        });
        let path = format!("{}/{ACCOUNT}/token", self.path("serviceaccounts"));
        let response = self.first.json(Method::POST, &path, Some(&request)).await.context("cannot request a token")?;
        let token = response["status"]["token"].as_str().context("the TokenRequest has no status.token")?;
        let servers = self.masters.with_token(&self.options.access, token).await?;

        let deadline = tokio::time::Instant::now() + AUTHORIZATION_TIMEOUT;
        let path = format!("{}?limit=1", self.path("configmaps"));
        for number in 0..servers.endpoints.len() {
            let connection = servers.connect(number).await?;
            while let Err(error) = connection.request(Method::GET, &path, None).await {
                if tokio::time::Instant::now() >= deadline {
                    return Err(error.context("the server does not accept the ServiceAccount's token"));
                }
                tokio::time::sleep(AUTHORIZATION_POLL_INTERVAL).await;
            }
        }
        Ok(servers)
    }

    /// Measures GETs and LISTs.
    pub(super) async fn reads(&mut self, servers: &ApiServerEndpoints) -> Result<()> {
        let payload = "x".repeat(self.options.value_size as usize);
        let object = |number| {
            let mut object = list::object("configmaps", number, &payload);
            object["metadata"]["name"] = json!(read_name(number));
            object
        };
        self.first.create_all(&self.path("configmaps"), READ_OBJECTS, object).await?;
        let connections = self.options.connections;
        let gets = self.run_requests(servers, connections, "configmaps", RequestLoad::Get).await?;
        self.results.reads = self.record("reads", &gets);
        let connections = connections.min(LIST_CONNECTIONS);
        let lists = self.run_requests(servers, connections, "configmaps", RequestLoad::List).await?;
        self.results.lists = self.record("lists", &lists);
        Ok(())
    }

    /// Measures creates of ConfigMaps, from one connection and from all, and creates of pods.
    pub(super) async fn creates(&mut self, servers: &ApiServerEndpoints) -> Result<()> {
        let connections = self.options.connections;
        let serial = self.run_requests(servers, 1, "configmaps", self.create_configmaps("serial")).await?;
        self.results.serial_creates = self.record("serial_creates", &serial);
        let creates = self.run_requests(servers, connections, "configmaps", self.create_configmaps("created")).await?;
        self.results.creates = self.record("creates", &creates);
        // No scheduler has this name, so only the API server works on these pods.
        let requests = json!({"cpu": "100m", "memory": "64Mi"});
        let object = json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {},
            "spec": {
                "schedulerName": "bench-none",
                "containers": [{"name": "none", "image": "none:1", "resources": {"requests": requests}}],
            },
        });
        let load = RequestLoad::Create { prefix: "created", object };
        let pods = self.run_requests(servers, connections, "pods", load).await?;
        self.results.pod_creates = self.record("pod_creates", &pods);
        Ok(())
    }

    /// Returns the load that creates ConfigMaps of `--value-size` bytes whose names start with `prefix`.
    pub(super) fn create_configmaps(&self, prefix: &'static str) -> RequestLoad {
        let object = list::object("configmaps", 0, &"x".repeat(self.options.value_size as usize));
        RequestLoad::Create { prefix, object }
    }

    /// Repeats `load` on `resource` from `connections` connections.
    pub(super) async fn run_requests(
        &self,
        servers: &ApiServerEndpoints,
        connections: u32,
        resource: &str,
        load: RequestLoad,
    ) -> Result<LoadTestResults> {
        let verb = match load {
            RequestLoad::Get => "reading",
            RequestLoad::List => "listing",
            RequestLoad::Create { .. } => "creating",
        };
        let client = |connection| RequestLoadClient { connection, path: self.path(resource), load: load.clone() };
        self.run_clients(servers, connections, &format!("{verb} {resource}"), client).await
    }

    /// Adds `measured` to the JSON results under `key`, and returns its summary.
    fn record(&mut self, key: &str, measured: &LoadTestResults) -> Option<BenchRequestStats> {
        self.json_results.insert(key.into(), summary_json(measured).into());
        Some(BenchRequestStats::from_results(measured))
    }
}
