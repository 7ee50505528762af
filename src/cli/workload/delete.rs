//! `hactl delete`: deletes objects and waits until they are gone.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use serde_json::json;

use super::client::{ConfigFlags, is_code, json as request_json, request, try_request, user_error};
use super::discovery::DiscoveredApiResources;
use super::manifests::ManifestFlags;
use crate::cli::output::{Progress, print_error};

/// Interval between checks of whether a deleted object is gone.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Delete objects and wait until they are gone
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Delete a deployment
  hactl delete deployment web

  # Delete the objects in a file
  hactl delete -f web.yaml")]
pub struct DeleteArgs {
    /// Objects to delete: `deploy web`, `pod/web-1`
    #[arg(value_name = "RESOURCE NAME", required_unless_present = "filename", conflicts_with = "filename")]
    what: Vec<String>,
    #[command(flatten)]
    files: ManifestFlags,
    /// Do not wait until they are gone
    #[arg(long)]
    no_wait: bool,
    /// Maximum time to wait for each object, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    timeout: u64,
    #[command(flatten)]
    scope: ConfigFlags,
}

impl DeleteArgs {
    /// Deletes the named objects and, unless `--no-wait` is given, waits until each is gone.
    pub async fn run(self) -> Result<()> {
        let client = self.scope.client().await?;
        let catalog = DiscoveredApiResources::load(&client).await?;
        let namespace = self.scope.namespace(&client).to_owned();
        let mut paths = Vec::new();
        let mut failed = 0;
        for object in self.files.objects()? {
            let resource = catalog.for_manifest(&object)?;
            let name = object["metadata"]["name"].as_str().context("a manifest needs `metadata.name`")?;
            let namespace = object["metadata"]["namespace"].as_str().unwrap_or(&namespace);
            paths.push((resource.display_name(name), resource.object_path(namespace, name)));
        }
        for (resource, name) in catalog.resolve_objects(&self.what)? {
            paths.push((resource.display_name(name), resource.object_path(&namespace, name)));
        }
        let body = serde_json::to_vec(
            &json!({"kind": "DeleteOptions", "apiVersion": "v1", "propagationPolicy": "Background"}),
        )?;
        for (label, path) in &paths {
            let content = Some(("application/json", body.clone()));
            match request_json(&client, request("DELETE", path, "application/json", content)?).await {
                Ok(_) => {}
                // As in kubectl, a failure for one of several objects does not stop the others.
                Err(error) if paths.len() > 1 => {
                    print_error(&error);
                    failed += 1;
                    continue;
                }
                Err(error) => return Err(error),
            }
            if !self.no_wait {
                self.wait(&client, label, path).await?;
            }
            println!("{label} deleted");
        }
        anyhow::ensure!(failed == 0, "{failed} of {} objects could not be deleted", paths.len());
        Ok(())
    }

    async fn wait(&self, client: &kube::Client, label: &str, path: &str) -> Result<()> {
        let since = Instant::now();
        let progress = Progress::new();
        loop {
            match try_request(client, request("GET", path, "application/json", None)?).await? {
                Err(error) if is_code(&error, 404) => return Ok(()),
                Err(error) => return Err(user_error(error)),
                Ok(_) => {}
            }
            if since.elapsed() > Duration::from_secs(self.timeout) {
                bail!("{label} still exists after {} s; a finalizer or an unreachable node may block it", self.timeout);
            }
            if since.elapsed() > Duration::from_secs(1) {
                progress.update(format!("waiting until {label} is gone"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
