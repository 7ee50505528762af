//! `hactl rollout status`: watches a workload until all its pods are updated and available.

use std::io::IsTerminal;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use daemon::settings::units;
use futures::{AsyncBufReadExt, TryStreamExt};
use serde_json::Value;
use tokio::time::Instant;

use super::target::{RolloutClient, RolloutWorkloadArgs};
use crate::cli::output::Progress;
use crate::cli::workload::client::{request, user_error};
use crate::cli::workload::discovery::DiscoveredResource;
use crate::cli::workload::retry::with_retries;

const REVISION_ANNOTATION: &str = "deployment.kubernetes.io/revision";

/// Watch a rollout until it completes
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Wait up to five minutes for a rollout
  hactl rollout status deployment/web --timeout 5m")]
pub struct RolloutStatusArgs {
    #[command(flatten)]
    target: RolloutWorkloadArgs,
    /// Wait for completion; with --watch=false, only print the current status
    #[arg(long, value_name = "BOOL", default_value_t = true, num_args = 0..=1)]
    #[arg(default_missing_value = "true", action = clap::ArgAction::Set)]
    watch: bool,
    /// Maximum time to wait, such as 30s or 5m [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = units::duration)]
    timeout: Option<Duration>,
    /// Fail if the current revision is not this one
    #[arg(long, value_name = "N")]
    revision: Option<i64>,
}

/// The progress of a rollout, with the message that kubectl would print.
#[derive(Debug, PartialEq, Eq)]
enum RolloutStatus {
    Done(String),
    Waiting(String),
    Failed(String),
}

impl RolloutStatusArgs {
    /// Prints the progress of the rollout until it completes.
    ///
    /// # Errors
    /// Fails if the rollout fails or times out, or the workload is deleted.
    pub async fn run(self) -> Result<()> {
        let api = self.target.connect().await?;
        let (resource, name) = api.workload(&self.target.what)?;
        let watch_rollout = self.follow(&api, resource, name);
        match self.timeout {
            None => watch_rollout.await,
            Some(limit) => tokio::time::timeout_at(Instant::now() + limit, watch_rollout)
                .await
                .unwrap_or_else(|_| bail!("{} was not rolled out within {limit:?}", resource.display_name(name))),
        }
    }

    async fn follow(&self, api: &RolloutClient, resource: &DiscoveredResource, name: &str) -> Result<()> {
        let progress = Progress::new();
        let mut last_message = String::new();
        loop {
            let object = api
                .get(resource, name)
                .await
                .with_context(|| format!("cannot follow {}", resource.display_name(name)))?;
            if self.print_status(&object, &progress, &mut last_message)? {
                return Ok(());
            }
            let revision = object["metadata"]["resourceVersion"].as_str().unwrap_or("0");
            let path = format!(
                "{}?watch=true&resourceVersion={revision}&fieldSelector=metadata.name%3D{name}",
                resource.collection_path(Some(&api.namespace))
            );
            let request = request("GET", &path, "application/json", None)?;
            let stream =
                with_retries(async || api.client.request_stream(request.clone()).await).await?.map_err(user_error)?;
            let mut lines = stream.lines();
            // If the watch ends, the object is read again and a new watch is opened.
            while let Ok(Some(line)) = lines.try_next().await {
                let event: Value = serde_json::from_str(&line)?;
                match event["type"].as_str() {
                    Some("DELETED") => bail!("{} was deleted", resource.display_name(name)),
                    Some("ERROR") => break,
                    _ => {}
                }
                if self.print_status(&event["object"], &progress, &mut last_message)? {
                    return Ok(());
                }
            }
        }
    }

    /// Prints the rollout status if it has changed. Returns whether the command is finished.
    ///
    /// Anywhere but on a terminal, each status is a line of stdout, as in kubectl.
    fn print_status(&self, object: &Value, progress: &Progress, last_message: &mut String) -> Result<bool> {
        let (text, is_finished) = match rollout_status(object, self.revision) {
            RolloutStatus::Failed(why) => bail!(why),
            RolloutStatus::Done(text) => (text, true),
            RolloutStatus::Waiting(text) => (text, !self.watch),
        };
        if !is_finished && progress.is_on_terminal() && std::io::stdout().is_terminal() {
            progress.update(&text);
        } else if *last_message != text {
            progress.finish();
            println!("{text}");
            *last_message = text;
        }
        Ok(is_finished)
    }
}

/// Derives the status of a rollout from the status that the controller wrote to the workload.
fn rollout_status(object: &Value, revision: Option<i64>) -> RolloutStatus {
    let name = object["metadata"]["name"].as_str().unwrap_or_default();
    let number = |pointer: &str| object.pointer(pointer).and_then(Value::as_i64).unwrap_or(0);
    let kind = object["kind"].as_str().unwrap_or("Deployment").to_lowercase();
    if object["spec"]["updateStrategy"]["type"] == "OnDelete" {
        return RolloutStatus::Failed("with the strategy OnDelete there is no rollout to follow".into());
    }
    if let Some(desired) = revision {
        let annotation = object["metadata"]["annotations"][REVISION_ANNOTATION].as_str();
        let current: i64 = annotation.and_then(|text| text.parse().ok()).unwrap_or(0);
        if desired != current {
            return RolloutStatus::Failed(format!(
                "desired revision ({desired}) is different from the running revision ({current})"
            ));
        }
    }
    if number("/metadata/generation") > number("/status/observedGeneration") {
        return RolloutStatus::Waiting(format!("Waiting for {kind} spec update to be observed..."));
    }
    let conditions = object["status"]["conditions"].as_array().map_or(&[][..], Vec::as_slice);
    if conditions.iter().any(|c| c["type"] == "Progressing" && c["reason"] == "ProgressDeadlineExceeded") {
        return RolloutStatus::Failed(format!("deployment {name:?} exceeded its progress deadline"));
    }
    let (desired, counts) = match kind.as_str() {
        "daemonset" => (
            number("/status/desiredNumberScheduled"),
            ["updatedNumberScheduled", "currentNumberScheduled", "numberAvailable"],
        ),
        _ => (object["spec"]["replicas"].as_i64().unwrap_or(1), ["updatedReplicas", "replicas", "availableReplicas"]),
    };
    let [updated, all, available] = counts.map(|field| number(&format!("/status/{field}")));
    let waiting =
        |what: String| RolloutStatus::Waiting(format!("Waiting for {kind} {name:?} rollout to finish: {what}..."));
    let rolled = desired - number("/spec/updateStrategy/rollingUpdate/partition");
    if updated < rolled {
        return waiting(format!("{updated} out of {rolled} new replicas have been updated"));
    }
    let updated = updated.max(desired);
    if all > updated {
        return waiting(format!("{} old replicas are pending termination", all - updated));
    }
    if available < updated {
        return waiting(format!("{available} of {updated} updated replicas are available"));
    }
    RolloutStatus::Done(format!("{kind} {name:?} successfully rolled out"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn messages_match_kubectl() {
        let object = |generation: i64, updated: i64, all: i64, available: i64| {
            json!({
                "metadata": {"name": "web", "generation": generation,
                "annotations": {"deployment.kubernetes.io/revision": "3"}},
                "spec": {"replicas": 3},
                "status": {"observedGeneration": 2, "updatedReplicas": updated, "replicas": all,
                "availableReplicas": available},
            })
        };
        let wait =
            |text: &str| RolloutStatus::Waiting(format!("Waiting for deployment \"web\" rollout to finish: {text}..."));
        for (object, want) in [
            (
                object(3, 3, 3, 3),
                RolloutStatus::Waiting("Waiting for deployment spec update to be observed...".to_owned()),
            ),
            (object(2, 1, 3, 3), wait("1 out of 3 new replicas have been updated")),
            (object(2, 3, 4, 3), wait("1 old replicas are pending termination")),
            (object(2, 3, 3, 1), wait("1 of 3 updated replicas are available")),
            (object(2, 3, 3, 3), RolloutStatus::Done("deployment \"web\" successfully rolled out".to_owned())),
        ] {
            assert_eq!(rollout_status(&object, None), want);
        }
        let mut late = object(2, 1, 1, 1);
        late["status"]["conditions"] = json!([{"type": "Progressing", "reason": "ProgressDeadlineExceeded"}]);
        assert_eq!(
            rollout_status(&late, None),
            RolloutStatus::Failed("deployment \"web\" exceeded its progress deadline".to_owned())
        );
        assert_eq!(rollout_status(&object(2, 3, 3, 3), Some(3)), rollout_status(&object(2, 3, 3, 3), None));
        assert!(matches!(rollout_status(&object(2, 3, 3, 3), Some(2)), RolloutStatus::Failed(_)));
    }
}
