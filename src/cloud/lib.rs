//! The cloud controller's acting half: providers, and the loop that carries the journal out through one of them.
//!
//! ```text
//! controller ── control::cloud (what is wanted) ── replica
//!     └─▶ Provider: aws · azure · gcp ─▶ calls (lease, throttling) ─▶ HTTPS        agent: a machine's own metadata server
//!                   external ─▶ gRPC
//! ```
//!
//! Credentials and signatures are the providers' own libraries'. Their generated clients are not used: we need some sixty
//! calls of thousands, and would compile all. **Invariant:** a provider remembers nothing of what it has made, and changes nothing that
//! does not carry the cluster's id.
#![cfg_attr(not(all(feature = "aws", feature = "azure", feature = "gcp")), allow(dead_code))]

pub mod agent;
#[cfg(feature = "aws")]
mod aws;
#[cfg(feature = "azure")]
mod azure;
mod calls;
pub mod contract;
mod controller;
pub mod environment;
pub mod external;
#[cfg(feature = "gcp")]
mod gcp;
pub mod identity;
#[cfg(test)]
mod tests;

use std::sync::Arc;

#[cfg(feature = "aws")]
pub use aws::credentials::CredentialCache as AwsCredentialCache;
pub use calls::{Calls, patiently};
use control::cloud::Settings;
use control::cloud::model::{Cause, Instance, Inventory, Made, Problem, Resource, Shape};
pub use controller::{Controller, Host};
use serde_json::Value;

pub type Result<T> = std::result::Result<T, Problem>;

/// The tag or label whose value is the cluster's id.
const CLUSTER_TAG: &str = "hactl-cluster";
/// And that of instances whose value is the name of their pool.
const POOL_TAG: &str = "hactl-pool";

/// One cluster's part of one region. Every method may be broken off anywhere and called again, by this process or another;
/// [`contract`] says the rest.
#[async_trait::async_trait]
pub trait Provider: Send + Sync {
    /// The cluster's, as they were a moment ago. Of the `doubted` ids the answer is certain: one that is left out is gone for good.
    async fn instances(&self, doubted: &[String]) -> Result<Vec<Instance>>;
    async fn shape(&self, machine_type: &str) -> Result<Shape>;
    /// Makes what is missing and changes what differs. [`Cause::Pending`]: call again.
    async fn ensure(&self, name: &str, resource: &Resource) -> Result<Made>;
    /// With all its parts, also those of earlier versions of it. A network takes all that the cluster has along, the masters first.
    async fn remove(&self, name: &str, resource: &Resource) -> Result<()>;
    /// Disks stand under `disk`; those of machines themselves do not.
    async fn inventory(&self) -> Result<Inventory>;
}

/// Calls nobody yet.
///
/// # Errors
/// Names the setting that is wrong.
pub fn from_config(settings: &Settings, calls: Arc<Calls>) -> Result<Arc<dyn Provider>> {
    check(settings)?;
    install_crypto_provider();
    Ok(match settings.provider.as_str() {
        #[cfg(feature = "aws")]
        "aws" => Arc::new(aws::Aws::new(settings, calls)),
        #[cfg(feature = "azure")]
        "azure" => Arc::new(azure::Azure::new(settings, calls)),
        #[cfg(feature = "gcp")]
        "gcp" => Arc::new(gcp::Gcp::new(settings, calls)),
        "external" => Arc::new(external::Client::new(settings, calls)?),
        other => return Err(Cause::Invalid.because(format!("cloud-provider: this build has no {other}"))),
    })
}

/// Sets the process's default for the libraries that fetch credentials.
fn install_crypto_provider() {
    // It fails only if there is a default already.
    let _ = rustls::crypto::ring::default_provider().install_default();
}

fn check(Settings { provider, cluster, region, project, .. }: &Settings) -> Result<()> {
    let is_name = |text: &str| objects::names::subdomain(text).is_empty() && !text.contains('.');
    Err(Cause::Invalid.because(match provider.as_str() {
        _ if !is_name(cluster) || cluster.len() > 17 || !cluster.starts_with(char::is_alphabetic) => {
            "cloud-cluster: must be up to 17 of a-z, 0-9 and -, a letter first"
        }
        "external" => return Ok(()),
        _ if !is_name(region) => "cloud-region (--region): must be such as eu-central-1, westeurope or europe-west1",
        "gcp" | "azure" if !is_name(&project.to_lowercase()) => {
            "cloud-project: must be the id of Google's project or of Azure's subscription"
        }
        _ => return Ok(()),
    }))
}

/// Whether what a cloud has is as `wanted` says. Clouds add fields, leave out empty ones, order lists anew, and spell links out.
fn covers(has: &Value, wanted: &Value) -> bool {
    match (has, wanted) {
        (_, Value::Null) | (Value::Null, Value::Bool(false)) => true,
        (_, Value::Object(fields)) => fields.iter().all(|(name, wanted)| covers(&has[name], wanted)),
        (Value::Null, Value::Array(wanted)) => wanted.is_empty(),
        (Value::Array(has), Value::Array(wanted)) => {
            has.len() == wanted.len() && wanted.iter().all(|wanted| has.iter().any(|has| covers(has, wanted)))
        }
        (Value::String(has), Value::String(wanted)) => {
            has.eq_ignore_ascii_case(wanted) || wanted.starts_with("projects/") && has.ends_with(wanted)
        }
        _ => has == wanted,
    }
}

/// Of a path or an id.
fn last(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

/// `None` for what is not there.
fn found<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(problem) if problem.cause == Cause::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// For removing: what is another's is as good as not there.
fn own<T>(result: Result<Option<T>>) -> Result<Option<T>> {
    result.or_else(|problem| if problem.cause == Cause::NotOurs { Ok(None) } else { Err(problem) })
}

fn not_ours(what: impl std::fmt::Display) -> Problem {
    Cause::NotOurs.because(format!("{what} is there already, and does not carry this cluster's id"))
}

fn lost_disk(id: &str) -> Problem {
    Cause::NotFound.because(format!(
        "disk {id} was deleted by someone else, and no empty one takes its place; delete the claim to begin anew"
    ))
}

fn unknown_type(machine_type: &str, region: &str) -> Problem {
    Cause::Invalid.because(format!("no zone of region {region} has the machine type {machine_type}; check both names"))
}
