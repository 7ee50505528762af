//! `hactl why`: shows which scheduler filters reject a pod on each node.

use std::collections::BTreeMap;

use anyhow::Result;
use control::scheduler::SchedulingExplanation;

use crate::cli::output;
use crate::cli::workload::client::{ConfigFlags, percent_encode, read};

/// Maximum number of node names printed for each group of nodes with the same filter failures.
const MAX_LISTED_NODES: usize = 5;

/// Explain why a pod is unscheduled or waits for a failed node, and what would help
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Show why no node takes a pod
  hactl why web-0")]
pub struct WhyArgs {
    pod: String,
    #[command(flatten)]
    scope: ConfigFlags,
}

impl WhyArgs {
    /// Fetches the scheduler's explanation for the pod and prints it, grouped by filter failure.
    pub async fn run(self) -> Result<()> {
        let name = self.pod.trim_start_matches("pod/");
        anyhow::ensure!(
            !name.contains('/'),
            "{name} is not a pod; `hactl describe {name}` shows its pods, and what it waits for"
        );
        let client = self.scope.client().await?;
        let path = format!("/api/v1/namespaces/{}/pods/{}/why", self.scope.namespace(&client), percent_encode(name));
        let SchedulingExplanation { summary, nodes } = serde_json::from_value(read(&client, &path).await?)?;
        println!("{summary}");
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for (node, failures) in nodes {
            groups.entry((failures.len(), failures)).or_default().push(node);
        }
        for ((_, failures), nodes) in groups {
            let (named, others) = nodes.split_at(nodes.len().min(MAX_LISTED_NODES));
            let others = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
            println!("\n{}{others}{}", named.join(", "), if failures.is_empty() { ": it fits" } else { "" });
            let rows = failures.iter().map(|failure| vec![format!("  {}", failure.filter), failure.advice.to_string()]);
            print!("{}", output::compact_table(&rows.collect::<Vec<_>>()));
        }
        Ok(())
    }
}
