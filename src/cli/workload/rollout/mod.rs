//! `hactl rollout …`: manages the rollout of a workload's pod template.
//!
//! `status` watches a rollout until it completes. `restart`, `pause` and `resume` each patch one field.

mod status;
mod target;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use self::target::{RolloutWorkloadArgs, check_supports_rollout, is_paused};

const RESTARTED: &str = "kubectl.kubernetes.io/restartedAt";

/// The subcommands of `hactl rollout`.
#[derive(Debug, clap::Subcommand)]
pub enum RolloutCommand {
    Status(status::RolloutStatusArgs),
    /// Replace all pods with new ones of the same template
    #[command(after_help = "Examples:
  # Replace the pods, for example to read a changed ConfigMap
  hactl rollout restart deployment/web")]
    Restart(TargetArgs),
    /// Pause the rollout of template changes
    #[command(after_help = "Examples:
  # Collect several changes for one rollout
  hactl rollout pause deployment/web")]
    Pause(TargetArgs),
    /// Resume a paused rollout
    #[command(after_help = "Examples:
  # Roll out the changes since the pause
  hactl rollout resume deployment/web")]
    Resume(TargetArgs),
}

/// Arguments of `hactl rollout restart`, `pause` and `resume`.
#[derive(Debug, clap::Args)]
pub struct TargetArgs {
    #[command(flatten)]
    target: RolloutWorkloadArgs,
}

impl RolloutCommand {
    /// Runs the selected `hactl rollout` subcommand.
    pub async fn run(self) -> Result<()> {
        match self {
            Self::Status(command) => command.run().await,
            Self::Restart(args) => args.patch_each("restarted", restart).await,
            Self::Pause(args) => args.patch_each("paused", |object| pause(object, true)).await,
            Self::Resume(args) => args.patch_each("resumed", |object| pause(object, false)).await,
        }
    }
}

impl TargetArgs {
    /// Patches each named workload with the patch that `patch` computes from it.
    async fn patch_each(self, done: &str, patch: impl Fn(&Value) -> Result<Value>) -> Result<()> {
        let api = self.target.connect().await?;
        for (resource, name) in api.catalog.resolve_objects(&self.target.what)? {
            let label = resource.display_name(name);
            check_supports_rollout(resource, name)?;
            let changed = async {
                let patch = patch(&api.get(resource, name).await?)?;
                api.patch(resource, name, &patch).await
            };
            changed.await.with_context(|| format!("{label} is not {done}"))?;
            println!("{label} {done}");
        }
        Ok(())
    }
}

fn restart(object: &Value) -> Result<Value> {
    anyhow::ensure!(!is_paused(object), "it is paused; `hactl rollout resume` it first");
    let now = jiff::Timestamp::from_second(jiff::Timestamp::now().as_second())?.to_string();
    Ok(json!({"spec": {"template": {"metadata": {"annotations": {RESTARTED: now}}}}}))
}

fn pause(object: &Value, pause: bool) -> Result<Value> {
    anyhow::ensure!(object["kind"] == "Deployment", "only a deployment can be paused");
    anyhow::ensure!(is_paused(object) != pause, if pause { "it is paused already" } else { "it is not paused" });
    Ok(json!({"spec": {"paused": pause}}))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_pause_resume_and_restart_are_rejected() {
        let paused = json!({"kind": "Deployment", "spec": {"paused": true}});
        let running = json!({"kind": "Deployment", "spec": {}});
        let message = |result: Result<Value>| result.map_err(|error| error.to_string());
        assert_eq!(message(pause(&paused, true)), Err("it is paused already".to_owned()));
        assert_eq!(message(pause(&running, false)), Err("it is not paused".to_owned()));
        assert_eq!(message(pause(&running, true)), Ok(json!({"spec": {"paused": true}})));
        assert!(restart(&paused).is_err());
        let time =
            restart(&running).expect("a patch")["spec"]["template"]["metadata"]["annotations"][RESTARTED].clone();
        assert!(time.as_str().is_some_and(|time| time.parse::<jiff::Timestamp>().is_ok()), "{time}");
    }
}
