//! Decides which machine has a Node when several have its certificate, as after cloning a VM.
//!
//! The annotation [`MACHINE`] of the Node names its machine, so all masters and all later leaders agree on it. A Hello is compared
//! with it:
//!
//! | The Hello's machine has | Typical cause | It gets the Node |
//! |---|---|---|
//! | the same id and address | restart, crash, reboot | at once, without a write |
//! | one of the two | new address, moved data dir, VM cloned with its memory | once the old session has been silent for 2 s |
//! | neither | cloned VM, restored backup | once the Node has been Unknown for 2 minutes and all its fencing leases have expired |
//!
//! A machine that waits while the other one sends heartbeats is a duplicate. Kubernetes has no counterpart: there both kubelets
//! run the pods.
//!
//! **Invariant:** a session gets a fencing lease only from a confirmed state in which the annotation names its machine.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use control::{emit, json, nodelife, record};
use rpc::pb;
use rpc::pb::rejection::Kind;
use rpc::peer::{Lane, PeerClients};
use state::{Command, Key, Record, State};
use tokio::time::Instant;
use tonic::Status;

use super::Sessions;
use crate::addresses::Addresses;

/// The annotation of a Node that names its machine, as `<id>@<address>`.
const MACHINE: &str = "hactl.io/machine";
const ANNOTATIONS: &str = "metadata.annotations";
const MAX_FIELD_BYTES: usize = 64;
/// A session that has been silent for this long has missed a heartbeat.
const MISSED_HEARTBEAT: Duration = Duration::from_secs(2);
/// A heartbeat counts as sent after a claim only if it arrived this much later.
const HEARTBEAT_TRANSIT: Duration = Duration::from_secs(1);
/// A running node without a session has opened a new one within this time.
const RECONNECT_TIME: Duration = Duration::from_secs(3);
/// The time that an Unknown Node stays with its machine if its pods may still be running there.
const RUNNING_PODS_DELAY: Duration = Duration::from_secs(30);
/// The time that an Unknown Node stays with its machine if an unrelated one claims it, so that a reboot does not lose it to a clone.
const REBOOT_TIME_MS: i64 = 120_000;
/// Added to the longest fencing lease, for the guard's delay. One percent more covers the drift of clocks.
const LEASE_MARGIN: Duration = Duration::from_secs(2);
/// A machine that has not asked again within this time is forgotten.
const CLAIM_TTL: Duration = Duration::from_secs(20);
/// The limit of waiting machines per Node.
const MAX_CLAIMS_PER_NODE: usize = 8;
/// A master that takes longer than this plus two round trips to report a session counts as not responding. A node that holds
/// leases waits only a little longer.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// The other masters, which are asked whether a node has a session with them.
pub struct OtherMasters {
    pub(crate) own_id: u64,
    pub(crate) clients: PeerClients,
    pub(crate) addresses: Addresses,
}

/// A machine that asks this master for a Node that another machine has.
struct PendingClaim {
    /// See [`pb::Machine::sessions`].
    sessions: u64,
    first_asked: Instant,
    last_asked: Instant,
    /// The revision of the Node while it is Unknown, and when this master first saw that revision.
    unknown: Option<(state::Revision, Instant)>,
    /// The line for `cluster status`, unless the machine is probably the Node's own.
    problem: Option<String>,
}

/// The pending claims by node name and by machine.
#[derive(Default)]
pub(super) struct PendingClaims(Mutex<BTreeMap<String, BTreeMap<String, PendingClaim>>>);

impl PendingClaims {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, BTreeMap<String, PendingClaim>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records an attempt. Returns how long the machine has been asking, and how long the Node has been Unknown meanwhile.
    fn record(
        &self,
        name: &str,
        (machine, sessions): (&str, u64),
        node: &Record,
    ) -> Result<(Duration, Option<Duration>), Status> {
        let (now, mut all) = (Instant::now(), self.lock());
        let claims = all.entry(name.to_owned()).or_default();
        // A machine whose address flaps has had a session since it last asked, and those heartbeats were its own.
        claims.retain(|known, claim| {
            claim.last_asked.elapsed() < CLAIM_TTL && (known.as_str() != machine || claim.sessions == sessions)
        });
        if claims.len() >= MAX_CLAIMS_PER_NODE && !claims.contains_key(machine) {
            return Err(Status::resource_exhausted(format!("too many machines claim to be node {name}")));
        }
        let new = PendingClaim { sessions, first_asked: now, last_asked: now, unknown: None, problem: None };
        let claim = claims.entry(machine.to_owned()).or_insert(new);
        claim.last_asked = now;
        let unchanged = claim.unknown.filter(|(revision, _)| *revision == node.revision);
        claim.unknown = (emit::field(node, "ready") == "unknown").then(|| unchanged.unwrap_or((node.revision, now)));
        Ok((now - claim.first_asked, claim.unknown.map(|(_, since)| now - since)))
    }

    fn set_problem(&self, name: &str, machine: &str, problem: Option<String>) {
        if let Some(claim) = self.lock().get_mut(name).and_then(|claims| claims.get_mut(machine)) {
            claim.problem = problem;
        }
    }

    fn remove(&self, name: &str, machine: &str) {
        let mut all = self.lock();
        let Some(claims) = all.get_mut(name) else { return };
        claims.remove(machine);
        if claims.is_empty() {
            all.remove(name);
        }
    }
}

/// The outcome of a Hello.
pub(super) enum Admission {
    /// The session may begin. It lasts for as long as the Node's annotation has this value, if there is one.
    Admitted(Option<String>),
    Rejected(pb::Rejection),
}

/// The facts about the machine that has the Node, at the time of another machine's claim.
#[derive(Clone, Copy, Debug, Default)]
struct HolderObservation {
    /// The time since its last heartbeat; `None` if no master that responded has a session with it.
    silence: Option<Duration>,
    all_masters_responded: bool,
    /// How long the other machine has been asking.
    waited: Duration,
    /// Whether the Node has been Unknown for [`takeover_delay`].
    has_failed: bool,
    /// Whether the Node has been Unknown for less than [`REBOOT_TIME_MS`], and the claim comes from a data dir that was in use.
    may_be_rebooting: bool,
    /// Whether it has announced a restart and still counts as alive, and the claim comes from another boot.
    is_restarting: bool,
}

/// Returns why `claim` does not get the Node from the machine `(id, address)`, or `None` if it does.
fn decide((id, address): (&str, &str), claim: &pb::Machine, holder: HolderObservation) -> Option<Kind> {
    let recent_heartbeat = holder.silence.filter(|silence| *silence < MISSED_HEARTBEAT);
    if claim.duplicate || recent_heartbeat.is_some_and(|silence| silence + HEARTBEAT_TRANSIT < holder.waited) {
        return Some(Kind::Duplicate);
    }
    let is_unrelated = claim.id != id && claim.address != address;
    if holder.is_restarting || (is_unrelated && holder.may_be_rebooting) {
        return Some(Kind::Waiting);
    }
    if claim.contested || is_unrelated {
        return (!holder.has_failed || recent_heartbeat.is_some()).then_some(Kind::Waiting);
    }
    let closed_own_session = claim.previous_address == address && holder.all_masters_responded;
    let is_gone = match holder.silence {
        Some(silence) => silence >= MISSED_HEARTBEAT,
        None => closed_own_session || holder.waited >= RECONNECT_TIME,
    };
    (!is_gone).then_some(Kind::Checking)
}

/// Returns how long a Node must be Unknown before an unrelated machine gets it. An Unknown Node gets no leases.
fn takeover_delay(state: &State, name: &str, node: &Record) -> Duration {
    let pods = || state.on_node(name).filter_map(|key| state.get(key));
    let extension = nodelife::restarting_instance(node).map_or(Duration::ZERO, |_| nodelife::RESTART_GRACE);
    let lease = pods().filter_map(|pod| control::grants::duration(pod)).max().map(|lease| lease + extension);
    let lease = lease.map_or(Duration::ZERO, |lease| lease + lease / 100 + LEASE_MARGIN);
    let may_run = nodelife::unreachable_since_ms(node).is_none() && pods().any(|pod| !emit::is_finished(pod));
    if may_run { lease.max(RUNNING_PODS_DELAY) } else { lease }
}

/// Whether the Node in a Hello names another boot id than the stored `node`. One that names none does not.
fn is_other_boot(node: &serde_json::Value, reported_json: &[u8]) -> bool {
    const BOOT_ID: &str = "status.nodeInfo.bootID";
    let Ok(reported) = serde_json::from_slice::<serde_json::Value>(reported_json) else { return false };
    let (stored, reported) = (json::text(node, BOOT_ID), json::text(&reported, BOOT_ID));
    !stored.is_empty() && !reported.is_empty() && stored != reported
}

/// Whether a session that was admitted with the annotation `machine` may go on.
pub(super) fn is_holder(state: &State, name: &str, machine: Option<&str>) -> bool {
    let is_recorded = |node: &Record| json::entry(&record::parse(node), ANNOTATIONS, MACHINE) == machine;
    machine.is_none() || state.get(&Key::node(name)).is_some_and(|node| is_recorded(node))
}

impl Sessions {
    /// Decides whether `claim` may open a session for the Node, and records it on the Node if it is new there. `state` must be
    /// confirmed by a read index.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` for a malformed claim, `UNAVAILABLE` if a takeover could not be written.
    pub(super) async fn admit(
        &self,
        state: &State,
        name: &str,
        claim: &pb::Machine,
        hello: &pb::Hello,
    ) -> Result<Admission, Status> {
        if [&claim.id, &claim.address].iter().any(|field| field.len() > MAX_FIELD_BYTES || field.contains('@')) {
            return Err(Status::invalid_argument("machine: the id or the address is malformed"));
        }
        let (key, machine) = (Key::node(name), format!("{}@{}", claim.id, claim.address));
        let current = state.get(&key).ok_or_else(|| Status::unavailable(format!("node {name} does not exist yet")))?;
        let mut node = record::parse(current);
        let holder = json::entry(&node, ANNOTATIONS, MACHINE).map(str::to_owned);
        if holder.as_ref() == Some(&machine) {
            self.0.claims.remove(name, &machine);
            return Ok(Admission::Admitted(Some(machine)));
        }
        if holder.is_none() && (claim.contested || claim.duplicate) {
            // `kubectl replace` drops the annotation by accident. The Node's machine gets the time to record itself again.
            let vacant = format!("{machine}@vacant");
            let (waited, _) = self.0.claims.record(name, (vacant.as_str(), claim.sessions), current)?;
            if waited < 2 * RECONNECT_TIME {
                return Ok(Admission::Rejected(pb::Rejection { kind: Kind::Checking.into(), ..Default::default() }));
            }
        }
        if let Some((id, address)) = holder.as_deref().and_then(|holder| holder.split_once('@')) {
            let (waited, unknown_for) = self.0.claims.record(name, (machine.as_str(), claim.sessions), current)?;
            let (silence, all_masters_responded) = self.silence_anywhere(name).await;
            let has_failed = unknown_for.is_some_and(|time| time >= takeover_delay(state, name, current));
            let since_ms = json::condition(&node, "Ready").and_then(|ready| json::time_ms(ready, "lastTransitionTime"));
            let is_recent = since_ms.is_some_and(|since| self.now().as_millisecond() - since < REBOOT_TIME_MS);
            // The node of a restored master has followed no revision yet, and is no clone.
            let may_be_rebooting = is_recent && hello.revision != 0;
            let is_restarting = unknown_for.is_none()
                && nodelife::restarting_instance(current).is_some()
                && !nodelife::pod_addresses(state, name).addresses.is_empty()
                && is_other_boot(&node, &hello.node_json);
            let observed = HolderObservation {
                silence,
                all_masters_responded,
                waited,
                has_failed,
                may_be_rebooting,
                is_restarting,
            };
            if let Some(kind) = decide((id, address), claim, observed) {
                let problem = match kind {
                    Kind::Checking => None,
                    Kind::Waiting => Some(waiting_message(name, address, &claim.address)),
                    Kind::Duplicate => Some(duplicate_message(name, address, &claim.address)),
                };
                self.0.claims.set_problem(name, &machine, problem.clone());
                if let Some(problem) = problem.filter(|_| kind == Kind::Duplicate) {
                    self.record_duplicate_event(state, &node, &problem).await;
                }
                return Ok(Admission::Rejected(pb::Rejection {
                    kind: kind.into(),
                    holder_address: address.to_owned(),
                }));
            }
            tracing::info!(node = name, from = address, to = claim.address, "the node's machine or address changed");
        }
        json::set_entry(&mut node, ANNOTATIONS, MACHINE, machine.as_str().into());
        let time_ms = self.now().as_millisecond();
        let command =
            emit::update(&key, current, &node).ok_or_else(|| Status::internal("the Node cannot be written"))?;
        match self.replica().propose(Command { time_ms, system: true, ..command }).await.map(|done| done.refusal) {
            Ok(None) => {
                self.0.claims.remove(name, &machine);
                Ok(Admission::Admitted(Some(machine)))
            }
            Ok(Some(state::Refusal::Conflict(_))) => {
                Ok(Admission::Rejected(pb::Rejection { kind: Kind::Checking.into(), ..Default::default() }))
            }
            // A full store or disk must not keep out a node that nobody else claims. Its next session tries again.
            failure if holder.is_none() => {
                tracing::warn!(node = name, ?failure, "failed to record the node's machine");
                Ok(Admission::Admitted(None))
            }
            failure => Err(Status::unavailable(format!("failed to record the node's new machine: {failure:?}"))),
        }
    }

    /// Writes the Event, unless it exists.
    async fn record_duplicate_event(&self, state: &State, node: &serde_json::Value, problem: &str) {
        let mut cx = self.context();
        let message = format!("A master {problem}");
        let Some(event) = emit::warn_once(state, node, ("node-controller", "DuplicateNode"), &message, &mut cx) else {
            return;
        };
        tracing::warn!("this master {problem}");
        if let Err(error) = self.replica().propose(Command { time_ms: cx.now_ms(), ..event }).await {
            tracing::warn!(%error, "failed to write the Event about a duplicate node; retrying at its next attempt");
        }
    }

    /// Returns the time since the last heartbeat of the node's session with this master, if it has one.
    pub fn session_silence(&self, node: &str) -> Option<Duration> {
        let last_heartbeat = *self.connected().get(node)?.last_heartbeat.borrow();
        Some(last_heartbeat.elapsed())
    }

    /// Sets the round trip between the masters, which extends the timeout of queries to them.
    pub fn set_master_round_trip(&self, round_trip: Duration) {
        *self.0.master_round_trip.lock().unwrap_or_else(PoisonError::into_inner) = round_trip;
    }

    /// Returns the least [`Self::session_silence`] of all masters, and whether all of them responded.
    async fn silence_anywhere(&self, node: &str) -> (Option<Duration>, bool) {
        let round_trip = *self.0.master_round_trip.lock().unwrap_or_else(PoisonError::into_inner);
        let timeout = QUERY_TIMEOUT + 2 * round_trip;
        let mut queries = Vec::new();
        if let Some(others) = &self.0.parts.other_masters {
            for member in others.addresses.members().into_iter().filter(|member| member.id != others.own_id) {
                let mut client = others.clients.client(member.id, &member.peer_address, Lane::General);
                let request = pb::SessionSilenceRequest { node: node.to_owned() };
                queries.push(async move {
                    let response = tokio::time::timeout(timeout, client.session_silence(request)).await;
                    response.ok()?.ok().map(|response| response.into_inner().silent_ms.map(Duration::from_millis))
                });
            }
        }
        let responses = futures::future::join_all(queries).await;
        let silence = responses.iter().copied().flatten().flatten().chain(self.session_silence(node)).min();
        (silence, responses.iter().all(Option::is_some))
    }

    /// Returns a line for `cluster status` about each second machine that has lately asked this master. The subject is the master.
    pub fn duplicate_problems(&self) -> Vec<String> {
        let mut all = self.0.claims.lock();
        all.retain(|_, claims| {
            claims.retain(|_, claim| claim.last_asked.elapsed() < CLAIM_TTL);
            !claims.is_empty()
        });
        all.values().flat_map(BTreeMap::values).filter_map(|claim| claim.problem.clone()).collect()
    }
}

fn waiting_message(node: &str, holder: &str, claimant: &str) -> String {
    format!(
        "keeps a second machine ({claimant}) with the data dir of node {node} ({holder}) waiting: it becomes that node if the first \
         has failed. If it is a clone, run `hactl cluster leave` on {claimant}, then join again with another --node-name"
    )
}

fn duplicate_message(node: &str, holder: &str, duplicate: &str) -> String {
    format!(
        "rejects a second machine ({duplicate}) that claims to be node {node} ({holder}): it has a copy of that node's data dir, \
         as a cloned VM does. On {duplicate}, run `hactl cluster leave`, then join again with another --node-name. If \
         {duplicate} is the original, shut {holder} down instead and run `kubectl annotate node {node} {MACHINE}-`"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_goes_to_another_machine_only_when_its_own_is_gone() {
        let machine =
            |id: &str, address: &str| pb::Machine { id: id.into(), address: address.into(), ..Default::default() };
        let seen = |silence_ms: Option<u64>, waited_ms| HolderObservation {
            silence: silence_ms.map(Duration::from_millis),
            all_masters_responded: true,
            waited: Duration::from_millis(waited_ms),
            ..HolderObservation::default()
        };
        let failed = HolderObservation { has_failed: true, ..seen(None, 0) };
        let rebooting = HolderObservation { may_be_rebooting: true, ..failed };
        let restarting = HolderObservation { is_restarting: true, ..seen(None, 9000) };
        let partial = HolderObservation { all_masters_responded: false, ..seen(None, 0) };
        let (rebooted, moved_dir, clone) = (machine("id", "new"), machine("other", "old"), machine("other", "new"));
        let running = pb::Machine { previous_address: "old".into(), ..rebooted.clone() };
        let contested = pb::Machine { contested: true, ..running.clone() };
        let duplicate = pb::Machine { duplicate: true, ..clone.clone() };
        for (case, claim, holder, expected) in [
            ("new address, old session open", &running, seen(Some(900), 0), Some(Kind::Checking)),
            ("new address, heartbeat in flight", &running, seen(Some(100), 600), Some(Kind::Checking)),
            ("new address, old session silent", &running, seen(Some(2000), 1100), None),
            ("new address, old session closed", &running, seen(None, 0), None),
            ("new address, a master is away", &running, partial, Some(Kind::Checking)),
            ("reboot with a new address", &rebooted, seen(None, 0), Some(Kind::Checking)),
            ("the same, later", &rebooted, seen(None, 3000), None),
            ("moved data dir", &moved_dir, seen(None, 3000), None),
            ("clone with memory", &running, seen(Some(300), 1500), Some(Kind::Duplicate)),
            ("the same while the original changes master", &contested, seen(None, 9000), Some(Kind::Waiting)),
            ("clone", &clone, seen(Some(300), 1500), Some(Kind::Duplicate)),
            ("clone while the original restarts", &clone, seen(None, 60_000), Some(Kind::Waiting)),
            ("clone while the original reboots", &clone, rebooting, Some(Kind::Waiting)),
            ("clone with the same id while the original restarts", &rebooted, restarting, Some(Kind::Waiting)),
            ("restored backup", &clone, failed, None),
            ("known copy after the original failed", &duplicate, failed, Some(Kind::Duplicate)),
        ] {
            assert_eq!(decide(("id", "old"), claim, holder), expected, "{case}");
        }
    }
}
