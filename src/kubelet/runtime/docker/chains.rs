//! Recreates Docker's iptables chains after the host's firewall has deleted them, as `systemctl restart nftables` does.
//!
//! Docker creates its chains only when it starts, and without them it can neither publish a port nor create a network.
//! Empty chains are enough, because the proxy's rules carry the traffic of pods. They are created only in response to
//! Docker's error: at any other time Docker might be about to create them itself, and would fail.

use std::collections::BTreeSet;
use std::time::Duration;

use base::command::Command;

use crate::runtime::Error;

/// Includes up to 10 seconds of waiting for the lock of iptables.
const IPTABLES_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the tables and names of the chains in a failed iptables command that Docker reports.
fn named_chains(message: &str) -> BTreeSet<(&'static str, &str)> {
    let command = message.split_once("iptables failed: ").map_or("", |(_, command)| command);
    let is_chain =
        |word: &&str| word.starts_with("DOCKER") && word.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
    let mut chains = BTreeSet::from_iter(command.split([' ', ':']).filter(is_chain).map(|name| ("filter", name)));
    // A published port needs this chain in both tables.
    if chains.contains(&("filter", "DOCKER")) {
        chains.insert(("nat", "DOCKER"));
    }
    chains
}

/// Creates the chains that `error` names, if any, so that the caller's next attempt can succeed.
pub async fn restore(error: &Error) {
    let message = error.to_string();
    for (table, chain) in named_chains(&message) {
        match Command::new("iptables", IPTABLES_TIMEOUT).args(["-w", "10", "-t", table, "-N", chain]).output().await {
            Ok(output) if output.status.success() => {
                tracing::info!(table, chain, "recreated an iptables chain of Docker")
            }
            // The chain exists.
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, "failed to recreate an iptables chain of Docker; restart Docker"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chains_are_taken_only_from_a_failed_iptables_command() {
        let message = "driver failed programming external connectivity:  (iptables failed: iptables --wait -t nat -A DOCKER \
                       -p tcp --dport 81 -j DNAT: iptables: No chain/target/match by that name.\n (exit status 1))";
        assert_eq!(named_chains(message), BTreeSet::from([("filter", "DOCKER"), ("nat", "DOCKER")]));
        assert_eq!(named_chains("exec: DOCKER: not found"), BTreeSet::new());
    }
}
