//! Reports the health of this master's nodes to the leader: their heartbeats, and the results of their pings.

use std::sync::Arc;
use std::time::Duration;

use consensus::RaftMemberHandle;
use replica::Replica;
use rpc::pb;
use rpc::peer::TrafficClass;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior};
use tonic::Request;

use crate::leader::NodeHeartbeats;
use crate::peers::members::Members;
use crate::sessions::SessionManager;

/// Interval at which node heartbeats are reported to the leader.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for a heartbeat report to the leader, in addition to two round trips. A late report is dropped, because the
/// next one supersedes it.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time after which a master that cannot report to the leader disconnects its nodes. It is shorter than the node grace
/// period.
const LEADER_UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(3);
/// A task that waits this long for a thread shows that the master's sessions were stalled.
const MIN_STALL: Duration = Duration::from_millis(250);

/// Connects the node sessions of this master to the node lifecycle of the leader.
#[derive(Clone)]
pub struct Relay {
    pub consensus: Arc<RaftMemberHandle>,
    pub replica: Replica,
    pub members: Members,
    pub sessions: SessionManager,
    pub heartbeats: NodeHeartbeats,
    /// The main runtime, whose stalls are measured.
    pub runtime: Handle,
}

impl Relay {
    /// Once a second, measures how long tasks wait for a thread, and reports node heartbeats to the leader. Runs until
    /// the future is dropped. Spawn it on the Raft runtime, so that it goes on while the main runtime is stalled.
    pub async fn run(self) {
        let mut ticker = tokio::time::interval(REPORT_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut unreachable_since = None;
        let mut probe = None;
        loop {
            ticker.tick().await;
            let connected = self.sessions.nodes();
            if !connected.is_empty() {
                self.probe_main_runtime(&mut probe).await;
            }
            if self.report_heartbeats(connected).await {
                unreachable_since = None;
            } else if unreachable_since.get_or_insert_with(Instant::now).elapsed() >= LEADER_UNREACHABLE_TIMEOUT {
                tracing::warn!("cannot report node heartbeats to a leader; disconnecting nodes so that they fail over");
                self.sessions.disconnect_all();
                unreachable_since = None;
            }
        }
    }

    /// Takes the result of the last `probe`, a task that returns how long it waited for a thread, and starts the next
    /// one. A long wait does not count towards the silence of nodes.
    async fn probe_main_runtime(&self, probe: &mut Option<JoinHandle<Duration>>) {
        let wait = match probe.take_if(|probe| probe.is_finished()) {
            // The task is cancelled only at shutdown.
            Some(finished) => {
                let Ok(wait) = finished.await else { return };
                metrics::histogram!("hactl_node_heartbeat_wait_seconds", "stage" => "runtime").record(wait);
                // The whole intervals have been excluded already.
                Duration::from_nanos(u64::from(wait.subsec_nanos()))
            }
            None if probe.is_some() => REPORT_INTERVAL,
            None => Duration::ZERO,
        };
        if wait >= MIN_STALL {
            self.heartbeats.exclude_stall(wait);
        }
        let started = Instant::now();
        probe.get_or_insert_with(|| self.runtime.spawn(async move { started.elapsed() }));
    }

    /// Reports the nodes connected to this master, with the age of their last heartbeat, to the leader. Returns `false`
    /// if a needed report failed.
    async fn report_heartbeats(&self, connected: Vec<String>) -> bool {
        self.sessions.set_master_round_trip(self.consensus.round_trip());
        let is_leader = self.replica.leadership().borrow().leading.is_some();
        // A node's proxy may be connected here while its kubelet is connected to another master.
        let is_needed = !is_leader && (!connected.is_empty() || self.sessions.has_connected_proxies());
        let report = self.heartbeats.report(connected);
        let started = Instant::now();
        if !is_needed {
            return true;
        }
        // Forwarded proposals do not delay this connection.
        let response = self.call_leader(report, TrafficClass::Heartbeat).await;
        metrics::histogram!("hactl_node_heartbeat_wait_seconds", "stage" => "relay").record(started.elapsed());
        response.is_some()
    }

    /// Makes this master's nodes ping the pods of the nodes that the leader suspects to be down. Runs until the future
    /// is dropped.
    pub async fn ping_suspects(self) {
        self.sessions.run_pings(|results| self.exchange_pings(results)).await;
    }

    /// Gives the results of pings to the leader, and returns the next targets.
    async fn exchange_pings(&self, ping_results: Vec<pb::PingResult>) -> Vec<pb::PingTarget> {
        if self.replica.leadership().borrow().leading.is_some() {
            return self.heartbeats.reachability().exchange(&ping_results);
        }
        let request = pb::NodesAliveRequest { ping_results, ..Default::default() };
        let response = self.call_leader(request, TrafficClass::General).await;
        response.map(|response| response.ping_targets).unwrap_or_default()
    }

    /// Sends a node health report to the leader. Returns `None` if no other master is known to lead, or the call fails.
    async fn call_leader(&self, request: pb::NodesAliveRequest, class: TrafficClass) -> Option<pb::NodesAliveResponse> {
        let leader = self.members.remote_leader()?;
        let mut request = Request::new(request);
        let limit = REPORT_TIMEOUT + 2 * self.consensus.round_trip();
        request.set_timeout(limit);
        let mut client = self.members.client(&leader, class);
        let response = tokio::time::timeout(limit, client.nodes_alive(request)).await.ok().and_then(Result::ok);
        if response.is_none() {
            tracing::debug!(leader = leader.name, "failed to report node health to the leader");
        }
        response.map(tonic::Response::into_inner)
    }
}
