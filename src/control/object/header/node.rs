//! The typed view of a Node's record header.

use k8s_openapi::api::core::v1::Taint;
use objects::kinds::node_fields;
use objects::typed::TypedJson;
use serde_json::Value;

use super::{is_true, non_empty, parsed, text};

/// The status of a Node's Ready condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeReadiness {
    /// The condition is `True`.
    Ready,
    /// The condition is `False`: the kubelet reports that it cannot run pods.
    NotReady,
    /// The condition is `Unknown` or missing: the kubelet does not report.
    Unknown,
}

impl NodeReadiness {
    /// Returns the readiness as the header stores it: `true`, `false` or `unknown`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ready => "true",
            Self::NotReady => "false",
            Self::Unknown => "unknown",
        }
    }
}

header_view! {
    /// The header of a Node.
    NodeHeader
}

impl<'a> NodeHeader<'a> {
    /// Returns the status of the Node's Ready condition.
    pub fn readiness(self) -> NodeReadiness {
        match text(self.0, node_fields::READY) {
            "true" => NodeReadiness::Ready,
            "false" => NodeReadiness::NotReady,
            _ => NodeReadiness::Unknown,
        }
    }

    /// Returns whether the Node's Ready condition is `True`.
    pub fn is_ready(self) -> bool {
        self.readiness() == NodeReadiness::Ready
    }

    /// Returns whether the Node's Ready condition is `Unknown` or missing.
    pub fn is_unknown(self) -> bool {
        self.readiness() == NodeReadiness::Unknown
    }

    /// Returns whether the Node counts as Unknown although other clients still read `Ready=True`.
    pub fn is_status_late(self) -> bool {
        is_true(self.0, node_fields::STATUS_LATE)
    }

    /// Returns whether the Node is cordoned.
    pub fn is_unschedulable(self) -> bool {
        is_true(self.0, node_fields::UNSCHEDULABLE)
    }

    /// Returns the Node's `spec.podCIDR`, which is empty until one is allocated.
    pub fn pod_cidr(self) -> &'a str {
        text(self.0, node_fields::POD_CIDR)
    }

    /// Returns the second entry of the Node's `spec.podCIDRs`, which is empty if it has none.
    pub fn secondary_pod_cidr(self) -> &'a str {
        text(self.0, node_fields::SECONDARY_POD_CIDR)
    }

    /// Returns the Node's `spec.providerID`, which is empty outside a cloud.
    pub fn provider_id(self) -> &'a str {
        text(self.0, node_fields::PROVIDER_ID)
    }

    /// Returns the Node's taints as canonical JSON, which can be compared and searched without parsing.
    pub fn taints_json(self) -> &'a str {
        text(self.0, node_fields::TAINTS)
    }

    /// Decodes the Node's taints. A damaged header yields none, so it evicts no pod.
    pub fn taints(self) -> Vec<Taint> {
        let Ok(taints) = serde_json::from_str::<Vec<Value>>(self.taints_json()) else { return Vec::new() };
        // Every stored taint has passed this decoder when the Node was written.
        taints.iter().filter_map(|taint| Taint::from_json(taint).ok()).collect()
    }

    /// Returns whether the Node has a taint with this key, whatever its effect.
    pub fn has_taint(self, key: &str) -> bool {
        self.taints_json().contains(key) && self.taints().iter().any(|taint| taint.key == key)
    }

    /// Returns since when the Node's pods may be evicted, in milliseconds since the Unix epoch.
    pub fn evictable_since_ms(self) -> Option<i64> {
        parsed(self.0, node_fields::EVICTABLE_SINCE)
    }

    /// Returns since when other nodes cannot reach the Node's pods, in milliseconds since the Unix epoch.
    pub fn pods_unreachable_since_ms(self) -> Option<i64> {
        parsed(self.0, node_fields::PODS_UNREACHABLE_SINCE)
    }

    /// Returns since when the Node's machine is given time to boot, in milliseconds since the Unix epoch.
    pub fn awaiting_boot_since_ms(self) -> Option<i64> {
        parsed(self.0, node_fields::AWAITING_BOOT_SINCE)
    }

    /// Returns what other nodes' probes show about the Node, as the header stores it. It is empty if nothing is known.
    pub fn evidence(self) -> &'a str {
        text(self.0, node_fields::EVIDENCE)
    }

    /// Returns the Node's penalty as its annotation has it. It is empty without recent faults.
    pub fn penalty(self) -> &'a str {
        text(self.0, node_fields::PENALTY)
    }

    /// Returns whether the Node's kubelet has last reported a slow disk.
    pub fn has_slow_disk(self) -> bool {
        is_true(self.0, node_fields::SLOW_DISK)
    }

    /// Returns the kubelet instance that announced its restart, if the Node's kubelet is restarting.
    pub fn restarting_instance(self) -> Option<&'a str> {
        non_empty(self.0, node_fields::RESTARTING)
    }
}
