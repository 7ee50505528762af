//! `hactl scale`: sets the number of replicas of a deployment or another scalable object.

use anyhow::{Context, Result, bail};
use serde_json::json;

use super::client::{ConfigFlags, read, send};
use super::discovery::DiscoveredApiResources;

/// Set the number of replicas of a deployment
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Run five replicas
  hactl scale deployment web --replicas 5")]
pub struct ScaleArgs {
    /// Objects to scale: `deployment/web`, `deployment web`
    #[arg(required = true, value_name = "RESOURCE NAME")]
    what: Vec<String>,
    /// New number of replicas
    #[arg(long, value_name = "N")]
    replicas: u32,
    /// Scale only if the current number of replicas is this
    #[arg(long, value_name = "N")]
    current_replicas: Option<u32>,
    #[command(flatten)]
    scope: ConfigFlags,
}

impl ScaleArgs {
    /// Patches the `scale` subresource of each named object.
    pub async fn run(self) -> Result<()> {
        let client = self.scope.client().await?;
        let catalog = DiscoveredApiResources::load(&client).await?;
        let namespace = self.scope.namespace(&client).to_owned();
        for (resource, name) in catalog.resolve_objects(&self.what)? {
            let path = format!("{}/scale", resource.object_path(&namespace, name));
            let label = resource.display_name(name);
            let mut patch = vec![json!({"op": "add", "path": "/spec", "value": {"replicas": self.replicas}})];
            if let Some(expected) = self.current_replicas {
                let scale = read(&client, &path).await.with_context(|| format!("cannot scale {label}"))?;
                let current = scale["spec"]["replicas"].as_u64().unwrap_or(0);
                if current != u64::from(expected) {
                    bail!("{label} is not scaled: it has {current} replicas, not {expected}");
                }
                // The precondition is on the replicas alone, so that a controller's status write does not conflict.
                patch.insert(0, json!({"op": "test", "path": "/spec", "value": scale["spec"]}));
            }
            let path = format!("{path}?fieldManager=hactl-scale");
            let scaled = send(&client, "PATCH", &path, "application/json-patch+json", &patch.into()).await;
            scaled.with_context(|| format!("cannot scale {label}"))?;
            println!("{label} scaled");
        }
        Ok(())
    }
}
