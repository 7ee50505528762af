//! The master's side of the cluster API (`/hactl/v1/*`): the status, the summary of the nodes, the history and what-if.
//!
//! ```text
//! status   the last collection from all members  +  the leader, as this master knows it now  ─▶ a document
//! nodes    the last summary                                                                  ─▶ a document
//! ```
//!
//! **Invariants:** all viewers share one collection of each kind, which runs only while there is a viewer. The leader
//! and the term never come from a collection, which may wait seconds for a dead member.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use apiserver::{
    ClusterApiBackend, ClusterDocumentStream, ResourceUsageQuery, ResourceUsageSource, SubjectFilter, WhatIfError,
};
use base::task;
use bytes::Bytes;
use consensus::RaftMemberHandle;
use control::diagnosis::FullMessages;
use control::object::header::NodeReadiness;
use control::what_if::{self, FailureTarget, MasterPlacement};
use control::{Services, Settings};
use futures::StreamExt;
use jiff::Timestamp;
use problem::{Code, Problem};
use replica::{Leadership, Replica};
use rpc::pb;
use serde_json::{Value, json};
use state::Key;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};

use super::history::{self, ClusterHistory};
use super::member::ISOLATED_LEADER_ROLE;
use super::{Reporter, grouping, has_reachable_quorum, node_summary};
use crate::config::Config;
use crate::peers::members::Members;

/// Minimum pause between two collections of the status.
const STATUS_PAUSE: Duration = Duration::from_secs(1);
/// A collection that is older than this, in addition to its pause, no longer shows that nothing is wrong.
const MAX_STATUS_AGE: Duration = Duration::from_secs(15);
/// Minimum pause between two summaries of the nodes.
const NODES_PAUSE: Duration = Duration::from_secs(2);
/// A collection reads every Node, so the pause after it is at least this long for each.
const PAUSE_PER_NODE: Duration = Duration::from_millis(1);
/// Time for which the first document of a status stream waits for the first collection.
const FIRST_STATUS_TIMEOUT: Duration = Duration::from_millis(150);
/// Interval at which a status stream checks whether the leader has fallen silent, for which there is no notification.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A status stream repeats its document after this time, so that its client can detect a dead master.
const STATUS_REPEAT_INTERVAL: Duration = Duration::from_millis(1_200);
/// A leader counts as lost after this time without a message, or after the election timeout if that is longer.
const MIN_LEADER_SILENCE: Duration = Duration::from_secs(1);
/// Maximum number of what-if simulations that run at once. Each occupies a core.
const MAX_SIMULATIONS: usize = 1;
/// A what-if request that cannot start within this time is rejected.
const SIMULATION_QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

/// The latest result of a periodic collection. It is `None` until the first viewer's collection has finished.
struct SharedCollection<T> {
    latest: watch::Sender<Option<T>>,
    viewer_arrived: Notify,
}

impl<T> SharedCollection<T> {
    fn new() -> Self {
        Self { latest: watch::Sender::new(None), viewer_arrived: Notify::new() }
    }

    fn subscribe(&self) -> watch::Receiver<Option<T>> {
        let receiver = self.latest.subscribe();
        self.viewer_arrived.notify_one();
        receiver
    }

    /// Waits until there is a viewer. If there is none, it drops the result, which would be stale for the next one.
    async fn wait_for_viewer(&self) {
        while self.latest.receiver_count() == 0 {
            self.latest.send_replace(None);
            self.viewer_arrived.notified().await;
        }
    }
}

/// The status of the cluster, with counts in place of everything that grows with the number of nodes.
#[derive(Default)]
struct CollectedStatus {
    status: pb::ClusterStatusResponse,
    full_messages: FullMessages,
    nodes: usize,
    ready_nodes: usize,
    expires: Option<Instant>,
}

impl CollectedStatus {
    fn new(mut status: pb::ClusterStatusResponse) -> Self {
        let nodes = std::mem::take(&mut status.nodes);
        for own in status.members.iter_mut().filter_map(|member| member.status.as_mut()) {
            (own.nodes, own.node_round_trips_us) = (Vec::new(), Vec::new());
        }
        let ready_nodes = nodes.iter().filter(|node| node.ready == NodeReadiness::Ready.as_str()).count();
        let expires = Some(Instant::now() + MAX_STATUS_AGE + pause_for(nodes.len()));
        Self { status, full_messages: FullMessages::new(), nodes: nodes.len(), ready_nodes, expires }
    }

    /// Returns whether this collection shows that writes work, given the ID of the current leader or 0.
    fn confirms_writes(&self, leader: u64) -> bool {
        let is_recent = self.expires.is_some_and(|expires| Instant::now() < expires);
        is_recent && self.status.write_committed && self.status.leader == leader
    }
}

/// The leader and the term as this master knows them now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct CurrentLeader {
    id: Option<u64>,
    term: u64,
}

impl CurrentLeader {
    /// Raft names a dead or partitioned leader until another is elected, which never happens without a quorum.
    fn new(own_id: u64, leadership: &Leadership, has_contact: bool) -> Self {
        let is_alive = |id: &u64| if *id == own_id { leadership.leading.is_some() } else { has_contact };
        Self { id: leadership.leader.filter(is_alive), term: leadership.term }
    }

    /// Replaces the leader in a status that was collected earlier, and removes what contradicts it.
    fn apply_to(self, status: &mut pb::ClusterStatusResponse) {
        let has_quorum = has_reachable_quorum(&status.members);
        // A leader that has lost its quorum still sends heartbeats to the followers that it reaches.
        let is_cut_off = |id: &u64| {
            let mut reports = status.members.iter().filter_map(|member| member.status.as_ref());
            !has_quorum && reports.any(|own| own.id == *id && own.term == self.term && own.role == ISOLATED_LEADER_ROLE)
        };
        let leader = self.id.filter(|id| !is_cut_off(id));
        if leader.is_some() && status.leader == 0 {
            let mut problems = rpc::problem::decode(&status.problems);
            if let Some(position) = problems.iter().position(grouping::is_leader_loss) {
                let outdated = problems.remove(position);
                problems.extend(outdated.consequences);
            }
            status.problems = rpc::problem::encode(problems);
        }
        status.leader = leader.unwrap_or_default();
        for own in status.members.iter_mut().filter_map(|member| member.status.as_mut()) {
            if Some(own.id) == leader {
                "leader".clone_into(&mut own.role);
            } else if own.role == "leader" {
                "unknown".clone_into(&mut own.role);
            }
        }
    }
}

/// Makes the documents of the cluster API. It works only while [`Self::run`] does.
pub struct MasterClusterApi {
    local: LocalView,
    reporter: Arc<Reporter>,
    settings: watch::Receiver<Arc<Settings>>,
    services: Arc<Services>,
    usages: Arc<dyn ResourceUsageSource>,
    status: SharedCollection<Arc<CollectedStatus>>,
    nodes: SharedCollection<Bytes>,
    history: ClusterHistory,
    simulations: Arc<Semaphore>,
}

impl MasterClusterApi {
    /// Creates the cluster API of a running master.
    pub fn new(
        local: LocalView,
        reporter: Arc<Reporter>,
        settings: watch::Receiver<Arc<Settings>>,
        services: Arc<Services>,
        usages: Arc<dyn ResourceUsageSource>,
    ) -> Arc<Self> {
        Arc::new(Self {
            local,
            reporter,
            settings,
            services,
            usages,
            status: SharedCollection::new(),
            nodes: SharedCollection::new(),
            history: ClusterHistory::default(),
            simulations: Arc::new(Semaphore::new(MAX_SIMULATIONS)),
        })
    }

    /// Records the history, and collects the status and the nodes while they have viewers. Runs until it is dropped.
    pub async fn run(self: Arc<Self>) {
        let LocalView { config, consensus, replica, members } = self.local.clone();
        let recorder = history::Recorder { config, consensus, replica, members };
        tokio::join!(self.collect_status(), self.collect_nodes(), recorder.record(&self.history));
    }

    async fn collect_status(&self) {
        let mut leadership = self.local.replica.leadership();
        loop {
            self.status.wait_for_viewer().await;
            leadership.mark_unchanged();
            let (status, full_messages) = self.reporter.collect_status().await;
            let collected = CollectedStatus { full_messages, ..CollectedStatus::new(status) };
            let pause = pause_for(collected.nodes);
            self.status.latest.send_replace(Some(Arc::new(collected)));
            sleep(pause).await;
            // An election changes the roles and the problems, so it ends the rest of the pause.
            tokio::select! {
                () = sleep(STATUS_PAUSE.saturating_sub(pause)) => {}
                Ok(()) = leadership.changed() => {}
            }
        }
    }

    async fn collect_nodes(&self) {
        loop {
            self.nodes.wait_for_viewer().await;
            let usages = self.usages.usages(&ResourceUsageQuery::default()).await;
            let masters = BTreeSet::from_iter(self.local.members.current().into_iter().map(|member| member.name));
            let state = self.local.replica.local_state();
            let summarize = move || node_summary::document(&state, &masters, &usages);
            let mut pause = NODES_PAUSE;
            match task::catch_panic("status", "node summary", task::blocking(summarize)).await {
                Ok((document, nodes)) => {
                    pause = pause.max(pause_for(nodes));
                    self.nodes.latest.send_if_modified(|latest| latest.replace(document.clone()) != Some(document));
                }
                Err(error) => tracing::error!(%error, "failed to summarize the nodes"),
            }
            sleep(pause).await;
        }
    }

    /// Returns the latest collection of the status, and waits for one if there is none.
    async fn collected_status(&self) -> Arc<CollectedStatus> {
        let mut collections = self.status.subscribe();
        // The sender lives in `self`, so waiting cannot fail.
        let latest = collections.wait_for(Option::is_some).await;
        latest.ok().and_then(|latest| latest.clone()).unwrap_or_default()
    }
}

#[async_trait::async_trait]
impl ClusterApiBackend for MasterClusterApi {
    async fn status(&self, filter: SubjectFilter) -> Bytes {
        let collected = self.collected_status().await;
        self.local.status_document(Some(&collected), self.local.leader(), &filter)
    }

    fn watch_status(&self, filter: SubjectFilter) -> ClusterDocumentStream {
        let collections = self.status.subscribe();
        let leadership = self.local.replica.leadership();
        let viewer = StatusViewer { local: self.local.clone(), collections, leadership, filter, sent: None };
        futures::stream::unfold(viewer, |mut viewer| async move { Some((viewer.next().await, viewer)) }).boxed()
    }

    fn history(&self) -> Bytes {
        line(self.history.to_json().to_string())
    }

    fn watch_nodes(&self) -> ClusterDocumentStream {
        let mut summaries = self.nodes.subscribe();
        summaries.mark_changed();
        let documents = futures::stream::unfold(summaries, |mut summaries| async move {
            summaries.changed().await.ok()?;
            let latest = summaries.borrow_and_update().clone();
            Some((latest, summaries))
        });
        documents.filter_map(std::future::ready).boxed()
    }

    async fn diagnosis(&self) -> (Arc<[control::diagnosis::Entry]>, Duration) {
        self.reporter.diagnosis.get().await
    }

    async fn what_if(&self, target: FailureTarget) -> Result<what_if::WhatIfReport, WhatIfError> {
        let mut status = self.collected_status().await.status.clone();
        let Ok(Ok(permit)) = timeout(SIMULATION_QUEUE_TIMEOUT, self.simulations.clone().acquire_owned()).await else {
            return Err(WhatIfError::Busy);
        };
        self.local.leader().apply_to(&mut status);
        let replica = self.local.replica.clone();
        let settings = self.settings.borrow().clone();
        let services = self.services.clone();
        let simulate = move || {
            // The simulation continues if its client leaves, so it holds the permit itself.
            let _permit = permit;
            let state = replica.local_state();
            let place = |member: &pb::MemberStatus| {
                let info = member.member.as_ref()?;
                Some(MasterPlacement {
                    name: info.name.clone(),
                    // A master and a Node with the same name are one machine.
                    node: state.get(&Key::node(&info.name)).map(|_| info.name.clone()),
                    voter: member.voter,
                    reachable: super::json::can_store_writes(member),
                    leader: info.id == status.leader,
                })
            };
            let masters = Vec::from_iter(status.members.iter().filter_map(place));
            what_if::simulate(&state, &target, &masters, &settings, &services)
                .map_err(|error| WhatIfError::UnknownTarget(error.to_string()))
        };
        task::catch_panic("status", "what-if", task::blocking(simulate))
            .await
            .map_err(|error| WhatIfError::Internal(error.to_string()))?
    }
}

/// The state of one status stream.
struct StatusViewer {
    local: LocalView,
    collections: watch::Receiver<Option<Arc<CollectedStatus>>>,
    leadership: watch::Receiver<Leadership>,
    filter: SubjectFilter,
    /// The leader in the previous document, and the time of that document.
    sent: Option<(CurrentLeader, Instant)>,
}

impl StatusViewer {
    async fn next(&mut self) -> Bytes {
        match self.sent {
            // After the timeout, the first document is incomplete.
            None => drop(timeout(FIRST_STATUS_TIMEOUT, self.collections.wait_for(Option::is_some)).await),
            Some((leader, at)) => {
                while self.local.leader() == leader && at.elapsed() < STATUS_REPEAT_INTERVAL {
                    tokio::select! {
                        Ok(()) = self.collections.changed() => break,
                        Ok(()) = self.leadership.changed() => {}
                        () = sleep(LEADER_CHECK_INTERVAL) => {}
                    }
                }
            }
        }
        let collected = self.collections.borrow_and_update().clone();
        let leader = self.local.leader();
        self.sent = Some((leader, Instant::now()));
        self.local.status_document(collected.as_deref(), leader, &self.filter)
    }
}

/// What this master knows of the cluster without asking another.
#[derive(Clone)]
pub struct LocalView {
    pub config: Arc<Config>,
    pub consensus: Arc<RaftMemberHandle>,
    pub replica: Replica,
    pub members: Members,
}

impl LocalView {
    fn leader(&self) -> CurrentLeader {
        let leadership = self.replica.leadership().borrow().clone();
        let silence = self.consensus.timing().election_timeout.max(MIN_LEADER_SILENCE);
        let has_contact = self.consensus.since_leader_contact().is_some_and(|age| age < silence);
        CurrentLeader::new(self.members.own_id(), &leadership, has_contact)
    }

    /// Returns the status document. Without a collection, it has only what this master knows by itself.
    fn status_document(
        &self,
        collected: Option<&CollectedStatus>,
        leader: CurrentLeader,
        filter: &SubjectFilter,
    ) -> Bytes {
        let mut status = collected.map(|collected| collected.status.clone()).unwrap_or_default();
        let no_messages = FullMessages::new();
        let full_messages = collected.map_or(&no_messages, |collected| &collected.full_messages);
        status.cluster_id.clone_from(&self.config.cluster_id);
        status.epoch = self.config.epoch;
        // The leader may have joined after the collection began.
        let is_listed =
            |id| status.members.iter().any(|member| member.member.as_ref().is_some_and(|info| info.id == id));
        let collected = collected.filter(|_| leader.id.is_none_or(is_listed));
        if collected.is_none() {
            let known = self.consensus.members();
            let unqueried = |info: pb::MemberInfo| pb::MemberStatus {
                voter: known.iter().any(|known| known.member.id == info.id && known.voter),
                member: Some(info),
                ..Default::default()
            };
            status.members = self.members.current().into_iter().map(unqueried).collect();
        }
        leader.apply_to(&mut status);
        status.write_committed = collected.is_some_and(|collected| collected.confirms_writes(status.leader));
        if !status.write_committed && status.problems.is_empty() {
            let message = "no recent write is confirmed: the masters are being checked";
            status.problems.push(Problem::new(Code::StatusIncomplete, message, "Wait a few seconds").into());
        }
        super::summary::redact(&mut status, full_messages, filter);
        let mut document = super::json::to_json(&status);
        objects::meta::remove(&mut document, &["nodes"]);
        document["servedBy"] = self.config.name.as_str().into();
        document["time"] = Timestamp::now().as_millisecond().into();
        document["term"] = leader.term.into();
        document["complete"] = collected.is_some().into();
        document["nodeCounts"] = collected.map(|all| json!({"total": all.nodes, "ready": all.ready_nodes})).into();
        if collected.is_none() {
            document["quorum"] = Value::Null;
        }
        line(document.to_string())
    }
}

/// Returns the least pause after a collection in a cluster with this many nodes.
fn pause_for(nodes: usize) -> Duration {
    PAUSE_PER_NODE.saturating_mul(u32::try_from(nodes).unwrap_or(u32::MAX))
}

fn line(mut document: String) -> Bytes {
    document.push('\n');
    document.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_counts_only_while_it_is_known_to_lead() {
        for (leader, leading, has_contact, expected) in [
            (Some(1), Some(3), false, Some(1)),
            (Some(1), None, true, None),
            (Some(2), None, true, Some(2)),
            (Some(2), None, false, None),
            (None, None, true, None),
        ] {
            let leadership = Leadership { leader, term: 3, leading, serving: true };
            assert_eq!(CurrentLeader::new(1, &leadership, has_contact).id, expected, "{leadership:?} {has_contact}");
        }
    }

    #[test]
    fn the_current_leader_replaces_the_collected_one() {
        const CUT_OFF: &str = ISOLATED_LEADER_ROLE;
        // An empty role stands for a member that does not respond. The current leader is always member 2.
        for (roles, expected_leader, expected_roles, problems) in [
            (["leader", "follower", "follower"], 2, ["unknown", "leader", "follower"], 0),
            (["", "candidate", "follower"], 2, ["", "leader", "follower"], 1),
            (["", CUT_OFF, "follower"], 2, ["", "leader", "follower"], 1),
            (["", CUT_OFF, ""], 0, ["", CUT_OFF, ""], 1),
        ] {
            let member = |(id, role): (u64, &str)| pb::MemberStatus {
                member: Some(pb::MemberInfo { id, name: format!("m{id}"), ..Default::default() }),
                voter: true,
                reachable: !role.is_empty(),
                status: (!role.is_empty()).then(|| pb::MemberStatusResponse {
                    id,
                    role: role.into(),
                    term: 3,
                    ..Default::default()
                }),
                ..Default::default()
            };
            let members = Vec::from_iter((1..).zip(roles).map(member));
            let leader = (roles[0] == "leader").then_some(1);
            let survey = crate::status::Survey { members: members.clone(), leader, ..Default::default() };
            let mut status = pb::ClusterStatusResponse {
                problems: rpc::problem::encode(grouping::group(survey.problems(&[]), Vec::new())),
                leader: leader.unwrap_or_default(),
                members,
                ..Default::default()
            };
            CurrentLeader { id: Some(2), term: 3 }.apply_to(&mut status);
            let shown = status.members.iter().map(|member| member.status.as_ref().map_or("", |own| own.role.as_str()));
            assert_eq!(Vec::from_iter(shown), expected_roles);
            assert_eq!((status.leader, status.problems.len()), (expected_leader, problems), "{status:?}");
        }
    }

    #[test]
    fn a_collection_pauses_and_forgets_its_result_without_viewers() {
        use futures::FutureExt;
        let collection = SharedCollection::new();
        let viewer = collection.subscribe();
        collection.latest.send_replace(Some(1));
        assert!(collection.wait_for_viewer().now_or_never().is_some());
        drop(viewer);
        assert!(collection.wait_for_viewer().now_or_never().is_none());
        assert_eq!(*collection.subscribe().borrow(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_collection_confirms_writes_only_for_its_leader_and_not_for_long() {
        let collect = |write_committed| {
            CollectedStatus::new(pb::ClusterStatusResponse { leader: 1, write_committed, ..Default::default() })
        };
        assert!(!collect(false).confirms_writes(1));

        let collected = collect(true);
        assert_eq!([0, 1, 2].map(|leader| collected.confirms_writes(leader)), [false, true, false]);
        tokio::time::advance(MAX_STATUS_AGE).await;
        assert!(!collected.confirms_writes(1));
    }
}
