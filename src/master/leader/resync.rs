//! Lists the keys of a resync, beside the controllers' loop, which goes on handling changes.
//!
//! A new leader first lists the keys that probably have work left, and then all keys. The first list only affects the
//! order: every reconcile reads the whole current state, so none depends on how far the resync has come.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use control::Controller;
use control::object::header::NodeHeader;
use control::object::{quarantine, query};
use state::resource::{EVENTS, LEASES, NODES};
use state::{ChangeEvent, Key, Record, Resource, State};
use tokio::time::Instant;

use super::LeaderContext;
use super::panic_isolation::{catch_panic, offload};
use super::queue::{ResyncPriority, WorkItem};
use super::term_status::{StartPhase, TermStatus};

/// Number of revisions that count as recent. The Leases of 5,000 nodes alone take 500 a second.
const RECENT_REVISIONS: u64 = 16_384;
/// Maximum number of recently changed objects whose keys come early, and separately of Nodes that are not Ready.
const MAX_EARLY_OBJECTS: usize = 1024;
/// Maximum time for mapping each of these two groups to keys.
const MAX_MAPPING_TIME: Duration = Duration::from_millis(100);
/// Maximum time for which listing all keys leaves the CPU to the scheduler, for whose cache every new pod waits.
const MAX_SCHEDULER_WAIT: Duration = Duration::from_secs(2);

/// Lists the keys of this priority on a blocking thread, and returns them with it.
pub async fn list(
    controllers: &'static [Controller],
    leader: &LeaderContext,
    status: &TermStatus,
    priority: ResyncPriority,
) -> (ResyncPriority, Vec<WorkItem>) {
    if priority == ResyncPriority::Normal
        && tokio::time::timeout(MAX_SCHEDULER_WAIT, status.wait_for(StartPhase::Scheduler)).await.is_err()
    {
        tracing::debug!("starting the resync before the scheduler has built its cache");
    }

    let state = leader.replica.local_state();
    let _pending = leader.progress.begin();
    let items = offload(move || match priority {
        ResyncPriority::Early => early_keys(controllers, &state),
        ResyncPriority::Normal => all_keys(controllers, &state),
    });
    (priority, items.await)
}

/// Returns the keys that concern the latest changes and the Nodes that are not Ready. A key can occur several times.
fn early_keys(controllers: &[Controller], state: &State) -> Vec<WorkItem> {
    let failed_nodes = state.list(NODES, None).filter(|(_, node)| !NodeHeader::new(node).is_ready());
    let mut items = map_objects(controllers, state, recently_changed(state));
    items.extend(map_objects(controllers, state, failed_nodes));
    items
}

/// Iterates over the objects that have changed recently, the latest first. A deleted object's controller stands in for
/// it. Old versions are never returned: one that has crashed the previous leader could not be quarantined.
fn recently_changed(state: &State) -> impl Iterator<Item = (&Key, &Arc<Record>)> {
    let since = state.revision().saturating_sub(RECENT_REVISIONS);
    let mut events = Vec::from_iter(state.retained_events(since));
    events.retain(|event| Resource::of(&event.key) != EVENTS && Resource::of(&event.key) != LEASES);

    let keys = events.into_iter().rev().filter_map(|event| match &event.new {
        Some(_) => Some(&event.key),
        None => state.by_uid(query::controller_of(event.old.as_ref()?)?),
    });
    let mut seen = BTreeSet::new();
    keys.filter(move |key| seen.insert(*key)).filter_map(|key| Some((key, state.get(key)?)))
}

/// Maps objects to the keys of all controllers, within [`MAX_EARLY_OBJECTS`] and [`MAX_MAPPING_TIME`].
fn map_objects<'a>(
    controllers: &[Controller],
    state: &State,
    objects: impl Iterator<Item = (&'a Key, &'a Arc<Record>)>,
) -> Vec<WorkItem> {
    let started = Instant::now();
    let mut items = Vec::new();
    for (key, record) in objects.filter(|(_, record)| !quarantine::contains(record)).take(MAX_EARLY_OBJECTS) {
        let _scope = quarantine::suspect(record).enter();
        for (index, controller) in controllers.iter().enumerate() {
            items.extend(map_object(controller, state, key, record).into_iter().map(|key| (index, key)));
        }
        if started.elapsed() >= MAX_MAPPING_TIME {
            break;
        }
    }
    items
}

/// Maps an object to a controller's keys as if it had just been created.
fn map_object(controller: &Controller, state: &State, key: &Key, record: &Arc<Record>) -> Vec<Key> {
    if !controller.watches(Resource::of(key)) {
        return Vec::new();
    }
    let event = ChangeEvent { revision: record.revision, key: key.clone(), old: None, new: Some(record.clone()) };
    catch_panic("controller", format_args!("{} {key}", controller.name), || (controller.keys)(state, &event))
        .unwrap_or_default()
}

/// Returns all keys of all controllers.
pub fn all_keys(controllers: &[Controller], state: &State) -> Vec<WorkItem> {
    let keys = |controller: &Controller| {
        catch_panic("controller", format_args!("{} resync", controller.name), || (controller.resync)(state))
            .unwrap_or_else(|| resync_one_by_one(controller, state))
    };
    controllers
        .iter()
        .enumerate()
        .flat_map(|(index, controller)| keys(controller).into_iter().map(move |key| (index, key)))
        .collect()
}

/// Maps each object to keys separately. Otherwise one object that makes a controller's resync panic would hide all of
/// that controller's keys from every new leader.
fn resync_one_by_one(controller: &Controller, state: &State) -> Vec<Key> {
    let keys = query::all_objects(state).flat_map(|(key, record)| map_object(controller, state, key, record));
    BTreeSet::from_iter(keys).into_iter().collect()
}
