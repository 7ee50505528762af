//! Merges the extended resources that a kubelet reports for its device plugins with those that an administrator has
//! written into the Node's capacity.

use std::collections::BTreeSet;

use objects::{meta, names};
use serde_json::Value;

/// The path of the annotation that lists the extended resources of the kubelet's last report, separated by commas.
/// It is written as the node, which may not use the masters' prefix `hactl.io/`.
const REPORTED: &[&str] = &["metadata", "annotations", "kubelet.hactl.io/device-plugin-resources"];

/// Adds the extended resources of the stored Node `old` that the reported status of `node` lacks.
///
/// An administrator's resource keeps its amount. One that the kubelet no longer reports becomes 0, because a node that
/// was rolled back to a build without device plugins would start pods without their devices.
pub fn merge(node: &mut Value, old: &Value) {
    let mut reported = meta::strings(node, &["status", "capacity"]);
    reported.retain(|resource, _| names::is_extended_resource(resource));
    let previous = BTreeSet::from_iter(meta::text(old, REPORTED).split_terminator(','));

    for (resource, amount) in meta::strings(old, &["status", "capacity"]) {
        if !names::is_extended_resource(&resource) || reported.contains_key(&resource) {
            continue;
        }
        let amount = if previous.contains(resource.as_str()) { "0" } else { amount.as_str() };
        for list in ["capacity", "allocatable"] {
            meta::set(node, &["status", list, resource.as_str()], amount.into());
        }
    }

    if !reported.is_empty() {
        meta::set(node, REPORTED, Vec::from_iter(reported.into_keys()).join(",").into());
    } else if !previous.is_empty() {
        meta::remove(node, REPORTED);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_plugins_resource_follows_the_reports_and_an_administrators_stays() {
        let mut node = json!({"metadata": {}, "status": {"capacity": {"a.io/dongle": "4"}}});
        for (status, expected) in [
            (json!({"capacity": {"a.io/gpu": "2"}, "allocatable": {"a.io/gpu": "2"}}), "2"),
            (json!({"capacity": {"a.io/gpu": "2"}, "allocatable": {"a.io/gpu": "1"}}), "1"),
            (json!({}), "0"),
            (json!({}), "0"),
        ] {
            let old = node.clone();
            node["status"] = status;
            merge(&mut node, &old);
            assert_eq!(node["status"]["allocatable"], json!({"a.io/dongle": "4", "a.io/gpu": expected}));
        }
        assert_eq!(meta::text(&node, REPORTED), "");
    }
}
