//! `hactl what-if`: prints a master's prediction of what would happen if a machine or a zone failed.

use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use control::what_if::{FailureTarget, QuorumPrediction, WhatIfReport};
use serde_json::Value;

use crate::cli::client::api;
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::output::{colored_table, failure, pluralize, printable, success, table, warning};
use crate::cli::workload::client::{percent_encode, request, user_error};

/// Time to wait for the report of one master.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of nodes that the first line names.
const MAX_NAMED_NODES: usize = 5;
/// The index of the outcome among the columns of the table of pods.
const OUTCOME_COLUMN: usize = 3;

/// Predict what would happen if a machine or a zone failed; changes nothing
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Show whether quorum holds, which pods move where, and which sites, Services and volume data are lost
  hactl what-if node/worker-1

  # The same for all machines whose label topology.kubernetes.io/zone is eu-west-1a
  hactl what-if zone/eu-west-1a

  # Fail unless the cluster would recover by itself, for a script
  hactl what-if node/worker-1 --strict -o json")]
pub struct WhatIfArgs {
    /// The failure target: `node/NAME` for the machine of a node or a master, or `zone/NAME`
    #[arg(value_parser = parse_target)]
    target: FailureTarget,
    /// Output format: `json`
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
    /// Exit with 1 if quorum is lost, a pod does not move or is preempted, a Service does not recover, or data is lost
    #[arg(long)]
    strict: bool,
    #[command(flatten)]
    access: KubeconfigFlags,
}

fn parse_target(text: &str) -> Result<FailureTarget> {
    match text.split_once('/').filter(|(_, name)| !name.is_empty()) {
        Some(("node" | "nodes", name)) => Ok(FailureTarget::Node(name.to_owned())),
        Some(("zone" | "zones", name)) => Ok(FailureTarget::Zone(name.to_owned())),
        _ => Err(anyhow!("expected node/NAME or zone/NAME")),
    }
}

impl WhatIfArgs {
    /// Prints the prediction.
    ///
    /// # Errors
    /// Fails if no master makes a prediction or, with `--strict`, if the cluster would not recover by itself.
    pub async fn run(self) -> Result<()> {
        let document = fetch(&self.access.with_local_master(), &self.target).await?;
        if self.output.is_some() {
            println!("{}", serde_json::to_string_pretty(&document)?);
            if !self.strict {
                return Ok(());
            }
        }
        let report: WhatIfReport = serde_json::from_value(document)
            .context("cannot read the master's report; use the cluster's version of hactl, or `-o json`")?;
        if self.output.is_none() {
            print!("{}", render(&report));
        }
        anyhow::ensure!(!self.strict || report.recovers(), "the cluster would not recover by itself");
        Ok(())
    }
}

/// Returns the report of the first master that can make one. It needs no leader.
async fn fetch(access: &KubeconfigFlags, target: &FailureTarget) -> Result<Value> {
    let (parameter, name) = match target {
        FailureTarget::Node(name) => ("node", name),
        FailureTarget::Zone(name) => ("zone", name),
    };
    let path = format!("/hactl/v1/what-if?{parameter}={}", percent_encode(name));
    let selected = access.config().await?;
    let (_, addresses) = access.context_and_addresses().await?;
    let mut first_error = None;
    for (at, address) in addresses.iter().enumerate() {
        let mut config = selected.clone();
        config.default_retry = false;
        // The first address is the context's own server, whose URL may have a path.
        if at > 0 {
            config.cluster_url = format!("https://{address}").parse().context("a master's address is not valid")?;
            config.proxy_url.take_if(|_| access.extra_masters.contains(address));
        }
        let client = api::client(config)?;
        let response = client.request::<Value>(request("GET", &path, "application/json", None)?);
        let error = match tokio::time::timeout(TIMEOUT, response).await {
            Ok(Ok(document)) => return Ok(document),
            Ok(Err(kube::Error::Api(status))) if status.code < 429 => return Err(anyhow!("{}", status.message)),
            Ok(Err(error)) => user_error(error),
            Err(_) => anyhow!("the master at {address} did not respond within {} s", TIMEOUT.as_secs()),
        };
        first_error.get_or_insert(error);
    }
    Err(first_error.unwrap_or_else(|| anyhow!("the kubeconfig names no server")))
}

/// Formats a report: the quorum, the sites, the pods, the Services, the claims, the notes, and a verdict.
fn render(report: &WhatIfReport) -> String {
    let (named, others) = report.failed_nodes.split_at(report.failed_nodes.len().min(MAX_NAMED_NODES));
    let others = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
    let nodes = if named.is_empty() { "none".to_owned() } else { named.join(", ") + &others };
    let counts = Vec::from_iter(report.counts.iter().map(|(outcome, count)| format!("{count} {outcome:?}")));
    let mut text = format!(
        "If {} failed now:\n  Quorum: {}\n  Nodes:  {}\n  Pods:   {}\n",
        printable(&report.target),
        describe_quorum(&report.quorum),
        printable(&nodes),
        if counts.is_empty() { "none is affected".to_owned() } else { counts.join(", ") },
    );
    if report.lost_claims() > 0 {
        let claims = pluralize(report.lost_claims(), "claim");
        text.push_str(&format!(
            "  Data:   {claims} would be lost if the disks never return; see docs/guides/volume-backup.md\n"
        ));
    }
    if report.affected_sites() > 0 {
        text.push_str(&format!("  Sites:  {} would go down or be interrupted\n", report.affected_sites()));
    }
    text.push_str(&render_sites(report));
    text.push_str(&render_pods(report));
    if !report.services.is_empty() {
        let mut rows = vec![["SERVICE", "ENDPOINTS NOW", "AFTER THE FAILURE"].map(str::to_owned).to_vec()];
        for service in &report.services {
            let after = if service.recovers { "none until a pod has moved" } else { "none" };
            let name = format!("{}/{}", service.namespace, service.name);
            rows.push(vec![name, service.endpoints.to_string(), after.to_owned()]);
        }
        text.push_str(&format!("\n{}", table(&rows)));
    }
    text.push_str(&render_claims(report));
    if !report.notes.is_empty() {
        text.push_str("\nNotes:\n");
        text.extend(report.notes.iter().map(|note| format!("- {}\n", printable(note))));
    }
    let verdict = if !report.recovers() {
        failure("The cluster would not fully recover by itself.")
    } else if report.services.is_empty() {
        success("The cluster would recover by itself.")
    } else {
        warning("The cluster would recover by itself, but the Services above would be down until their pods move.")
    };
    format!("{text}\n{verdict}\n")
}

fn describe_quorum(quorum: &QuorumPrediction) -> String {
    let QuorumPrediction { remaining, voters, required, failures_tolerated, .. } = quorum;
    let verdict = if quorum.holds { success("holds") } else { failure("is lost") };
    let mut text = format!("{verdict} with {remaining} of {} ({required} required)", pluralize(voters, "voter"));
    if !quorum.lost_masters.is_empty() {
        let leader = if quorum.leader_lost { ", including the leader" } else { "" };
        text.push_str(&format!("; lost masters: {}{leader}", printable(&quorum.lost_masters.join(", "))));
    }
    if quorum.holds {
        text.push_str(&format!("; further master failures tolerated: {failures_tolerated}"));
    }
    text
}

fn render_sites(report: &WhatIfReport) -> String {
    if report.sites.is_empty() {
        return String::new();
    }
    let mut rows = vec![["SITE", "DEFINED BY", "SERVICES", "AFTER THE FAILURE"].map(str::to_owned).to_vec()];
    for site in &report.sites {
        let extent = if site.partial { "partly " } else { "" };
        let outcome = if site.recovers { "interrupted" } else { "down" };
        let after = format!("{extent}{outcome}");
        rows.push(vec![site.hosts.join(","), site.subject.to_string(), site.services.join(","), after]);
    }

    let mut text = format!("\n{}", table(&rows));
    if report.omitted_sites > 0 {
        text.push_str(&format!("... and {}\n", pluralize(report.omitted_sites, "more site")));
    }
    text
}

/// Formats the table of pods. Reasons are long and shared by many pods, so they are numbered and follow the table.
fn render_pods(report: &WhatIfReport) -> String {
    if report.pods.is_empty() {
        return String::new();
    }
    let mut rows = vec![["POD", "OWNER", "NODE", "OUTCOME", "TO", "AFTER", "WHY"].map(str::to_owned).to_vec()];
    let mut reasons = Vec::new();
    for pod in &report.pods {
        if !reasons.contains(&&pod.reason) {
            reasons.push(&pod.reason);
        }
        let reason = reasons.iter().position(|reason| **reason == pod.reason);
        let cells = [
            Some(format!("{}/{}", pod.namespace, pod.name)),
            Some(pod.owner.clone()).filter(|owner| !owner.is_empty()),
            Some(pod.node.clone()),
            Some(format!("{:?}", pod.outcome)),
            pod.to.clone(),
            pod.after_seconds.map(|seconds| format!("{seconds}s")),
            reason.map(|at| format!("[{}]", at + 1)),
        ];
        rows.push(cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned())).to_vec());
    }
    let mut text = format!("\n{}", colored_table(&rows, &paint));
    if report.omitted_pods > 0 {
        text.push_str(&format!("... and {} with no worse outcome\n", pluralize(report.omitted_pods, "more pod")));
    }
    text.push_str(if reasons.is_empty() { "" } else { "\n" });
    text.extend(reasons.iter().zip(1..).map(|(reason, number)| format!("[{number}] {}\n", printable(reason))));
    text
}

fn render_claims(report: &WhatIfReport) -> String {
    if report.claims.is_empty() {
        return String::new();
    }
    let mut rows = vec![["LOST CLAIM", "NODE", "CAPACITY", "VOLUME"].map(str::to_owned).to_vec()];
    for claim in &report.claims {
        let name = format!("{}/{}", claim.namespace, claim.name);
        let capacity = claim.capacity.as_deref().unwrap_or("-");
        rows.push(vec![name, claim.node.clone(), capacity.to_owned(), claim.volume.clone()]);
    }

    let mut text = format!("\n{}", table(&rows));
    if report.omitted_claims > 0 {
        text.push_str(&format!("... and {}\n", pluralize(report.omitted_claims, "more claim")));
    }
    text
}

fn paint(column: usize, cell: &str) -> String {
    match (column, cell) {
        (OUTCOME_COLUMN, "Moves") => success(cell),
        (OUTCOME_COLUMN, "NoQuorum" | "Lost" | "DoesNotFit" | "CannotPull") => failure(cell),
        (OUTCOME_COLUMN, "PinnedByVolume" | "WaitsForNode" | "Preempted") => warning(cell),
        _ => cell.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_report_is_rendered_without_control_characters() {
        let site = json!({"hosts": ["web.example"], "subject": {"kind": "Ingress", "namespace": "n", "name": "www"},
            "services": ["n/web"], "partial": true, "recovers": true});
        let report = json!({
            "target": "node/a", "failedNodes": ["a"], "counts": {"Moves": 2, "DoesNotFit": 1}, "omittedPods": 1,
            "quorum": {"holds": true, "voters": 3, "required": 2, "remaining": 2, "lostMasters": ["a"],
                "leaderLost": true},
            "pods": [
                {"namespace": "n", "name": "big", "node": "a", "owner": "Evil\u{1b}[2J/x", "outcome": "DoesNotFit",
                    "reason": "No\nroom."},
                {"namespace": "n", "name": "web", "node": "a", "owner": "", "outcome": "Moves", "to": "b",
                    "afterSeconds": 10, "reason": "Replaced."},
            ],
            "services": [{"namespace": "n", "name": "web", "endpoints": 1, "recovers": true}],
            "claims": [{"namespace": "n", "name": "data", "volume": "v", "node": "a", "capacity": "1Gi"}],
            "omittedClaims": 2, "sites": [site], "omittedSites": 1,
            "notes": ["A\u{7}note."],
        });
        let text = render(&serde_json::from_value(report).expect("a report"));
        let plain = console::strip_ansi_codes(&text);
        let lines = Vec::from_iter(plain.lines().map(|line| Vec::from_iter(line.split_whitespace()).join(" ")));
        for expected in [
            "Quorum: holds with 2 of 3 voters (2 required); lost masters: a, including the leader; \
             further master failures tolerated: 0",
            "Pods: 1 DoesNotFit, 2 Moves",
            "n/big Evil [2J/x a DoesNotFit - - [1]",
            "n/web - a Moves b 10s [2]",
            "... and 1 more pod with no worse outcome",
            "[1] No room.",
            "[2] Replaced.",
            "Sites: 2 would go down or be interrupted",
            "web.example ingress n/www n/web partly interrupted",
            "... and 1 more site",
            "n/web 1 none until a pod has moved",
            "Data: 3 claims would be lost if the disks never return; see docs/guides/volume-backup.md",
            "n/data a 1Gi v",
            "... and 2 more claims",
            "- A note.",
            "The cluster would not fully recover by itself.",
        ] {
            assert!(lines.iter().any(|line| line == expected), "{expected:?} is not in:\n{text}");
        }
    }
}
