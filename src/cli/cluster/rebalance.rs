//! `hactl cluster rebalance`: asks a master to start the next moves until none is left. If it is interrupted, the
//! leader finishes the moves in flight, and no others start.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use rpc::pb::{self, rebalance_entry::Outcome};
use tonic::Code;

use super::members::is_transient;
use crate::cli::client::admin;
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::output::{Progress, pluralize, print_warning, printable};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time for which a call is repeated while the masters are unavailable.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// Time to wait for any move to start or end. The leader gives up a move sooner, unless `minReadySeconds` is long.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// Spread the replicas of workloads over the machines, starting each new pod before the old one stops
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Show which pods would move, for example after a machine has returned
  sudo hactl cluster rebalance --dry-run

  # Move them, and wait until that is done
  sudo hactl cluster rebalance

  # Move only the pods of one Deployment
  sudo hactl cluster rebalance -n shop deployment/web")]
pub struct RebalanceArgs {
    /// The workload to rebalance [default: all]
    #[arg(value_name = "KIND/NAME")]
    workload: Option<String>,
    /// The namespace to rebalance [default: all, or `default` for a named workload]
    #[arg(short, long)]
    namespace: Option<String>,
    /// Print the moves and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    access: KubeconfigFlags,
}

impl RebalanceArgs {
    /// Moves pods until the workloads are spread, and prints what has moved and what cannot.
    ///
    /// # Errors
    /// Fails if a move was given up or does not end, or if the masters stay unavailable.
    pub async fn run(self) -> Result<()> {
        let mut request = self.request()?;
        if self.dry_run {
            let response = self.call(&request).await?;
            let moves = response.entries.iter().filter(|entry| matches!(entry.outcome, Some(Outcome::Started(_))));
            print_entries(&response);
            println!("{} would move (dry run)", pluralize(moves.count(), "pod"));
            return Ok(());
        }

        let progress = Progress::new();
        let mut in_flight = BTreeMap::new();
        let mut moved = 0;
        let mut last_progress = Instant::now();
        let response = loop {
            let called = Instant::now();
            let response = self.call(&request).await?;
            request.retry_failed = false;

            let before = in_flight.clone();
            for (workload, pb::PodMove { pod, from, .. }) in track(&mut in_flight, &response) {
                progress.println(printable(&format!("{workload}: moved {pod} off {from}")));
                moved += 1;
            }
            if in_flight != before {
                last_progress = Instant::now();
            }

            let Some(busy) = response.entries.iter().find(|entry| is_busy(entry)) else { break response };
            let workload = printable(&busy.workload);
            ensure!(last_progress.elapsed() < PROGRESS_TIMEOUT, "timed out waiting for {workload}; see its Events");
            progress.update(format!("waiting for the pods of {workload}"));
            // A call reads all pods, so a large cluster is asked less often.
            tokio::time::sleep(POLL_INTERVAL + called.elapsed()).await;
        };
        progress.finish();

        print_entries(&response);
        println!("{} moved", pluralize(moved, "pod"));
        let has_failed = response.entries.iter().any(|entry| matches!(entry.outcome, Some(Outcome::Failed(_))));
        ensure!(!has_failed, "not all workloads were rebalanced");
        Ok(())
    }

    fn request(&self) -> Result<pb::RebalanceRequest> {
        let namespace = self.namespace.clone().unwrap_or_default();
        let all = pb::RebalanceRequest { namespace, dry_run: self.dry_run, retry_failed: true, ..Default::default() };
        let Some(workload) = &self.workload else { return Ok(all) };

        let Some((kind, name)) = workload.split_once('/').filter(|(_, name)| !name.is_empty()) else {
            bail!("expected KIND/NAME, such as deployment/web, but got {workload:?}");
        };
        let (group, resource) = match kind.to_lowercase().trim_end_matches(".apps") {
            "deployment" | "deployments" | "deploy" => ("apps", "deployments"),
            "replicaset" | "replicasets" | "rs" => ("apps", "replicasets"),
            "statefulset" | "statefulsets" | "sts" => ("apps", "statefulsets"),
            "replicationcontroller" | "replicationcontrollers" | "rc" => ("", "replicationcontrollers"),
            _ => bail!("cannot rebalance the kind {kind:?}; name a Deployment, ReplicaSet or ReplicationController"),
        };
        // The status names a workload as KIND/NAMESPACE/NAME.
        let (namespace, name) = name.split_once('/').unwrap_or((self.namespace.as_deref().unwrap_or("default"), name));
        ensure!(!name.is_empty(), "{workload:?} lacks a name");
        let [namespace, group, resource, name] = [namespace, group, resource, name].map(str::to_owned);
        Ok(pb::RebalanceRequest { namespace, group, resource, name, ..all })
    }

    async fn call(&self, request: &pb::RebalanceRequest) -> Result<pb::RebalanceResponse> {
        let started = Instant::now();
        loop {
            let mut client = admin::connect(&self.access).await?;
            match client.rebalance(admin::with_timeout(request.clone())).await {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) if is_transient(&status) && started.elapsed() < RETRY_TIMEOUT => {}
                // The master has died or hung during the call.
                Err(status)
                    if matches!(status.code(), Code::Unknown | Code::Cancelled)
                        && started.elapsed() < RETRY_TIMEOUT => {}
                Err(status) => return Err(admin::rpc_error(status)),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

fn is_busy(entry: &pb::RebalanceEntry) -> bool {
    matches!(entry.outcome, Some(Outcome::Started(_) | Outcome::Waiting(_)))
}

/// Updates the moves in flight, which are keyed by workload, and returns those that have succeeded.
fn track(
    in_flight: &mut BTreeMap<String, pb::PodMove>,
    response: &pb::RebalanceResponse,
) -> BTreeMap<String, pb::PodMove> {
    let mut ended = std::mem::take(in_flight);
    for entry in &response.entries {
        match &entry.outcome {
            Some(Outcome::Started(started)) => drop(in_flight.insert(entry.workload.clone(), started.clone())),
            Some(Outcome::Waiting(_)) => in_flight.extend(ended.remove_entry(&entry.workload)),
            Some(Outcome::Failed(_)) => drop(ended.remove(&entry.workload)),
            Some(Outcome::Skipped(_)) | None => {}
        }
    }
    ended
}

/// Prints the result of a dry run, or what is left at the end of a real one.
fn print_entries(response: &pb::RebalanceResponse) {
    for entry in &response.entries {
        let text = match &entry.outcome {
            Some(Outcome::Started(pb::PodMove { pod, from, to })) => format!("would move {pod} from {from} to {to}"),
            Some(Outcome::Waiting(_)) => "must wait for a pod that is moving or stopping".to_owned(),
            Some(Outcome::Skipped(reason)) => format!("skipped: {reason}"),
            Some(Outcome::Failed(reason)) => format!("cannot be rebalanced: {reason}"),
            None => continue,
        };
        println!("{}: {}", printable(&entry.workload), printable(&text));
    }
    if response.truncated {
        print_warning("there are too many workloads to examine at once; rebalance each namespace with -n");
    }
}
