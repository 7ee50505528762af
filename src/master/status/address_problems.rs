//! Finds problems with the addresses of nodes for `hactl cluster status`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use control::object::json;
use problem::{Code, Problem};
use serde_json::Value;
use state::State;
use state::resource::NODES;

/// A node that stops responding within this many seconds of the master's address change has probably lost contact with
/// the master.
const LOST_WITHIN_SECONDS: i64 = 180;
/// Maximum number of node names in one message.
const MAX_NAMES: usize = 10;

/// Returns the problems with the addresses of nodes. In a cluster with one master, `only_master` is
/// its API address and the Unix time in seconds at which it got that address.
pub fn describe(state: &State, only_master: Option<(&str, i64)>) -> Vec<Problem> {
    let nodes = state.list(NODES, None).filter_map(|(_, record)| control::object::record::parse(record).ok());
    find_address_problems(nodes, only_master)
}

fn find_address_problems(nodes: impl Iterator<Item = Value>, only_master: Option<(&str, i64)>) -> Vec<Problem> {
    let mut lost = Vec::new();
    let mut by_address = BTreeMap::<IpAddr, Vec<(String, String)>>::new();
    for node in nodes {
        let (name, Some(ready)) = (json::text(&node, "metadata.name"), json::condition(&node, "Ready")) else {
            continue;
        };
        if objects::kinds::node_ready_status(&node) == "Unknown" {
            let since = json::time_ms(ready, "lastTransitionTime").unwrap_or(i64::MAX) / 1000;
            if only_master.is_some_and(|(_, changed_at)| since <= changed_at.saturating_add(LOST_WITHIN_SECONDS)) {
                lost.push(name.to_owned());
            }
            continue;
        }
        let internal = json::items(&node, "status.addresses").iter().find(|address| address["type"] == "InternalIP");
        let address = internal.and_then(|address| json::text(address, "address").parse::<IpAddr>().ok());
        if let Some(address) = address {
            let boot_id = json::text(&node, "status.nodeInfo.bootID");
            by_address.entry(address).or_default().push((name.to_owned(), boot_id.to_owned()));
        }
    }
    let mut problems = Vec::new();
    // Hollow nodes have no boot id, and no pods to reach.
    let on_loopback = by_address.iter().filter(|(address, _)| address.is_loopback()).flat_map(|(_, nodes)| nodes);
    let on_loopback =
        Vec::from_iter(on_loopback.filter(|(_, boot_id)| !boot_id.is_empty()).map(|(name, _)| name.clone()));
    by_address.retain(|address, _| !address.is_loopback());
    if !on_loopback.is_empty() && !by_address.is_empty() {
        let names = format_names(on_loopback);
        problems.push(Problem::new(
            Code::AddressUnusable,
            format!("these nodes have a loopback address, so other machines cannot reach their pods: {names}"),
            "If a master advertises one, run `hactl cluster set-address --advertise HOST` there; otherwise set node-ip",
        ));
    }
    // Several nodes on one machine share its address.
    by_address.retain(|_, nodes| nodes.iter().any(|(_, boot_id)| *boot_id != nodes[0].1));
    for (address, nodes) in by_address {
        let names = format_names(nodes.into_iter().map(|(name, _)| name).collect());
        let message = format!(
            "nodes {names} are different machines with the same address {address}, so their pods cannot be reached"
        );
        let remedy = "Give each its own address, or select another interface with the setting node-ip";
        problems.push(Problem::new(Code::AddressUnusable, message, remedy));
    }
    if !lost.is_empty()
        && let Some((master, changed_at)) = only_master
    {
        let names = format_names(lost);
        let message = format!("the master's address has changed, and these nodes have not connected since: {names}");
        let master = crate::config::shell_word(master);
        let remedy = format!("On each of them, run `hactl cluster set-address --master {master}`");
        problems.push(Problem::new(Code::MasterAddressChanged, message, remedy).since(changed_at));
    }
    problems
}

fn format_names(names: Vec<String>) -> String {
    match names.len().checked_sub(MAX_NAMES) {
        None | Some(0) => names.join(", "),
        Some(more) => format!("{} and {more} more", names[..MAX_NAMES].join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(name: &str, address: &str, boot_id: &str, ready: &str) -> Value {
        json!({"metadata": {"name": name}, "status": {
            "addresses": [{"type": "InternalIP", "address": address}], "nodeInfo": {"bootID": boot_id},
            "conditions": [{"type": "Ready", "status": ready, "lastTransitionTime": "1970-01-01T01:00:00Z"}]}})
    }

    #[test]
    fn only_different_live_machines_conflict_over_an_address() {
        let nodes = [
            node("a", "10.0.2.15", "1", "True"),
            node("b", "10.0.2.15", "2", "True"),
            node("same-machine-1", "192.0.2.1", "3", "True"),
            node("same-machine-2", "192.0.2.1", "3", "True"),
            node("dead", "192.0.2.1", "4", "Unknown"),
        ];
        let problems = find_address_problems(nodes.into_iter(), None);
        assert_eq!(Vec::from_iter(problems.iter().map(|problem| problem.code)), [Code::AddressUnusable]);
        assert!(problems[0].message.contains("nodes a, b are different machines"), "{problems:?}");
    }

    #[test]
    fn a_loopback_address_is_a_problem_only_beside_other_machines() {
        let local = node("a", "127.0.0.1", "1", "True");
        let remote = node("b", "192.0.2.1", "2", "True");
        assert_eq!(find_address_problems([local.clone()].into_iter(), None), Vec::<Problem>::new());
        assert!(find_address_problems([local, remote].into_iter(), None)[0].message.ends_with("their pods: a"));
    }

    #[test]
    fn nodes_that_were_lost_when_the_master_moved_are_told_the_command() {
        let problems = |changed_at| {
            find_address_problems([node("a", "", "", "Unknown")].into_iter(), Some(("m:6443", changed_at)))
        };
        assert_eq!(problems(3590)[0].code, Code::MasterAddressChanged);
        assert!(problems(3590)[0].remedy.contains("`hactl cluster set-address --master m:6443`"));
        assert_eq!(problems(0), Vec::<Problem>::new(), "it failed an hour after the change");
    }
}
