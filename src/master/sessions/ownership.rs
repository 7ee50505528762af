//! Decides which machine owns a Node when several hold its certificate, as after cloning a VM.
//!
//! The annotation [`MACHINE`] of the Node names its machine, so all masters and all later leaders agree on it. A Hello
//! is compared with it:
//!
//! | The Hello's machine has | Typical cause | It gets the Node |
//! |---|---|---|
//! | the same id and address | restart, crash, reboot, old disk image | at once, without a write |
//! | one of the two | new address, moved data dir, VM cloned with its memory | once the old session has missed a heartbeat |
//! | neither | cloned VM, restored backup | once the Node has been Unknown for 2 minutes and all its fencing leases have expired |
//!
//! A machine that waits while the other one sends heartbeats is a duplicate. Kubernetes has no counterpart: there both
//! kubelets run the pods.
//!
//! **Invariant:** a session gets a fencing lease only from a confirmed state in which the annotation names its machine.

use std::collections::BTreeMap;
use std::time::Duration;

use control::failover::{health, timing};
use control::object::header::{NodeHeader, PodHeader};
use control::object::{event, json, quarantine, record, write};
use parking_lot::{Mutex, MutexGuard};
use problem::{Code, Problem, Subject};
use rpc::pb;
use rpc::pb::rejection::Kind;
use rpc::peer::{PeerPool, TrafficClass};
use state::resource::NODES;
use state::{Key, Record, State};
use tokio::time::Instant;
use tonic::Status;

use super::writes::QuotaTier;
use super::{SessionHandle, SessionManager};
use crate::leader::overload::extra_interval_seconds;
use crate::peers::addresses::MasterAddresses;

/// The annotation of a Node that names its machine, as `<id>@<address>`.
const MACHINE: &str = "hactl.io/machine";
const ANNOTATIONS: &str = "metadata.annotations";
const MAX_FIELD_BYTES: usize = 64;
/// Time without a heartbeat after which a session counts as having missed one.
const MISSED_HEARTBEAT: Duration = Duration::from_secs(2);
/// Allowance for a heartbeat's transit time. A heartbeat counts as sent after a machine's claim only if it arrived this
/// much later.
const HEARTBEAT_TRANSIT: Duration = Duration::from_secs(1);
/// Time within which a running node that lost its session has opened a new one.
const RECONNECT_TIME: Duration = Duration::from_secs(3);
/// Minimum wait before another machine may take over the name of a Node whose Ready condition is Unknown, if the Node
/// has unfinished pods that are not confirmed unreachable and so may still be running on the old machine.
const RUNNING_PODS_DELAY: Duration = Duration::from_secs(30);
/// Time for which an Unknown Node stays with its machine when an unrelated one claims it, in milliseconds, so that a
/// reboot does not lose it to a clone.
const REBOOT_TIME_MS: i64 = 120_000;
/// Margin added to the longest fencing lease for the guard process's delay. A further one percent covers clock drift.
const LEASE_MARGIN: Duration = Duration::from_secs(2);
/// Time after which a machine's pending claim to a Node is dropped unless it is repeated.
const CLAIM_TTL: Duration = Duration::from_secs(20);
/// Maximum number of machines with a pending claim to one Node.
const MAX_CLAIMS_PER_NODE: usize = 8;
/// Timeout for another master to report a node's session, in addition to two round trips. A node that holds fencing
/// leases waits only a little longer.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// The clients and addresses of the other masters, used to ask whether a node has a session with them.
pub struct OtherMasterClients {
    pub(crate) own_id: u64,
    pub(crate) clients: PeerPool,
    pub(crate) addresses: MasterAddresses,
}

/// A machine's pending request to take over a Node that another machine owns.
struct PendingNodeTakeover {
    /// The number of sessions that the claiming machine has had (`Machine.sessions`).
    sessions: u64,
    first_attempt: Instant,
    last_attempt: Instant,
    /// The revision of the Node while it is Unknown, and when this master first saw that revision.
    unknown: Option<(state::Revision, Instant)>,
    /// The problem for `cluster status`, unless the machine is probably the Node's own.
    problem: Option<Problem>,
}

/// The pending requests to take over Nodes, keyed by node name and machine.
#[derive(Default)]
pub(super) struct PendingNodeTakeovers(Mutex<BTreeMap<String, BTreeMap<String, PendingNodeTakeover>>>);

impl PendingNodeTakeovers {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, BTreeMap<String, PendingNodeTakeover>>> {
        self.0.lock()
    }

    /// Records a machine's attempt. Returns how long it has been trying, and how long the Node has been Unknown
    /// meanwhile.
    fn record(
        &self,
        name: &str,
        (machine, sessions): (&str, u64),
        node: &Record,
    ) -> Result<(Duration, Option<Duration>), Status> {
        let now = Instant::now();
        let mut all = self.lock();
        let claims = all.entry(name.to_owned()).or_default();
        // A machine whose address flaps has had a session since it last asked, and those heartbeats were its own.
        claims.retain(|known, claim| {
            claim.last_attempt.elapsed() < CLAIM_TTL && (known.as_str() != machine || claim.sessions == sessions)
        });
        if claims.len() >= MAX_CLAIMS_PER_NODE && !claims.contains_key(machine) {
            return Err(Status::resource_exhausted(format!("too many machines claim to be node {name}")));
        }
        let new = PendingNodeTakeover { sessions, first_attempt: now, last_attempt: now, unknown: None, problem: None };
        let claim = claims.entry(machine.to_owned()).or_insert(new);
        claim.last_attempt = now;
        let unchanged = claim.unknown.filter(|(revision, _)| *revision == node.revision);
        claim.unknown = (NodeHeader::new(node).is_unknown()).then(|| unchanged.unwrap_or((node.revision, now)));
        Ok((now - claim.first_attempt, claim.unknown.map(|(_, since)| now - since)))
    }

    fn set_problem(&self, name: &str, machine: &str, problem: Option<Problem>) {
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

/// The decision whether a machine may open a session for a Node.
pub(super) enum Decision {
    /// The session may begin. It lasts for as long as the Node's annotation has this value, if there is one.
    Admitted(Option<String>),
    Rejected(pb::Rejection),
}

/// The observed state of the machine that owns a Node, at the time of another machine's claim.
#[derive(Clone, Copy, Debug, Default)]
struct OwnerLiveness {
    /// The time since the owner's last heartbeat, or `None` if no master that responded has a session with it.
    heartbeat_age: Option<Duration>,
    /// By how much the owner's heartbeat interval is longer than usual.
    extra_interval: Duration,
    all_masters_responded: bool,
    /// How long the claiming machine has been trying.
    waited: Duration,
    /// Whether the Node has been Unknown for [`takeover_delay`].
    has_failed: bool,
    /// Whether the Node has been Unknown for less than [`REBOOT_TIME_MS`], and the claim comes from a data dir that was
    /// in use.
    may_be_rebooting: bool,
    /// Whether the owner has announced a restart and still counts as alive, and the claim comes from another boot.
    is_restarting: bool,
}

/// Returns why `claim` does not get the Node from the machine `(id, address)`, or `None` if it does.
fn decide((id, address): (&str, &str), claim: &pb::Machine, holder: OwnerLiveness) -> Option<Kind> {
    let missed_after = MISSED_HEARTBEAT + holder.extra_interval;
    let recent_heartbeat = holder.heartbeat_age.filter(|heartbeat_age| *heartbeat_age < missed_after);
    if claim.duplicate
        || recent_heartbeat.is_some_and(|heartbeat_age| heartbeat_age + HEARTBEAT_TRANSIT < holder.waited)
    {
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
    let is_gone = match holder.heartbeat_age {
        Some(heartbeat_age) => heartbeat_age >= missed_after,
        None => closed_own_session || holder.waited >= RECONNECT_TIME + holder.extra_interval,
    };
    (!is_gone).then_some(Kind::Checking)
}

/// Returns how long a Node must be Unknown before an unrelated machine gets it. An Unknown Node gets no leases.
fn takeover_delay(state: &State, name: &str, node: &Record) -> Duration {
    let pods = || state.on_node(name).filter_map(|key| state.get(key));
    let extension = NodeHeader::new(node).restarting_instance().map_or(Duration::ZERO, |_| timing::RESTART_GRACE);
    let lease =
        pods().filter_map(|pod| control::failover::fence::lease::duration(pod)).max().map(|lease| lease + extension);
    let lease = lease.map_or(Duration::ZERO, |lease| lease + lease / 100 + LEASE_MARGIN);
    let may_run = NodeHeader::new(node).pods_unreachable_since_ms().is_none()
        && pods().any(|pod| !PodHeader::new(pod).is_finished());
    if may_run { lease.max(RUNNING_PODS_DELAY) } else { lease }
}

/// Returns whether the Node in a Hello has a different boot ID than the stored `node`. A missing ID counts as equal.
fn is_other_boot(node: &serde_json::Value, reported_json: &[u8]) -> bool {
    const BOOT_ID: &str = "status.nodeInfo.bootID";
    let Ok(reported) = serde_json::from_slice::<serde_json::Value>(reported_json) else { return false };
    let stored = json::text(node, BOOT_ID);
    let reported = json::text(&reported, BOOT_ID);
    !stored.is_empty() && !reported.is_empty() && stored != reported
}

/// Returns whether a session that was admitted with the annotation `machine` may continue.
pub(super) fn is_holder(state: &State, name: &str, machine: Option<&str>) -> bool {
    let is_recorded =
        |node: &Record| record::parse(node).is_ok_and(|node| json::entry(&node, ANNOTATIONS, MACHINE) == machine);
    machine.is_none() || state.get(&Key::node(name)).is_some_and(|node| is_recorded(node))
}

impl SessionManager {
    /// Decides whether `claim` may open a session for the Node, and records it on the Node if it is new there. `state`
    /// must be confirmed by a read index.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` for a malformed claim, `UNAVAILABLE` if a takeover could not be written or the Node is
    /// quarantined, so that its machine is unknown.
    pub(super) async fn admit(
        &self,
        state: &State,
        name: &str,
        claim: &pb::Machine,
        hello: &pb::Hello,
    ) -> Result<Decision, Status> {
        if [&claim.id, &claim.address].iter().any(|field| field.len() > MAX_FIELD_BYTES || field.contains('@')) {
            return Err(Status::invalid_argument("machine: the id or the address is malformed"));
        }
        let key = Key::node(name);
        let machine = format!("{}@{}", claim.id, claim.address);
        let current = state.get(&key).ok_or_else(|| Status::unavailable(format!("node {name} does not exist yet")))?;
        quarantine::check(state, &key).map_err(|error| Status::unavailable(error.to_string()))?;
        let mut node = record::parse(current).map_err(|error| Status::unavailable(format!("{key} {error}")))?;
        let holder = json::entry(&node, ANNOTATIONS, MACHINE).map(str::to_owned);
        if holder.as_ref() == Some(&machine) {
            self.0.claims.remove(name, &machine);
            return Ok(Decision::Admitted(Some(machine)));
        }
        if holder.is_none() && (claim.contested || claim.duplicate) {
            // `kubectl replace` drops the annotation by accident. The Node's machine gets the time to record itself
            // again.
            let vacant = format!("{machine}@vacant");
            let (waited, _) = self.0.claims.record(name, (vacant.as_str(), claim.sessions), current)?;
            if waited < 2 * RECONNECT_TIME {
                return Ok(Decision::Rejected(pb::Rejection { kind: Kind::Checking.into(), ..Default::default() }));
            }
        }
        if let Some((id, address)) = holder.as_deref().and_then(|holder| holder.split_once('@')) {
            let (waited, unknown_for) = self.0.claims.record(name, (machine.as_str(), claim.sessions), current)?;
            let (silence, all_masters_responded) = self.shortest_session_silence(name).await;
            let has_failed = unknown_for.is_some_and(|time| time >= takeover_delay(state, name, current));
            let since_ms = json::condition(&node, "Ready").and_then(|ready| json::time_ms(ready, "lastTransitionTime"));
            let is_recent = since_ms.is_some_and(|since| (self.now().as_millisecond() - since).abs() < REBOOT_TIME_MS);
            // The node of a restored master has followed no revision yet, and is no clone.
            let may_be_rebooting = is_recent && hello.revision != 0;
            let is_restarting = unknown_for.is_none()
                && NodeHeader::new(current).restarting_instance().is_some()
                && !health::pod_addresses(state, name).addresses.is_empty()
                && is_other_boot(&node, &hello.node_json);
            let extra_seconds = match silence.silent_ms {
                Some(_) => silence.extra_interval_seconds.min(rpc::MAX_EXTRA_HEARTBEAT_INTERVAL_SECONDS),
                // With a longer interval, the owner takes longer to notice that its master has failed.
                None => extra_interval_seconds(state.list(NODES, None).count()),
            };
            let observed = OwnerLiveness {
                heartbeat_age: silence.silent_ms.map(Duration::from_millis),
                extra_interval: Duration::from_secs(extra_seconds.into()),
                all_masters_responded,
                waited,
                has_failed,
                may_be_rebooting,
                is_restarting,
            };
            if let Some(kind) = decide((id, address), claim, observed) {
                let problem = match kind {
                    Kind::Checking => None,
                    Kind::Waiting => Some(waiting_problem(name, address, &claim.address)),
                    Kind::Duplicate => Some(duplicate_problem(name, address, &claim.address)),
                };
                self.0.claims.set_problem(name, &machine, problem.clone());
                if let Some(problem) = problem
                    && kind == Kind::Duplicate
                {
                    self.record_duplicate_event(state, &node, &problem).await;
                }
                return Ok(Decision::Rejected(pb::Rejection { kind: kind.into(), holder_address: address.to_owned() }));
            }
            tracing::info!(node = name, from = address, to = claim.address, "the node's machine or address changed");
        }
        json::set_entry(&mut node, ANNOTATIONS, MACHINE, machine.as_str().into());
        let intent = write::update(&key, current, &node, &self.context())
            .ok_or_else(|| Status::internal("the Node cannot be written"))?;
        match self.write_for_node(intent, QuotaTier::Reserve).await.map(|done| done.rejection) {
            Ok(None) => {
                self.0.claims.remove(name, &machine);
                Ok(Decision::Admitted(Some(machine)))
            }
            Ok(Some(state::CommandRejection::Conflict(_))) => {
                Ok(Decision::Rejected(pb::Rejection { kind: Kind::Checking.into(), ..Default::default() }))
            }
            // A full store or disk must not lock out a node that no other machine claims. Its next session retries.
            failure if holder.is_none() => {
                tracing::warn!(node = name, ?failure, "failed to record the node's machine");
                Ok(Decision::Admitted(None))
            }
            failure => Err(Status::unavailable(format!("failed to record the node's new machine: {failure:?}"))),
        }
    }

    /// Records the `DuplicateNode` Event, unless it exists.
    async fn record_duplicate_event(&self, state: &State, node: &serde_json::Value, problem: &Problem) {
        let mut cx = self.context();
        let message = format!("A master {problem}");
        let Some(event) = event::warn_once(state, node, ("node-controller", "DuplicateNode"), &message, &mut cx) else {
            return;
        };
        tracing::warn!("this master {problem}");
        if let Err(error) = self.write_for_node(event, QuotaTier::Normal).await {
            tracing::warn!(%error, "failed to write the Event about a duplicate node; retrying at its next attempt");
        }
    }

    /// Returns the time since the last heartbeat of the node's session with this master, if it has one.
    pub fn session_silence(&self, node: &str) -> pb::SessionSilenceResponse {
        let silence = |session: &SessionHandle| pb::SessionSilenceResponse {
            silent_ms: Some(u64::try_from(session.last_heartbeat.borrow().elapsed().as_millis()).unwrap_or(u64::MAX)),
            extra_interval_seconds: session.extra_interval_seconds,
        };
        self.connected().get(node).map(silence).unwrap_or_default()
    }

    /// Sets the round trip between the masters, which extends the timeout of queries to them.
    pub fn set_master_round_trip(&self, round_trip: Duration) {
        *self.0.master_round_trip.lock() = round_trip;
    }

    /// Returns the age of the node's most recent heartbeat on any master, and whether all masters responded.
    async fn shortest_session_silence(&self, node: &str) -> (pb::SessionSilenceResponse, bool) {
        let round_trip = *self.0.master_round_trip.lock();
        let timeout = QUERY_TIMEOUT + 2 * round_trip;
        let mut queries = Vec::new();
        if let Some(others) = &self.0.deps.other_masters {
            for member in others.addresses.members().into_iter().filter(|member| member.id != others.own_id) {
                let mut client = others.clients.client(member.id, &member.peer_address, TrafficClass::General);
                let request = pb::SessionSilenceRequest { node: node.to_owned() };
                queries.push(async move {
                    let response = tokio::time::timeout(timeout, client.session_silence(request)).await;
                    response.ok()?.ok().map(tonic::Response::into_inner)
                });
            }
        }
        let responses = futures::future::join_all(queries).await;
        let all = responses.iter().copied().flatten().chain([self.session_silence(node)]);
        let shortest = all.filter(|silence| silence.silent_ms.is_some()).min_by_key(|silence| silence.silent_ms);
        (shortest.unwrap_or_default(), responses.iter().all(Option::is_some))
    }

    /// Returns a problem for each duplicate machine that recently contacted this master. Each message
    /// follows the master's name.
    pub fn duplicate_problems(&self) -> Vec<Problem> {
        let mut all = self.0.claims.lock();
        all.retain(|_, claims| {
            claims.retain(|_, claim| claim.last_attempt.elapsed() < CLAIM_TTL);
            !claims.is_empty()
        });
        all.values().flat_map(BTreeMap::values).filter_map(|claim| claim.problem.clone()).collect()
    }
}

fn waiting_problem(node: &str, holder: &str, claimant: &str) -> Problem {
    let message = format!(
        "keeps a second machine ({claimant}) with the data dir of node {node} ({holder}) waiting: it becomes that node \
         if the first has failed"
    );
    let remedy =
        format!("If it is a clone, run `hactl cluster leave` on {claimant}, then join again with another --node-name");
    Problem::new(Code::DuplicateNode, message, remedy).about(Subject::node(node))
}

fn duplicate_problem(node: &str, holder: &str, duplicate: &str) -> Problem {
    let message = format!(
        "rejects a second machine ({duplicate}) that claims to be node {node} ({holder}): it has a copy of that node's \
         data dir, as a cloned VM does"
    );
    let remedy = format!(
        "On {duplicate}, run `hactl cluster leave`, then join again with another --node-name. If {duplicate} is the \
         original, shut {holder} down instead and run `kubectl annotate node {node} {MACHINE}-`"
    );
    Problem::new(Code::DuplicateNode, message, remedy).about(Subject::node(node))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_goes_to_another_machine_only_when_its_own_is_gone() {
        let machine =
            |id: &str, address: &str| pb::Machine { id: id.into(), address: address.into(), ..Default::default() };
        let observed = |silence_ms: Option<u64>, waited_ms| OwnerLiveness {
            heartbeat_age: silence_ms.map(Duration::from_millis),
            all_masters_responded: true,
            waited: Duration::from_millis(waited_ms),
            ..OwnerLiveness::default()
        };
        let failed = OwnerLiveness { has_failed: true, ..observed(None, 0) };
        let rebooting = OwnerLiveness { may_be_rebooting: true, ..failed };
        let restarting = OwnerLiveness { is_restarting: true, ..observed(None, 9000) };
        let partial = OwnerLiveness { all_masters_responded: false, ..observed(None, 0) };
        let rebooted = machine("id", "new");
        let moved_dir = machine("other", "old");
        let clone = machine("other", "new");
        let running = pb::Machine { previous_address: "old".into(), ..rebooted.clone() };
        let contested = pb::Machine { contested: true, ..running.clone() };
        let duplicate = pb::Machine { duplicate: true, ..clone.clone() };
        let infrequent = |silence_ms, waited_ms| OwnerLiveness {
            extra_interval: Duration::from_secs(4),
            ..observed(Some(silence_ms), waited_ms)
        };
        for (case, claim, holder, expected) in [
            ("long interval, no heartbeat due yet", &running, infrequent(4500, 4000), Some(Kind::Checking)),
            ("long interval, heartbeat missed", &running, infrequent(6000, 5500), None),
            ("long interval, heartbeat after the claim", &running, infrequent(2500, 4000), Some(Kind::Duplicate)),
            ("new address, old session open", &running, observed(Some(900), 0), Some(Kind::Checking)),
            ("new address, heartbeat in flight", &running, observed(Some(100), 600), Some(Kind::Checking)),
            ("new address, old session silent", &running, observed(Some(2000), 1100), None),
            ("new address, old session closed", &running, observed(None, 0), None),
            ("new address, a master is away", &running, partial, Some(Kind::Checking)),
            ("reboot with a new address", &rebooted, observed(None, 0), Some(Kind::Checking)),
            ("the same, later", &rebooted, observed(None, 3000), None),
            ("moved data dir", &moved_dir, observed(None, 3000), None),
            ("clone with memory", &running, observed(Some(300), 1500), Some(Kind::Duplicate)),
            ("the same while the original changes master", &contested, observed(None, 9000), Some(Kind::Waiting)),
            ("clone", &clone, observed(Some(300), 1500), Some(Kind::Duplicate)),
            ("clone while the original restarts", &clone, observed(None, 60_000), Some(Kind::Waiting)),
            ("clone while the original reboots", &clone, rebooting, Some(Kind::Waiting)),
            ("clone with the same id while the original restarts", &rebooted, restarting, Some(Kind::Waiting)),
            ("restored backup", &clone, failed, None),
            ("known copy after the original failed", &duplicate, failed, Some(Kind::Duplicate)),
        ] {
            assert_eq!(decide(("id", "old"), claim, holder), expected, "{case}");
        }
    }
}
