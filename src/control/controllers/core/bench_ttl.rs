//! Deletes the objects that a killed or disconnected `hactl-bench` run left behind.
//!
//! Object names start with the start time of their run, so the first object is among the oldest. Checking it is enough
//! to know that nothing has expired, however many objects a benchmark is writing.

use std::time::Duration;

use objects::typed::DecodeError;
use state::resource::NAMESPACES;
use state::{ChangeEvent, Key, Resource, State};

use crate::object::write;
use crate::{Controller, ReconcileContext, ReconcilePlan, WriteBatch};

/// The API group in which `hactl-bench` stores its objects.
pub const GROUP: &str = "bench.hactl.io";
/// The only resource of the benchmark API group.
pub const RESOURCE: Resource<'static> = Resource::new(GROUP, "keys");

/// Time to live of a benchmark object, in milliseconds. No benchmark needs an object for longer.
const TTL_MS: i64 = 3_600_000;
/// Interval between checks for expired benchmark objects, which may outlive their TTL by this much.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of benchmark objects deleted by one reconciliation, in a single command.
const MAX_DELETIONS: usize = 1000;

/// The controller that deletes expired benchmark objects.
pub const CONTROLLER: Controller = Controller {
    name: "benchttl",
    watches: &[NAMESPACES],
    keys: |_, _: &ChangeEvent| Vec::new(),
    reconcile,
    resync: |_| vec![RESOURCE.key("", "")],
};

fn reconcile(state: &State, _key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let cutoff_ms = cx.now_ms() - TTL_MS;
    let expired = state
        .list(RESOURCE, None)
        .take_while(|(_, record)| record.header.creation_ms < cutoff_ms)
        .map(|(key, _)| write::remove_key(key.clone()))
        .take(MAX_DELETIONS)
        .fold(WriteBatch::default(), WriteBatch::and);
    let mut plan = ReconcilePlan::default();
    plan.requeue_after(if expired.len() == MAX_DELETIONS { Duration::from_secs(1) } else { RESYNC_INTERVAL });
    plan.writes.extend(Some(expired).filter(|expired| !expired.is_empty()));
    Ok(plan)
}

#[cfg(test)]
mod tests {
    use state::{Command, PutObjectOp, RecordHeader, StoreTransactionOp};

    use super::*;
    use crate::harness::ControllerTestHarness;

    fn put(name: &str, creation_ms: i64) -> StoreTransactionOp {
        let header = RecordHeader { creation_ms, ..RecordHeader::default() };
        StoreTransactionOp::put(PutObjectOp {
            key: RESOURCE.key("", name),
            header,
            body: "{}".into(),
            ..PutObjectOp::default()
        })
    }

    #[test]
    fn only_expired_benchmark_objects_are_deleted() {
        let mut world = ControllerTestHarness::new();
        world.settle();
        let now = world.cx().now_ms();
        let ops = vec![put("1-old.1", now - 2 * TTL_MS), put("2-new.1", now), put("2-new.2", now)];
        world.apply(&Command { ops, ..Command::default() });
        let names = |world: &ControllerTestHarness| -> Vec<String> {
            world.state.list(RESOURCE, None).map(|(key, _)| key.name.clone()).collect()
        };
        world.advance(RESYNC_INTERVAL);
        assert_eq!(names(&world), ["2-new.1", "2-new.2"]);
        world.advance(Duration::from_secs(3660));
        assert!(names(&world).is_empty());
    }
}
