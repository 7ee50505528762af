//! The control plane of a simulated master: the leader's controllers and scheduler, the node sessions and the API
//! server. All are the real implementations, without their network listeners.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use ::control::auth::authorizer::{MASTERS_GROUP, UserIdentity};
use ::control::context::{EncryptionError, SecretEncryptor};
use ::control::{SeedGenerator, Services};
use apiserver::{
    HealthCheckResult, HealthChecker, PodLogOptions, PodLogStream, PodRef, PodStream, PodStreamRequest, StreamError,
    StreamOpener, TokenSigner,
};
use axum::body::Body;
use base::health::Registry;
use base::task::Tasks;
use consensus::RaftMemberHandle;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::{Method, Request};
use http_body_util::BodyExt as _;
use master::leader::{LeaderContext, NodeHeartbeats, Task};
use master::sessions::{SessionDependencies, SessionManager};
use master::{RollingDriver, StateVersionUpgrader, StoreLimits};
use replica::Replica;
use rpc::pb;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

use super::cluster::SimCluster;

/// Interval at which a master reports its nodes' heartbeats to the leader. A real master does this over the peer port.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for a call to another master.
const RPC_TIMEOUT: Duration = Duration::from_secs(1);
/// The cluster id of every simulated cluster.
pub const CLUSTER_ID: &str = "simulated";

/// The API server, node sessions and leader tasks of one simulated master process.
pub struct SimControlPlane {
    pub sessions: SessionManager,
    pub heartbeats: NodeHeartbeats,
    api: axum::Router,
}

/// An encryption provider that leaves Secrets unencrypted, for simulations.
#[derive(Debug)]
struct SimPlaintextEncryption;

impl SecretEncryptor for SimPlaintextEncryption {
    fn encrypt(&self, _: &str, _: &[u8]) -> Result<Option<(String, Vec<u8>)>, EncryptionError> {
        Ok(None)
    }

    fn decrypt(&self, _: &str, _: &str, _: &[u8]) -> Result<Vec<u8>, EncryptionError> {
        Err(EncryptionError::Cipher("nothing is encrypted in a simulation".into()))
    }
}

struct StubDependencies;

impl HealthChecker for StubDependencies {
    fn liveness(&self) -> Vec<HealthCheckResult> {
        Vec::new()
    }

    fn readiness(&self) -> Vec<HealthCheckResult> {
        Vec::new()
    }
}

#[async_trait::async_trait]
impl StreamOpener for StubDependencies {
    async fn logs(&self, _: &UserIdentity, pod: PodRef, _: PodLogOptions) -> Result<PodLogStream, StreamError> {
        Err(StreamError::Unavailable(format!("{} has no logs in a simulation", pod.node)))
    }

    async fn open(&self, _: &UserIdentity, pod: PodRef, _: PodStreamRequest) -> Result<PodStream, StreamError> {
        Err(StreamError::Unavailable(format!("{} has no streams in a simulation", pod.node)))
    }
}

/// Lets the API server decide on token requests. The tokens are their claims, and authenticate nobody.
#[async_trait::async_trait]
impl TokenSigner for StubDependencies {
    async fn sign(&self, claims: &[u8], _: i64) -> Result<String, Box<dyn std::error::Error + Send + Sync>> {
        Ok(String::from_utf8_lossy(claims).into_owned())
    }

    fn verify(&self, _: &str, _: &state::State) -> Option<Vec<u8>> {
        None
    }

    fn public_keys(&self, _: &state::State) -> (Value, &'static str) {
        (Value::Null, "none")
    }
}

/// Returns the API address under which nodes know a master.
pub fn address(id: u64) -> String {
    format!("m{id}:6443")
}

/// Returns a function that asks the other members for the newest state version that they support.
fn version_query(
    cluster: &Arc<SimCluster>,
    id: u64,
    consensus: &Arc<RaftMemberHandle>,
) -> impl Fn() -> BoxFuture<'static, Vec<Option<u32>>> + Send + Sync + 'static {
    // Hold a weak reference, because the function may be called after the process has ended.
    let cluster = cluster.clone();
    let consensus = Arc::downgrade(consensus);
    move || {
        let members = consensus.upgrade().map(|consensus| consensus.members()).unwrap_or_default();
        let cluster = cluster.clone();
        let others = members.into_iter().map(|member| member.member.id).filter(move |other| *other != id);
        let asked = others.map(move |other| {
            let cluster = cluster.clone();
            async move {
                let limit = Instant::now() + RPC_TIMEOUT;
                tokio::time::timeout_at(limit, cluster.net.wait_for_port(id, other)).await.ok()?.ok()?;
                tokio::time::timeout_at(limit, cluster.net.deliver(id, other, "status", 0)).await.ok()?.ok()?;
                let version = cluster.process(other)?.version;
                tokio::time::timeout_at(limit, cluster.net.deliver(other, id, "status", 0)).await.ok()?.ok()?;
                Some(version)
            }
        });
        futures::future::join_all(asked.collect::<Vec<_>>()).boxed()
    }
}

impl SimControlPlane {
    /// Starts the control plane. It stops when `shutdown` is cancelled.
    pub fn start(
        cluster: &Arc<SimCluster>,
        id: u64,
        consensus: &Arc<RaftMemberHandle>,
        version: u32,
        shutdown: &CancellationToken,
    ) -> Arc<Self> {
        let mut random = cluster.random();
        let replica = &consensus.replica();
        let addresses = Vec::from_iter(cluster.master_ids().into_iter().map(|id| cluster.net.machine(id)));
        let socket = |id: &u64| SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, *id as u8)), 6443);
        let services = Arc::new(Services::default());
        let settings =
            Arc::new(::control::Settings { masters: addresses.iter().map(socket).collect(), ..Default::default() });
        let settings = watch::Sender::new(settings);
        let clock = cluster.clone();
        let now: Arc<dyn Fn() -> jiff::Timestamp + Send + Sync> = Arc::new(move || clock.wall_clock(id));
        // Every simulated start counts as a boot of the machine.
        let heartbeats = NodeHeartbeats::new(true);
        let seeds = Arc::new(SeedGenerator::new(random.next_u64()));
        let masters = watch::Sender::new(addresses.into_iter().map(address).collect::<Vec<_>>());
        let trust = watch::Sender::new(pb::Trust::default());
        let sessions = SessionManager::new(SessionDependencies {
            replica: replica.clone(),
            heartbeats: heartbeats.clone(),
            cluster_id: CLUSTER_ID.into(),
            epoch: cluster.epoch(id),
            masters: masters.subscribe(),
            trust: trust.subscribe(),
            cluster_settings: Default::default(),
            now: now.clone(),
            seeds: seeds.clone(),
            settings: settings.subscribe(),
            services: services.clone(),
            encryptor: Arc::new(SimPlaintextEncryption),
            epochs: None,
            other_masters: None,
            shutdown: shutdown.clone(),
        });
        let api = apiserver::service(apiserver::Config {
            replica: replica.clone(),
            settings: settings.subscribe(),
            services: services.clone(),
            streams: Arc::new(StubDependencies),
            usages: Arc::new(()),
            aggregation: Arc::new(()),
            tokens: Some(Arc::new(StubDependencies)),
            oidc: None,
            cluster_api: None,
            audit: Arc::new(|| None),
            health: Arc::new(StubDependencies),
            metrics: None,
            limits: Arc::new(apiserver::ApiServerLimits::default),
            now: now.clone(),
            seed: random.next_u64(),
            version: "0".into(),
            commit: String::new(),
            shutdown: shutdown.clone(),
        });
        let leader = LeaderContext {
            progress: Default::default(),
            usages: Arc::new(()),
            aggregation: Arc::new(()),
            replica: replica.clone(),
            settings: settings.subscribe(),
            services: services.clone(),
            heartbeats: heartbeats.clone(),
            now: now.clone(),
            seeds,
            store_limits: match cluster.quota() {
                0 => Arc::new(StoreLimits::default),
                quota => Arc::new(move || StoreLimits { quota, ..StoreLimits::default() }),
            },
        };
        let raise = StateVersionUpgrader {
            replica: replica.clone(),
            newest: version,
            query_members: Box::new(version_query(cluster, id, consensus)),
            now,
        };
        let control = Arc::new(Self { sessions, heartbeats, api });
        let cluster = cluster.clone();
        let reporting = control.clone();
        let consensus = consensus.clone();
        let replica = replica.clone();
        let shutdown = shutdown.clone();
        tokio::spawn(async move {
            // Keep the senders alive for as long as their subscribers run.
            let _kept = (settings, trust);
            let exchange = |results| {
                let exchanged = reporting.exchange_pings(&cluster, id, &replica, results);
                tokio::time::timeout(RPC_TIMEOUT, exchanged).map(|targets| targets.ok().flatten().unwrap_or_default())
            };
            let health = Registry::<master::Check>::default();
            let tasks = Tasks::new(&shutdown, &health);
            master::health::spawn(&tasks, &consensus, &health, &leader.progress);
            tasks.essential("health-watcher", health.run_watcher());

            let raise = Arc::new(raise);
            Task::new("state-version", move |_| raise.clone().run()).spawn(&tasks, &replica);
            if let Some(machines) = cluster.plan_machines.get() {
                let target = machines.target(id);
                let context = leader.clone();
                let drive = move |term| RollingDriver::new(target.clone(), context.clone(), term).run();
                Task::new("upgrade", drive).surviving_lease_lapses().spawn(&tasks, &replica);
            }
            tokio::join!(
                leader.run(tasks.clone()),
                reporting.report(&cluster, id, &replica, &masters, &shutdown),
                shutdown.run_until_cancelled(reporting.sessions.run_pings(exchange)),
            );
        });
        control
    }

    /// Periodically reports node heartbeats to the leader, and the list of masters to the nodes.
    async fn report(
        &self,
        cluster: &SimCluster,
        id: u64,
        replica: &Replica,
        masters: &watch::Sender<Vec<String>>,
        shutdown: &CancellationToken,
    ) {
        loop {
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = tokio::time::sleep(REPORT_INTERVAL) => {}
            }
            let now = cluster.master_addresses();
            masters.send_if_modified(|known| std::mem::replace(known, now.clone()) != now);
            let report = self.heartbeats.report(self.sessions.nodes());
            let leader = replica.leadership().borrow().leader.filter(|leader| *leader != id);
            let Some(process) = leader.and_then(|leader| cluster.process(leader)) else { continue };
            if leader
                .is_some_and(|leader| cluster.net.is_blocked(id, leader) || cluster.net.is_call_blocked(id, leader))
            {
                continue;
            }
            process.control_plane.heartbeats.record_report(&report);
        }
    }

    /// Passes ping results to the leader and returns its next targets, as a real master does over the peer port.
    async fn exchange_pings(
        &self,
        cluster: &SimCluster,
        id: u64,
        replica: &Replica,
        results: Vec<pb::PingResult>,
    ) -> Option<Vec<pb::PingTarget>> {
        let leads = |replica: &Replica| replica.leadership().borrow().leading.is_some();
        if leads(replica) {
            return Some(self.heartbeats.reachability().exchange(&results));
        }
        let leader = replica.leadership().borrow().leader.filter(|leader| *leader != id)?;
        cluster.net.wait_for_port(id, leader).await.ok()?;
        cluster.net.deliver(id, leader, "ping results", 0).await.ok()?;
        let process = cluster.process(leader).filter(|process| leads(&process.replica))?;
        let targets = process.control_plane.heartbeats.reachability().exchange(&results);
        cluster.net.deliver(leader, id, "ping targets", 0).await.ok()?;
        Some(targets)
    }

    /// Sends one API request as an administrator, and returns the status code and JSON body.
    pub async fn request(&self, method: Method, path: &str, body: Option<&Value>) -> (u16, Value) {
        let (status, body) = self.request_stream(method, path, body).await;
        let body = body.collect().await.map(http_body_util::Collected::to_bytes).unwrap_or_default();
        (status, serde_json::from_slice(&body).unwrap_or_default())
    }

    /// Sends one API request as an administrator, and returns the status code and the streaming body.
    pub async fn request_stream(&self, method: Method, path: &str, body: Option<&Value>) -> (u16, Body) {
        self.request_as(UserIdentity::authenticated("someone", vec![MASTERS_GROUP.into()]), method, path, body).await
    }

    /// Sends one API request as an authenticated user, and returns the status code and the streaming body.
    pub async fn request_as(
        &self,
        user: UserIdentity,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> (u16, Body) {
        let media = match (&method, body) {
            (&Method::PATCH, Some(Value::Array(_))) => "application/json-patch+json",
            (&Method::PATCH, _) => "application/merge-patch+json",
            _ => "application/json",
        };
        let body = body.map_or_else(Body::empty, |body| Body::from(body.to_string()));
        let request = Request::builder().method(method).uri(path).header("content-type", media).extension(user);
        let Ok(request) = request.body(body) else { return (400, Body::empty()) };
        let Ok(response) = self.api.clone().oneshot(request).await;
        (response.status().as_u16(), response.into_body())
    }
}
