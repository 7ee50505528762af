//! Builds the restored state from the saved and the current one, by one rule for each resource.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::Value;
use state::op::OpKind;
use state::resource::{
    CLAIMS, CLUSTER_ROLE_BINDINGS, CLUSTER_ROLES, CONFIG_MAPS, CONTROLLER_REVISIONS, CRON_JOBS, CSI_NODES, DAEMON_SETS,
    DEPLOYMENTS, ENDPOINT_SLICES, ENDPOINTS, JOBS, LEASES, NAMESPACES, NODES, PODS, REPLICA_SETS,
    REPLICATION_CONTROLLERS, RESOURCE_CLAIMS, RESOURCE_QUOTAS, ROLE_BINDINGS, ROLES, SECRETS, SERVICE_ACCOUNTS,
    STATEFUL_SETS, VOLUME_ATTACHMENTS, VOLUMES,
};
use state::{Command, Key, PutObjectOp, Record, Resource, SetQuotaOp, State, StoreTransactionOp};

use super::{access, locks, nodes, volumes, workloads};
use crate::ReconcileContext;
use crate::object::{json, record, write};

/// The version of an object that the restored state gets. If that version does not exist, neither does the object.
pub(super) enum Choice {
    Saved,
    Now,
    Absent,
    Edited(Value),
    /// The saved object under a new UID.
    Recreated,
}

/// An object whose two versions differ.
pub(super) struct Versions<'a> {
    pub key: &'a Key,
    pub saved: Option<&'a Record>,
    pub now: Option<&'a Record>,
    /// The current version, unless it or its namespace is being deleted.
    pub live: Option<&'a Record>,
}

impl Versions<'_> {
    /// Returns whether the saved object still exists, and not only another of its name.
    pub fn survives(&self) -> bool {
        self.saved.zip(self.live).is_some_and(|(saved, live)| saved.header.uid == live.header.uid)
    }
}

/// The states that a rule may read.
pub(super) struct States<'a> {
    pub saved: &'a State,
    pub now: &'a State,
    /// The restored state. It is final for the resources before the rule's own in [`RULES`].
    pub restored: &'a State,
}

impl States<'_> {
    /// Returns the current version of an object, unless it or its namespace is being deleted.
    pub fn live(&self, key: &Key) -> Option<&Record> {
        live(self.now, key)
    }
}

type Rule = fn(&States<'_>, &Versions<'_>) -> Choice;

/// The resources that are not only configuration. Namespaces come first, and owners before what they own.
const RULES: &[(Resource<'static>, Rule)] = &[
    (NAMESPACES, volumes::namespace),
    (NODES, nodes::node),
    (CSI_NODES, |_, _| Choice::Now),
    (VOLUME_ATTACHMENTS, |_, _| Choice::Now),
    (SERVICE_ACCOUNTS, access::service_account),
    (SECRETS, access::secret),
    (CLUSTER_ROLES, access::role),
    (ROLES, access::role),
    (CLUSTER_ROLE_BINDINGS, access::binding),
    (ROLE_BINDINGS, access::binding),
    (LEASES, |_, _| Choice::Now),
    (ENDPOINTS, locks::possible_lock),
    (CONFIG_MAPS, locks::possible_lock),
    (DEPLOYMENTS, workloads::workload),
    (STATEFUL_SETS, workloads::workload),
    (DAEMON_SETS, workloads::workload),
    (CRON_JOBS, workloads::workload),
    (REPLICATION_CONTROLLERS, workloads::workload),
    (REPLICA_SETS, workloads::replica_set),
    (CONTROLLER_REVISIONS, workloads::dependent),
    (JOBS, workloads::dependent),
    (PODS, workloads::dependent),
    (RESOURCE_CLAIMS, workloads::dependent),
    (ENDPOINT_SLICES, workloads::endpoint_slice),
    (CLAIMS, volumes::claim),
    (VOLUMES, volumes::volume),
];

/// Returns the configuration of `saved` with the facts of `now`, a later state of the same cluster. It has no history,
/// and each object that differs from `saved` has a revision that neither state has used.
///
/// It cannot fail, because nothing may stand between an operator and a restore. An object that does not fit, as when
/// its namespace is gone, is left out, and [`super::Changes`] shows that.
pub fn merge(saved: &State, now: &State, cx: &mut ReconcileContext) -> State {
    let mut restored = saved.clone();
    restored.discard_history(now.revision().saturating_sub(saved.revision()) + state::EPOCH_REVISION_BUMP);

    // What exists already cannot be refused for a quota.
    let quotas = Vec::from_iter(saved.list(RESOURCE_QUOTAS, None));
    apply(&mut restored, set_store_quota(0));
    for (key, _) in &quotas {
        apply(&mut restored, StoreTransactionOp::delete(Key::clone(key)));
    }

    let all = saved.iter().chain(now.iter()).map(|(key, _)| key);
    let internal = BTreeSet::from_iter(all.filter(|key| objects::is_internal_group(&key.group)));
    follow_rule(&mut restored, (saved, now), internal, |_, _| Choice::Now, cx);
    for &(resource, rule) in RULES {
        let keys = saved.list(resource, None).chain(now.list(resource, None)).map(|(key, _)| key);
        follow_rule(&mut restored, (saved, now), keys.collect(), rule, cx);
    }

    for (key, quota) in quotas {
        apply(&mut restored, StoreTransactionOp::put(copy(key, quota)));
    }
    apply(&mut restored, set_store_quota(saved.quota()));
    restored.discard_history(0);
    restored
}

fn follow_rule(
    restored: &mut State,
    (saved, now): (&State, &State),
    keys: BTreeSet<&Key>,
    rule: Rule,
    cx: &mut ReconcileContext,
) {
    let states = States { saved, now, restored };
    let mut changes = Vec::new();
    for key in keys {
        let versions = Versions {
            key,
            saved: saved.get(key).map(Arc::as_ref),
            now: now.get(key).map(Arc::as_ref),
            live: live(now, key),
        };
        if versions.saved.zip(versions.now).is_some_and(|(saved, now)| is_same(saved, now)) {
            continue;
        }

        let put = match rule(&states, &versions) {
            Choice::Saved => continue,
            Choice::Now => versions.now.map(|now| copy(key, now)),
            Choice::Absent => None,
            Choice::Edited(object) => encode(key, &object, cx),
            Choice::Recreated => versions.saved.and_then(record::parse_or_skip).and_then(|mut object| {
                json::set(&mut object, "metadata.uid", cx.uid().into());
                encode(key, &object, cx)
            }),
        };
        changes.push((key, put));
    }

    // The deletions come first, because they free addresses and ranges that other objects have now.
    for (key, put) in &changes {
        let is_updated = saved.get(key).zip(put.as_ref()).is_some_and(|(old, new)| {
            old.header.uid == new.header.uid && (old.header.node.is_empty() || old.header.node == new.header.node)
        });
        if !is_updated {
            apply(restored, StoreTransactionOp::delete(Key::clone(key)));
        }
    }
    for put in changes.into_iter().filter_map(|(_, put)| put) {
        apply(restored, StoreTransactionOp::put(put));
    }
}

/// Returns whether two records are the same version of the same object.
pub(super) fn is_same(one: &Record, other: &Record) -> bool {
    one.header == other.header && one.body == other.body
}

/// Returns an object, unless it or its namespace is being deleted.
pub(super) fn live<'a>(state: &'a State, key: &Key) -> Option<&'a Record> {
    let is_live = |record: &&Record| record.header.deletion_ms == 0;
    if !key.namespace.is_empty() {
        state.get(&Key::namespace(&key.namespace)).map(Arc::as_ref).filter(is_live)?;
    }
    state.get(key).map(Arc::as_ref).filter(is_live)
}

fn copy(key: &Key, record: &Record) -> PutObjectOp {
    PutObjectOp {
        key: key.clone(),
        header: record.header.clone(),
        body: record.body.clone(),
        split: record.split,
        managed_fields: record.managed_fields.clone(),
    }
}

/// Encodes a stored object after an edit. That fails only for one that no API request could have stored.
pub(super) fn encode(key: &Key, object: &Value, cx: &ReconcileContext) -> Option<PutObjectOp> {
    record::put(write::kind(Resource::of(key), cx).ok()?, object).ok()
}

pub(super) fn set_store_quota(bytes: u64) -> StoreTransactionOp {
    StoreTransactionOp { kind: Some(OpKind::SetQuota(SetQuotaOp { bytes })) }
}

/// Applies one operation. If it is rejected, the state stays as it is; see [`merge`].
pub(super) fn apply(state: &mut State, op: StoreTransactionOp) {
    state.apply(state.applied(), &Command { ops: vec![op], system: true, ..Command::default() });
}
