//! `hactl apply -f`: creates or updates objects to match their manifests (client-side apply).

pub(crate) mod merge;

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};

use self::merge::LAST_APPLIED;
use super::client::{ConfigFlags, is_code, json as request_json, request, try_request, user_error};
use super::discovery::{DiscoveredApiResources, DiscoveredResource};
use super::manifests::ManifestFlags;
use crate::cli::output::print_error;

/// Create or update objects from manifest files
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Apply a file
  hactl apply -f web.yaml

  # Apply a directory and its subdirectories
  hactl apply -R -f manifests/")]
pub struct ApplyArgs {
    #[command(flatten)]
    files: ManifestFlags,
    #[command(flatten)]
    scope: ConfigFlags,
}

impl ApplyArgs {
    /// Applies every object in the manifests.
    ///
    /// # Errors
    /// Fails if any object cannot be applied, after trying all of them.
    pub async fn run(self) -> Result<()> {
        anyhow::ensure!(!self.files.filename.is_empty(), "say what to apply: `hactl apply -f FILE`");
        let objects = self.files.objects()?;
        let client = self.scope.client().await?;
        let catalog = DiscoveredApiResources::load(&client).await?;
        let all = objects.len();
        let mut failed = Vec::new();
        for object in objects {
            match self.apply_manifest(&client, &catalog, object).await {
                Ok(done) => println!("{done}"),
                Err(error) => failed.push(error),
            }
        }
        // As in kubectl, an object that fails does not prevent the others from being applied.
        if all > 1 && !failed.is_empty() {
            failed.iter().for_each(print_error);
            bail!("{} of {all} objects could not be applied", failed.len());
        }
        failed.pop().map_or(Ok(()), Err)
    }

    async fn apply_manifest(
        &self,
        client: &kube::Client,
        catalog: &DiscoveredApiResources,
        object: Value,
    ) -> Result<String> {
        let resource = catalog.for_manifest(&object)?;
        let name = object["metadata"]["name"].as_str();
        let name = name.with_context(|| format!("a {} needs `metadata.name`", resource.kind))?.to_owned();
        let done = self.create_or_patch(client, resource, &name, object).await;
        let done = done.with_context(|| format!("cannot apply {}", resource.display_name(&name)))?;
        Ok(format!("{} {done}", resource.display_name(&name)))
    }

    async fn create_or_patch(
        &self,
        client: &kube::Client,
        resource: &DiscoveredResource,
        name: &str,
        mut object: Value,
    ) -> Result<&'static str> {
        let own = object["metadata"]["namespace"].as_str().map(str::to_owned);
        let namespace = own.unwrap_or_else(|| self.scope.namespace(client).to_owned());
        if resource.namespaced {
            object["metadata"]["namespace"] = json!(namespace);
        }
        let record = merge::last_applied_json(&mut object);
        object["metadata"]["annotations"][LAST_APPLIED] = json!(record);
        let path = resource.object_path(&namespace, name);
        let live = match try_request(client, request("GET", &path, "application/json", None)?).await? {
            Ok(live) => live,
            Err(error) if is_code(&error, 404) => {
                let path = format!(
                    "{}?fieldManager=hactl-apply&fieldValidation=Strict",
                    resource.collection_path(Some(&namespace))
                );
                let body = serde_json::to_vec(&object)?;
                request_json(client, request("POST", &path, "application/json", Some(("application/json", body)))?)
                    .await?;
                return Ok("created");
            }
            Err(error) => return Err(user_error(error)),
        };
        let last = live["metadata"]["annotations"][LAST_APPLIED]
            .as_str()
            .and_then(|text| serde_json::from_str::<Value>(text).ok());
        let Some(patch) = merge::patch(last.as_ref(), &object, &live) else { return Ok("unchanged") };
        let path = format!("{path}?fieldManager=hactl-apply&fieldValidation=Strict");
        let body = serde_json::to_vec(&patch)?;
        let content = Some(("application/merge-patch+json", body));
        request_json(client, request("PATCH", &path, "application/json", content)?).await?;
        Ok("configured")
    }
}
