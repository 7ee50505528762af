//! Renews the Lease objects of live nodes in `kube-node-lease`, for users and clients that read them. hactl itself does
//! not.

use objects::meta;
use serde_json::json;
use state::{Command, CommandOp, Key, State};

use crate::ReconcileContext;
use crate::object::{emit, json, record};

const GROUP: &str = "coordination.k8s.io";
const NAMESPACE: &str = "kube-node-lease";
/// Age in milliseconds at which a node Lease is renewed. The same command renews all Leases that are at least half as
/// old.
const RENEW_INTERVAL_MS: i64 = 10_000;
/// The `leaseDurationSeconds` of a node Lease.
const LEASE_DURATION_SECONDS: i64 = 40;
/// Maximum number of Leases renewed by one command, which delays all other writes. The remaining ones are renewed a
/// second later.
const MAX_RENEWALS_PER_COMMAND: usize = 600;

/// Returns one command that renews the Leases of the given nodes, if any of them is due.
pub fn renew(state: &State, alive: &[&str], cx: &mut ReconcileContext) -> Option<Command> {
    state.get(&Key::namespace(NAMESPACE)).filter(|namespace| namespace.header.deletion_ms == 0)?;
    let kind = emit::kind(GROUP, "leases")?;
    let age_ms = |name: &str| {
        let lease = state.get(&record::key(kind, NAMESPACE, name))?;
        let renewed_ms: i64 = emit::field(lease, "renewed").parse().ok()?;
        Some(cx.now_ms() - renewed_ms)
    };
    let mut ages: Vec<(&str, i64)> = alive.iter().map(|name| (*name, age_ms(name).unwrap_or(i64::MAX))).collect();
    if ages.iter().all(|(_, age)| (0..RENEW_INTERVAL_MS).contains(age)) {
        return None;
    }
    ages.sort_by_key(|(_, age)| std::cmp::Reverse(*age));
    let mut ops = Vec::new();
    for (name, _) in
        ages.into_iter().filter(|(_, age)| !(0..RENEW_INTERVAL_MS / 2).contains(age)).take(MAX_RENEWALS_PER_COMMAND)
    {
        let key = record::key(kind, NAMESPACE, name);
        let mut lease = match state.get(&key) {
            Some(current) => record::parse(current),
            None => {
                let Some(node) = state.get(&Key::node(name)) else { continue };
                let mut owner = meta::owner_reference(&record::parse(node));
                json::remove(&mut owner, "controller");
                json::remove(&mut owner, "blockOwnerDeletion");
                json!({
                    "apiVersion": "coordination.k8s.io/v1",
                    "kind": "Lease",
                    "metadata": {
                        "name": name,
                        "namespace": NAMESPACE,
                        "uid": cx.uid(),
                        "creationTimestamp": cx.time(),
                        "ownerReferences": [owner],
                    },
                    "spec": { "holderIdentity": name, "leaseDurationSeconds": LEASE_DURATION_SECONDS },
                })
            }
        };
        json::set(&mut lease, "spec.renewTime", cx.micro_time().into());
        ops.extend(record::put(kind, &lease).ok().map(CommandOp::put));
    }
    (!ops.is_empty()).then(|| Command { ops, ..Command::default() })
}
