//! A restore adds no machine and removes none, and leaves cordons and taints alone, which describe the machine's state.

use super::merge::{Choice, States, Versions};
use crate::object::{json, record};

/// Keeps a Node as it is now, with its saved labels.
pub(super) fn node(_: &States<'_>, node: &Versions<'_>) -> Choice {
    let (Some(saved), Some(now)) = (node.saved, node.now) else { return Choice::Now };
    if !node.survives() || saved.header.labels == now.header.labels {
        return Choice::Now;
    }

    let (Some(saved), Ok(mut now)) = (record::parse_or_skip(saved), record::parse_complete(now)) else {
        return Choice::Now;
    };
    json::copy(&mut now, &saved, "metadata.labels");
    Choice::Edited(now)
}
