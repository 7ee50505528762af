//! Renews the Lease objects of live nodes in `kube-node-lease`, for users and clients that read them. hactl itself does
//! not.

use k8s_openapi::Resource;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, OwnerReference};
use objects::kinds::builtin::LEASE;
use objects::typed::{self, TypedJson};
use serde_json::Value;
use state::{Key, State};

use crate::object::header::LeaseHeader;
use crate::object::{record, write};
use crate::{ReconcileContext, WriteBatch};

const NAMESPACE: &str = "kube-node-lease";
/// Age in milliseconds at which a node Lease is renewed. The same command renews all Leases that are at least half as
/// old.
const RENEW_INTERVAL_MS: i64 = 10_000;
/// The `leaseDurationSeconds` of a node Lease.
const LEASE_DURATION_SECONDS: i32 = 40;
/// Maximum number of Leases renewed by one command, which delays all other writes. The remaining ones are renewed a
/// second later.
pub const MAX_RENEWALS_PER_COMMAND: usize = 600;

/// Returns one intent that renews the Leases of the given nodes, if any of them is due.
pub fn renew(state: &State, alive: &[&str], cx: &mut ReconcileContext) -> Option<WriteBatch> {
    state.get(&Key::namespace(NAMESPACE)).filter(|namespace| namespace.header.deletion_ms == 0)?;
    let age_ms = |name: &str| {
        let lease = state.get(&record::key(&LEASE, NAMESPACE, name))?;
        Some(cx.now_ms() - LeaseHeader::new(lease).renewed_ms()?)
    };
    let mut ages: Vec<(&str, i64)> = alive.iter().map(|name| (*name, age_ms(name).unwrap_or(i64::MAX))).collect();
    if ages.iter().all(|(_, age)| (0..RENEW_INTERVAL_MS).contains(age)) {
        return None;
    }
    ages.sort_by_key(|(_, age)| std::cmp::Reverse(*age));
    let due = ages.into_iter().filter(|(_, age)| !(0..RENEW_INTERVAL_MS / 2).contains(age));
    let leases = due.take(MAX_RENEWALS_PER_COMMAND).filter_map(|(name, _)| renewed_lease(state, name, cx));
    leases.map(|lease| write::replace(&LEASE, &lease)).reduce(WriteBatch::and)
}

/// Returns a node's Lease with the current time as its `renewTime`, or `None` if it has none and its Node is gone.
fn renewed_lease(state: &State, name: &str, cx: &mut ReconcileContext) -> Option<Value> {
    let renew_time = Some(MicroTime(cx.now));
    // A damaged Lease is replaced like a missing one.
    let current = state.get(&record::key(&LEASE, NAMESPACE, name));
    if let Some(mut lease) = current.and_then(|current| record::read_or_skip::<Lease>(current)) {
        lease.edit().spec.get_or_insert_default().renew_time = renew_time;
        return Some(lease.to_json());
    }
    let owner = OwnerReference {
        api_version: Node::API_VERSION.to_owned(),
        kind: Node::KIND.to_owned(),
        name: name.to_owned(),
        uid: state.get(&Key::node(name))?.header.uid.clone(),
        ..OwnerReference::default()
    };
    let metadata = ObjectMeta {
        name: Some(name.to_owned()),
        namespace: Some(NAMESPACE.to_owned()),
        uid: Some(cx.uid()),
        creation_timestamp: Some(typed::time(cx.now)),
        owner_references: Some(vec![owner]),
        ..ObjectMeta::default()
    };
    let spec = LeaseSpec {
        holder_identity: Some(name.to_owned()),
        lease_duration_seconds: Some(LEASE_DURATION_SECONDS),
        renew_time,
        ..LeaseSpec::default()
    };
    Some(Lease { metadata, spec: Some(spec) }.to_json())
}
