//! `hactl create deployment`: creates a Deployment that runs an image.

use anyhow::{Context, Result};
use serde_json::{Value, json};

use super::client::ConfigFlags;
use super::discovery::DiscoveredApiResources;
use super::dry_run::DryRunFlags;

/// The subcommands of `hactl create`.
#[derive(Debug, clap::Subcommand)]
pub enum CreateCommand {
    Deployment(CreateDeploymentArgs),
}

/// Create a deployment that runs an image
#[derive(Debug, clap::Args)]
#[command(visible_alias = "deploy")]
#[command(after_help = "Examples:
  # Run three replicas of nginx
  hactl create deployment web --image nginx --replicas 3 --port 80

  # Print the manifest instead
  hactl create deployment web --image nginx --dry-run=client -o yaml")]
pub struct CreateDeploymentArgs {
    #[arg(value_name = "NAME")]
    name: String,
    /// The image to run; each image becomes one container
    #[arg(long, value_name = "IMAGE", required = true, value_delimiter = ',')]
    image: Vec<String>,
    /// Number of pods
    #[arg(short, long, value_name = "N", default_value_t = 1)]
    replicas: u32,
    /// The port that the container listens on
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
    /// Command to run instead of the image's entrypoint
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
    #[command(flatten)]
    create_flags: DryRunFlags,
    #[command(flatten)]
    scope: ConfigFlags,
}

impl CreateCommand {
    /// Runs the selected `hactl create` subcommand.
    pub async fn run(self) -> Result<()> {
        match self {
            Self::Deployment(command) => command.run().await,
        }
    }
}

impl CreateDeploymentArgs {
    async fn run(self) -> Result<()> {
        anyhow::ensure!(
            self.image.len() == 1 || (self.command.is_empty() && self.port.is_none()),
            "--port and a command apply to a single container; give one --image"
        );
        let client = self.scope.client().await?;
        let catalog = DiscoveredApiResources::load(&client).await?;
        let resource = catalog.find("deployments.apps")?;
        let namespace = self.scope.namespace(&client).to_owned();
        let object = self.object(&namespace);
        let created = self.create_flags.create(&client, resource, &namespace, object, "created").await;
        created.with_context(|| format!("cannot create {}", resource.display_name(&self.name)))
    }

    fn object(&self, namespace: &str) -> Value {
        let mut containers: Vec<Value> = Vec::new();
        for (at, image) in self.image.iter().enumerate() {
            let mut name = container_name(image);
            let same = self.image[..at].iter().filter(|other| container_name(other) == name).count();
            if same > 0 {
                name.push_str(&format!("-{}", same + 1));
            }
            containers.push(json!({"name": name, "image": image, "resources": {}}));
        }
        if let Some(port) = self.port {
            containers[0]["ports"] = json!([{"containerPort": port}]);
        }
        if !self.command.is_empty() {
            containers[0]["command"] = json!(self.command);
        }
        let labels = json!({"app": self.name});
        json!({
            "apiVersion": "apps/v1",
            "kind": "Deployment",
            "metadata": {"name": self.name, "namespace": namespace, "labels": labels},
            "spec": {
                "replicas": self.replicas,
                "selector": {"matchLabels": labels},
                "strategy": {},
                "template": {"metadata": {"labels": labels}, "spec": {"containers": containers}},
            },
        })
    }
}

/// Derives a valid container name from an image reference, such as `nginx` from
/// `docker.io/library/nginx:1.27@sha256:…`.
fn container_name(image: &str) -> String {
    let last = image.rsplit('/').next().unwrap_or(image);
    let bare = last.split(['@', ':']).next().unwrap_or(last).to_lowercase();
    let name: String = bare.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '-' }).collect();
    match name.trim_matches('-') {
        "" => "container".to_owned(),
        name => name.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_is_named_after_its_image() {
        for (image, name) in [
            ("nginx", "nginx"),
            ("nginx:1.27", "nginx"),
            ("registry:5000/team/web_app:2@sha256:0123", "web-app"),
            ("hactl.local/sample:1", "sample"),
            ("_", "container"),
        ] {
            assert_eq!(container_name(image), name);
        }
    }
}
