//! `hactl cluster enable`: installs the definitions of an optional API, through the Kubernetes API.
//!
//! **Invariant:** it only adds missing definitions, so it is safe to repeat, also after an interruption.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use control::network::gateway::{self, crds};
use control::object::json::{condition, text};
use objects::meta;
use serde_json::Value;

use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::output::{ProgressLine, printable};
use crate::cli::workload::client::{ConfigFlags, is_code, request, try_request, user_error};

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const JSON: &str = "application/json";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time to wait for one object.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Add an optional API to the cluster; it needs no internet access
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Add Gateway, HTTPRoute and the other kinds of Gateway API
  sudo hactl cluster enable gateway-api")]
pub struct EnableArgs {
    /// The API to add
    api: OptionalApi,
    #[command(flatten)]
    access: KubeconfigFlags,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum OptionalApi {
    /// The standard channel of Gateway API
    GatewayApi,
}

impl EnableArgs {
    /// Installs the missing definitions, waits until they can be used, and prints the next step.
    ///
    /// # Errors
    /// Fails if a request is rejected, a definition is not established, or the GatewayClass is not accepted.
    pub async fn run(self) -> Result<()> {
        match self.api {
            OptionalApi::GatewayApi => enable_gateway_api(&self.access).await,
        }
    }
}

async fn enable_gateway_api(access: &KubeconfigFlags) -> Result<()> {
    let client = ConfigFlags { namespace: None, access: access.clone() }.client().await?;
    for definition in crds::definitions()? {
        let name = meta::name(&definition);
        let is_created = install(&client, &definition).await.with_context(|| format!("failed to install {name}"))?;
        wait_for(&client, &format!("{DEFINITIONS}/{name}"), "Established").await?;
        println!("{name} {}", if is_created { "created" } else { "exists, and is left as it is" });
    }

    let progress = ProgressLine::start(format!("GatewayClass {}", gateway::CLASS));
    let class = format!("/apis/{}/v1/gatewayclasses/{}", gateway::GROUP, gateway::CLASS);
    let accepted = wait_for(&client, &class, "Accepted").await;
    accepted.context("the GatewayClass is not accepted; check that all masters run this version of hactl")?;
    progress.done("accepted");

    println!("Next, create a Gateway with `gatewayClassName: {}`; see docs/guides/gateway.md", gateway::CLASS);
    Ok(())
}

/// Creates a definition unless it exists, and gives up its fields. Returns whether it was created.
async fn install(client: &kube::Client, definition: &Value) -> Result<bool> {
    let path = format!("{DEFINITIONS}/{}", meta::name(definition));
    let collection = format!("{DEFINITIONS}?fieldManager={}", crds::MANAGER);
    let started = Instant::now();
    let mut is_created = false;
    loop {
        ensure!(started.elapsed() < TIMEOUT, "another client keeps changing it");
        let Some(stored) = get(client, &path).await? else {
            is_created = write(client, "POST", &collection, JSON, definition).await?;
            continue;
        };

        ensure!(!meta::is_deleting(&stored), "it is being deleted; repeat the command when it is gone");
        let Some(patch) = crds::release_patch(&stored) else { return Ok(is_created) };
        if write(client, "PATCH", &path, "application/merge-patch+json", &patch).await? {
            return Ok(is_created);
        }
    }
}

/// Waits until the object at `path` exists and its condition of this type is true.
async fn wait_for(client: &kube::Client, path: &str, type_: &str) -> Result<()> {
    let started = Instant::now();
    loop {
        let object = get(client, path).await?;
        let found = object.as_ref().and_then(|object| condition(object, type_));
        if found.is_some_and(|found| found["status"] == "True") {
            return Ok(());
        }

        let reason = found.map_or("it is missing, or has no status", |found| text(found, "message"));
        ensure!(started.elapsed() < TIMEOUT, "timed out waiting for {path} to be {type_}: {}", printable(reason));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn get(client: &kube::Client, path: &str) -> Result<Option<Value>> {
    match try_request(client, request("GET", path, JSON, None)?).await? {
        Ok(object) => Ok(Some(object)),
        Err(error) if is_code(&error, 404) => Ok(None),
        Err(error) => Err(user_error(error)),
    }
}

/// Returns false if another write came first.
async fn write(client: &kube::Client, method: &str, path: &str, media: &str, body: &Value) -> Result<bool> {
    let content = Some((media, serde_json::to_vec(body)?));
    match try_request(client, request(method, path, JSON, content)?).await? {
        Ok(_) => Ok(true),
        Err(error) if is_code(&error, 409) => Ok(false),
        Err(error) => Err(user_error(error)),
    }
}
