//! `hactl why`: what each node has against a pod, as the scheduler's own filters say it.

use std::collections::BTreeMap;

use anyhow::Result;
use control::scheduler::Explanation;

use super::{Scope, encoded, read};

/// Of nodes that say the same.
const NAMED_MAX: usize = 5;

/// Say why a pod has no node or waits for a dead one, and what would help
#[derive(Debug, clap::Args)]
pub struct Why {
    pod: String,
    #[command(flatten)]
    scope: Scope,
}

impl Why {
    pub async fn run(self) -> Result<()> {
        let name = self.pod.trim_start_matches("pod/");
        anyhow::ensure!(
            !name.contains('/'),
            "{name} is no pod; `hactl describe {name}` shows its pods, and what it waits for"
        );
        let client = self.scope.client().await?;
        let path = format!("/api/v1/namespaces/{}/pods/{}/why", self.scope.namespace(&client), encoded(name));
        let Explanation { summary, nodes } = serde_json::from_value(read(&client, &path).await?)?;
        println!("{summary}");
        let mut alike = BTreeMap::<_, Vec<_>>::new();
        for (node, refusals) in nodes {
            alike.entry((refusals.len(), refusals)).or_default().push(node);
        }
        for ((_, refusals), nodes) in alike {
            let (named, others) = nodes.split_at(nodes.len().min(NAMED_MAX));
            let others = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
            println!("\n{}{others}{}", named.join(", "), if refusals.is_empty() { ": it fits" } else { "" });
            for refusal in refusals {
                println!("  {:<19}{}", refusal.filter, refusal.cure);
            }
        }
        Ok(())
    }
}
