//! Checks the order of the top-level modules inside the crates. `source` checks the order of the crates.

use crate::imports::{Imports, scan};
use crate::source::{MAY_IMPORT, root};

/// The modules of `control`, from the bottom. Each may use only those before it.
const CONTROL: &[&[&str]] = &[
    // What every decision gets and returns.
    &["context", "timers", "object", "reconcile", "index_cache"],
    // The rules about pods, nodes, the network and volumes that admission and the planners share.
    &["images", "node", "eviction", "pod_security", "network", "storage", "vendors", "cloud_resources"],
    // Users, and the extensions and settings of the API.
    &["auth", "backend", "aggregation", "registry", "cluster_settings"],
    // The decisions about failed machines, which everything above carries out or explains.
    &["failover"],
    // The write path, which knows no controller.
    &["admission"],
    // The planners.
    &["scheduler", "maintenance", "autoscaler", "controllers", "cloud", "recovery"],
    // What checks and explains them.
    &["invariants", "diagnosis", "what_if"],
];

/// The modules of `master`, from the bottom. Each may use only those before it.
const MASTER: &[&[&str]] = &[
    // Types, formats and settings.
    &["error", "check", "clock", "settings", "snapshot", "storage", "config"],
    // This master's connections, keys and health.
    &["peers", "pki", "oidc", "health", "quarantine"],
    // The core.
    &["leader", "aggregation", "sessions", "machines", "server", "membership", "network", "controllers", "status"],
    // The operations, which the core does not know.
    &["operations"],
    // The entry points.
    &["grpc", "startup", "run"],
];

/// The modules of `kubelet`, from the bottom. Each may use only those before it.
const KUBELET: &[&[&str]] = &[
    // The container runtime, and the decisions about a pod.
    &["util", "telemetry", "plugins", "runtime", "spec", "plan"],
    // The machine, the masters and the node's state.
    &["probe", "host", "client", "config", "store"],
    // What pods need.
    &["fencing", "dependencies", "cgroups", "devices", "network", "volumes", "image"],
    // The loops and servers.
    &["stats", "streams", "eviction", "node", "pod", "session"],
    // The entry points.
    &["error", "components", "teardown", "run", "bench"],
];

/// The crates in which some modules use each other. Do not add to this list.
const WITH_CYCLES: &[&str] = &["apiserver", "consensus", "objects"];

#[test]
fn modules_follow_the_layering() {
    let mut violations = Vec::new();
    for (name, layers) in [("control", CONTROL), ("master", MASTER), ("kubelet", KUBELET)] {
        let order: Vec<&str> = layers.concat();
        let imports = scan(&root().join("src").join(name));
        let mut listed = order.clone();
        listed.sort_unstable();
        assert_eq!(listed, Vec::from_iter(imports.keys().map(String::as_str)), "list each module of {name} once");

        for (position, &module) in order.iter().enumerate() {
            for (used, file) in &imports[module] {
                if !order[..position].contains(&used.as_str()) {
                    violations.push(format!("{}: {module} must not use {used}", file.display()));
                }
            }
        }
    }
    assert!(violations.is_empty(), "move down what both need, or pass it as an argument:\n{}", violations.join("\n"));
}

/// Returns the modules that are in a cycle or depend on one.
fn unordered(mut imports: Imports) -> Vec<String> {
    loop {
        let remaining: Vec<String> = imports.keys().cloned().collect();
        imports.retain(|_, used| remaining.iter().any(|module| used.contains_key(module)));
        if imports.len() == remaining.len() {
            return remaining;
        }
    }
}

#[test]
fn modules_form_no_cycle() {
    for (name, _) in MAY_IMPORT {
        let modules = unordered(scan(&root().join("src").join(name)));
        if WITH_CYCLES.contains(name) {
            assert!(!modules.is_empty(), "{name} has no cycle: remove it from WITH_CYCLES");
        } else {
            assert!(modules.is_empty(), "{name} has a cycle among {modules:?}");
        }
    }
}
