//! Runs the controllers' code for one batch: maps events to keys, and reconciles keys. Every call is guarded against a
//! panic.

use std::collections::BTreeSet;
use std::time::Duration;

use control::budget::PLAN_BYTES_MAX;
use control::{Plan, Row, emit};
use state::{Command, Event, Key, Revision, State};
use tokio::time::Instant;

use super::Leader;
use super::containment::{guarded, panic_event};
use super::queue::{Batch, COMMANDS_MAX, FlowId, Item};

/// A batch maps no further event after this time, and starts no further reconcile after as long again.
const TIME_SLICE: Duration = Duration::from_millis(10);
/// A key whose plan took longer rests [`RESTS`] times as long before its next: the events of a large workload gather
/// meanwhile, and cost one look at all its pods instead of one each.
const LONG_PLAN: Duration = Duration::from_millis(2);
const RESTS: u32 = 8;
/// The longest rest, and that of a key whose reconcile panicked.
const REST_MAX: Duration = Duration::from_secs(1);

/// The result of one reconcile.
pub struct Reconciled {
    pub item: Item,
    /// After a panic it holds only the Event about that.
    pub plan: Plan,
    pub panicked: bool,
    /// The key is not reconciled again before this time, whatever wakes it.
    pub not_before: Option<Instant>,
}

/// The result of one batch.
pub struct BatchResult {
    /// The events and keys for which no time or budget was left.
    pub unfinished: Batch,
    pub elapsed: Duration,
    pub woken: BTreeSet<Item>,
    pub reconciled: Vec<Reconciled>,
    /// Events about objects whose mapping panicked.
    pub warnings: Vec<Command>,
    /// The revision of a resync that has replaced the flow's events, because they had been compacted.
    pub resynced_at: Option<Revision>,
}

/// Works on a batch until it is done or its time slice or budget is used up.
pub fn run(rows: &[Row], leader: &Leader, batch: Batch) -> BatchResult {
    let started = Instant::now();
    let mut result = BatchResult {
        unfinished: batch,
        elapsed: Duration::ZERO,
        woken: BTreeSet::new(),
        reconciled: Vec::new(),
        warnings: Vec::new(),
        resynced_at: None,
    };
    map_events(rows, leader, &mut result);
    let (mapped, mut commands, mut bytes) = (Instant::now(), 0, 0);
    while let Some(item) = result.unfinished.items.pop_front() {
        // This reconcile sees the events that were just mapped.
        result.woken.remove(&item);
        let reconciled = reconcile(&rows[item.0], leader, item);
        commands += reconciled.plan.commands.len();
        bytes += reconciled.plan.commands.bytes();
        result.reconciled.push(reconciled);
        if mapped.elapsed() >= TIME_SLICE || commands >= COMMANDS_MAX || bytes >= PLAN_BYTES_MAX {
            break;
        }
    }
    result.elapsed = started.elapsed();
    result
}

fn map_events(rows: &[Row], leader: &Leader, result: &mut BatchResult) {
    let (started, root) = (Instant::now(), leader.replica.root());
    while let Some(revision) = result.unfinished.events.pop_front() {
        let Some(event) = root.events_after(revision - 1).ok().and_then(|mut events| events.next()) else {
            let flow = &result.unfinished.flow;
            result.woken.extend(resync(rows, &root).into_iter().filter(|(_, key)| may_wake(flow, key)));
            result.resynced_at = Some(root.revision());
            return;
        };
        for (index, row) in
            rows.iter().enumerate().filter(|(_, row)| row.watches(&event.key.group, &event.key.resource))
        {
            match guarded("controller", format_args!("{} {}", row.name, event.key), || (row.keys)(&root, event)) {
                Some(keys) => result.woken.extend(keys.into_iter().map(|key| (index, key))),
                None => result.warnings.extend(panic_event(&root, &event.key, row.name, &mut leader.context())),
            }
        }
        if started.elapsed() >= TIME_SLICE {
            return;
        }
    }
}

/// Whether an event of this flow can concern the key. A tenant's events concern no other namespace.
fn may_wake(flow: &FlowId, key: &Key) -> bool {
    match flow {
        FlowId::Namespace(name) if !matches!(name.as_str(), "" | "kube-system") => {
            key.namespace.is_empty() || key.namespace == *name
        }
        _ => true,
    }
}

fn reconcile(row: &Row, leader: &Leader, item: Item) -> Reconciled {
    let (started, root, mut context) = (Instant::now(), leader.replica.root(), leader.context());
    let key = &item.1;
    let plan = guarded("controller", format_args!("{} {key}", row.name), || row.reconcile(&root, key, &mut context));
    let Some(plan) = plan else {
        let commands = panic_event(&root, key, row.name, &mut context).into_iter().collect();
        let not_before = Some(Instant::now() + REST_MAX);
        return Reconciled { item, plan: Plan { commands, again: None }, panicked: true, not_before };
    };
    metrics::histogram!("hactl_controller_plan_seconds", "controller" => row.name)
        .record(started.elapsed().as_secs_f64());
    // The time of one that does much went into what it does.
    let looked = started.elapsed() / (1 + plan.commands.len() as u32 / 50);
    let not_before = (looked > LONG_PLAN).then(|| Instant::now() + REST_MAX.min(looked * RESTS));
    Reconciled { item, plan, panicked: false, not_before }
}

/// Every key of every row.
pub fn resync(rows: &[Row], root: &State) -> Vec<Item> {
    let keys = |row: &Row| {
        guarded("controller", format_args!("{} resync", row.name), || (row.resync)(root))
            .unwrap_or_else(|| resync_one_by_one(row, root))
    };
    rows.iter().enumerate().flat_map(|(index, row)| keys(row).into_iter().map(move |key| (index, key))).collect()
}

/// Maps each watched object as if it had just been created. Otherwise one object that breaks a row's resync would hide
/// all keys of that row from every new leader.
fn resync_one_by_one(row: &Row, root: &State) -> Vec<Key> {
    let watched = emit::everything(root).filter(|(key, _)| row.watches(&key.group, &key.resource));
    let keys = watched.filter_map(|(key, record)| {
        let event = Event { revision: record.revision, key: key.clone(), old: None, new: Some(record.clone()) };
        guarded("controller", format_args!("{} {key}", row.name), || (row.keys)(root, &event))
    });
    BTreeSet::from_iter(keys.flatten()).into_iter().collect()
}
