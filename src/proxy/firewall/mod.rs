//! Lets the cluster's traffic pass the host's own firewall and Docker's rules.
//!
//! A packet must be accepted by every base chain on its hook, so an accept in hactl's table does not bind any other.
//! That table therefore only marks the connections that belong to the cluster (`tables::ADMITTED`), and this module
//! adds one rule that accepts the mark to each foreign chain that would otherwise drop them. firewalld locks its table
//! and gets a policy instead.
//!
//! ```text
//!   ruleset (read) ─▶ plan (pure) ─▶ iptables, nft
//!                  └───────────────▶ firewalld
//! ```
//!
//! **Invariant:** no port of the host is opened. The ports of the masters and of the tunnel are left to the
//! administrator.

mod command;
mod detect;
mod firewalld;
mod plan;
mod ruleset;
#[cfg(test)]
mod tests;

use std::time::Duration;

use objects::ip::IpFamily;
use problem::{Code, Problem};
use rpc::node_problems::{NodeCheck, NodeProblemRegistry};
use tokio::sync::Notify;

use crate::Error;
use crate::network::NodeNetworkConfig;
use crate::tables::table_name;
pub use detect::{HostFirewall, PortAndProtocol, closed_ports, detect};
use plan::FirewallEdit;
use ruleset::{Backend, FirewallTable};

/// The pause after each pass over the host firewall, which limits the cost of a program that changes its rules all the
/// time.
const MIN_INTERVAL: Duration = Duration::from_millis(500);
/// The time between passes when nothing is reported. The kernel reports every change of nftables.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// The time between passes after a failure, and on hosts with legacy iptables, whose changes the kernel does not
/// report.
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// A single pass may fail because the firewall is being reloaded, so only this many failures in a row are reported.
const FAILURE_THRESHOLD: u32 = 3;

fn exception_missing(error: &Error) -> Problem {
    let mark = crate::tables::ADMITTED;
    Problem::new(
        Code::FirewallExceptionMissing,
        format!("the host firewall may drop pod traffic, and hactl cannot add its exception ({error})"),
        format!("Allow connections with `ct mark & {mark} == {mark}` in the input, forward and output chains"),
    )
}

/// Raises or clears the problem after a pass, and returns the new number of consecutive `failures`.
fn report(result: Result<(), Error>, failures: u32, problems: &NodeProblemRegistry) -> u32 {
    let Err(error) = result else {
        problems.clear(NodeCheck::Firewall);
        return 0;
    };
    let failures = failures.saturating_add(1);
    tracing::debug!(%error, failures, "failed to add exceptions to the host firewall");
    if failures >= FAILURE_THRESHOLD {
        problems.raise(NodeCheck::Firewall, exception_missing(&error));
    }
    failures
}

/// Keeps the exceptions for one family in place, and raises a problem while it cannot. Never returns.
///
/// `changed` must be notified when another program changes nftables.
pub(crate) async fn run(network: &NodeNetworkConfig, changed: &Notify, problems: &NodeProblemRegistry) {
    let mut firewalld = firewalld::FirewalldPolicy::new(network);
    let problems = problems.about(network.family().name());
    let mut failures = 0_u32;
    loop {
        failures = report(reconcile(network, &mut firewalld).await, failures, &problems);
        tokio::time::sleep(MIN_INTERVAL).await;
        let must_poll = failures > 0 || !ruleset::legacy_tables(network.family()).await.is_empty();
        tokio::select! {
            () = changed.notified() => {}
            () = tokio::time::sleep(if must_poll { POLL_INTERVAL } else { RESYNC_INTERVAL }) => {}
        }
    }
}

/// Makes one pass over all tables. A table that fails does not keep the others from being handled.
async fn reconcile(network: &NodeNetworkConfig, firewalld: &mut firewalld::FirewalldPolicy) -> Result<(), Error> {
    let comment = table_name(&network.bridge);
    let (mut tables, mut result) = ruleset::read(network.family()).await;
    // firewalld comes last because it is slow.
    tables.sort_by_key(firewalld::owns);
    for table in &tables {
        if firewalld::owns(table) {
            result = result.and(firewalld.reconcile(table).await);
            continue;
        }
        for edit in plan::add_exceptions(table, &comment, &network.bridge, network.subnet) {
            result = result.and(apply(table, &edit).await);
        }
    }
    result
}

/// Removes everything that [`run`] has added for the node with this bridge.
pub(crate) async fn remove(bridge: &str) -> Result<(), Error> {
    let mut result = Ok(());
    for family in IpFamily::ALL {
        result = result.and(remove_family(bridge, family).await);
    }
    result
}

async fn remove_family(bridge: &str, family: IpFamily) -> Result<(), Error> {
    let (tables, listed) = ruleset::read(family).await;
    if let Err(error) = listed {
        // Rules cannot have been added to a table that cannot be read.
        tracing::debug!(%error, "failed to read a table of the host firewall");
    }
    let mut result = firewalld::remove(bridge, family, tables.iter().any(firewalld::owns)).await;
    for table in &tables {
        for edit in plan::remove_exceptions(table, &table_name(bridge)) {
            result = result.and(apply(table, &edit).await);
        }
    }
    result
}

async fn apply(table: &FirewallTable, edit: &FirewallEdit) -> Result<(), Error> {
    let program = match table.backend {
        Backend::Iptables { program } => program,
        Backend::Nftables { .. } => "nft",
    };
    let arguments = edit.arguments(table);
    match command::output(program, &arguments).await {
        Ok(_) => {
            tracing::info!("changed the host firewall: {program} {}", arguments.join(" "));
            Ok(())
        }
        Err(error) => Err(Error::context(format!("table {}", table.name))(error)),
    }
}
