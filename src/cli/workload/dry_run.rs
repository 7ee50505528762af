//! The `--dry-run` and `--output` handling shared by the commands that create an object.

use anyhow::Result;
use serde_json::Value;

use super::client::send;
use super::discovery::DiscoveredResource;
use super::inspect::get::print_objects;

/// The `--dry-run` and `--output` flags of the commands that create an object.
#[derive(Debug, clap::Args)]
pub struct DryRunFlags {
    /// `client` only prints what would be sent; `server` validates the request without storing anything
    #[arg(
        long,
        value_name = "WHERE",
        default_value = "none",
        num_args = 0..=1,
        default_missing_value = "client",
        require_equals = true,
        value_parser = ["none", "client", "server"]
    )]
    dry_run: String,
    /// Print the object in this format instead of a message
    #[arg(short, long, value_parser = ["json", "yaml", "name"])]
    output: Option<String>,
}

impl DryRunFlags {
    /// Creates the object, unless this is a dry run, and prints it or a message that ends with `done`.
    pub async fn create(
        &self,
        client: &kube::Client,
        resource: &DiscoveredResource,
        namespace: &str,
        object: Value,
        done: &str,
    ) -> Result<()> {
        let label = resource.display_name(object["metadata"]["name"].as_str().unwrap_or_default());
        let created = if self.dry_run == "client" {
            object
        } else {
            let mut path = format!("{}?fieldManager=hactl-create", resource.collection_path(Some(namespace)));
            if self.dry_run == "server" {
                path.push_str("&dryRun=All");
            }
            send(client, "POST", &path, "application/json", &object).await?
        };
        let suffix = match self.dry_run.as_str() {
            "client" => " (dry run)",
            "server" => " (server dry run)",
            _ => "",
        };
        match self.output.as_deref() {
            Some("name") => println!("{label}"),
            Some(format) => print_objects(format, vec![created], false)?,
            None => println!("{label} {done}{suffix}"),
        }
        Ok(())
    }
}
