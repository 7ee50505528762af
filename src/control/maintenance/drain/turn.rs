//! Decides whether the next machine may be drained. A drain that has begun goes on, because its pods are on their way.
//!
//! **Invariant:** planned work takes no copy of any data away while a failure has already taken one.

use objects::typed;
use state::resource::NODES;
use state::{Record, State};

use crate::failover::health::taints;
use crate::object::header::NodeHeader;
use crate::vendors;

/// Describes what must end before `node` is drained: the failure of another machine, or the rebuilding of a storage
/// system. A failure from before `since_ms`, in Unix milliseconds, is one that the operator has chosen to skip.
pub(crate) fn obstacle(state: &State, node: &str, since_ms: i64) -> Option<String> {
    let mut others = state.list(NODES, None).filter(|(key, _)| key.name != node);
    if let Some((key, _)) = others.find(|(_, other)| has_failed_since(other, since_ms)) {
        return Some(format!("node {} has failed", key.name));
    }
    vendors::rebuilding(state)
}

fn has_failed_since(node: &Record, since_ms: i64) -> bool {
    let header = NodeHeader::new(node);
    if header.is_ready() {
        return false;
    }
    let all = header.taints();
    let failures = all.iter().filter(|taint| taints::is_failure(taint));
    let failed_ms = failures.filter_map(|taint| typed::time_ms(&taint.time_added)).min();
    failed_ms.is_none_or(|failed_ms| failed_ms >= since_ms)
}
