//! A test cluster of Raft members on an in-memory network with partitions and latency.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use replica::{Leadership, Replica};
use state::{Command, CommandOutcome, Key, Precondition, PutObjectOp, RecordHeader, State, StoreTransactionOp};
use tokio::runtime::Handle;
use tonic::Status;

use crate::raft::transport::{ForwardedProposalOutcomes, MembershipChange, PeerTransport, RaftSnapshotChunk};
use crate::storage::{StorageBackend, rocks::RocksDbBackend, sim::SimulatedDisk};
use crate::{
    Config, Error, RaftMember, RaftMemberHandle, RaftPeerService, start_on_current_runtime, start_with_storage,
};

/// Timeout for every wait in these tests.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The in-memory network between test members, with partitions and latency.
#[derive(Default)]
pub struct TestNetwork {
    peers: Mutex<BTreeMap<u64, (RaftPeerService, Handle)>>,
    cut: Mutex<BTreeSet<u64>>,
    /// The pairs of caller and callee whose calls are lost. Calls in the other direction get their responses.
    blocked: Mutex<BTreeSet<(u64, u64)>>,
    /// The round trip between two members, by their ids in ascending order.
    round_trips: Mutex<BTreeMap<(u64, u64), Duration>>,
    /// The size of the largest message, in bytes, by sender and receiver.
    size_limits: Mutex<BTreeMap<(u64, u64), usize>>,
    /// The bytes per second at which a member receives entries and snapshots.
    bandwidths: Mutex<BTreeMap<u64, u64>>,
    /// The number of snapshots that leaders have sent up to their last chunk.
    pub sent_snapshots: Mutex<usize>,
    /// The payload of all echoes so far, in bytes and in both directions.
    pub echoed_bytes: Mutex<usize>,
    changed: tokio::sync::Notify,
}

impl TestNetwork {
    fn reach(&self, from: u64, to: u64) -> Result<(RaftPeerService, Handle), Status> {
        if self.is_blocked(from, to) {
            return Err(Status::unavailable(format!("the port of {to} is blocked for {from}")));
        }
        let cut = self.cut.lock();
        let peers = self.peers.lock();
        match peers.get(&to) {
            Some(found) if !cut.contains(&from) && !cut.contains(&to) => Ok(found.clone()),
            _ => Err(Status::unavailable(format!("{to} cannot be reached from {from}"))),
        }
    }

    pub fn set_cut(&self, id: u64, cut: bool) {
        let mut members = self.cut.lock();
        if cut {
            members.insert(id)
        } else {
            members.remove(&id)
        };
        drop(members);
        self.changed.notify_waiters();
    }

    fn is_blocked(&self, from: u64, to: u64) -> bool {
        self.blocked.lock().contains(&(from, to))
    }

    pub fn set_blocked(&self, pairs: BTreeSet<(u64, u64)>) {
        *self.blocked.lock() = pairs;
        self.changed.notify_waiters();
    }

    pub fn set_size_limits(&self, limits: BTreeMap<(u64, u64), usize>) {
        *self.size_limits.lock() = limits;
        self.changed.notify_waiters();
    }

    /// Waits while a message of `bytes` is too large for the way from `from` to `to`.
    async fn wait_until_fits(&self, from: u64, to: u64, bytes: usize) {
        loop {
            let changed = self.changed.notified();
            let fits = self.size_limits.lock().get(&(from, to)).is_none_or(|limit| bytes <= *limit);
            if fits {
                return;
            }
            changed.await;
        }
    }

    pub fn set_bandwidth(&self, to: u64, bytes_per_second: u64) {
        self.bandwidths.lock().insert(to, bytes_per_second);
    }

    /// Sleeps for as long as `bytes` occupy the link of member `to`.
    async fn transmit(&self, to: u64, bytes: usize) {
        let bandwidth = self.bandwidths.lock().get(&to).copied();
        if let Some(bandwidth) = bandwidth {
            tokio::time::sleep(Duration::from_secs_f64(bytes as f64 / bandwidth as f64)).await;
        }
    }

    pub fn set_round_trip(&self, a: u64, b: u64, round_trip: Duration) {
        self.round_trips.lock().insert((a.min(b), a.max(b)), round_trip);
    }

    /// Sleeps for the one-way latency between two members.
    fn travel(&self, a: u64, b: u64) -> impl Future<Output = ()> + Send + use<> {
        let round_trips = self.round_trips.lock();
        let round_trip = round_trips.get(&(a.min(b), a.max(b))).filter(|round_trip| !round_trip.is_zero());
        let arrival = round_trip.map(|round_trip| tokio::time::Instant::now() + *round_trip / 2);
        async move {
            if let Some(arrival) = arrival {
                tokio::time::sleep_until(arrival).await;
            }
        }
    }

    /// Removes a stopped member from the network.
    pub fn forget(&self, id: u64) {
        self.set_peers(id, None);
    }

    fn set_peers(&self, id: u64, peers: Option<(RaftPeerService, Handle)>) {
        let mut members = self.peers.lock();
        match peers {
            Some(peers) => members.insert(id, peers),
            None => members.remove(&id),
        };
        drop(members);
        self.changed.notify_waiters();
    }
}

struct TestTransport {
    net: Arc<TestNetwork>,
    from: u64,
}

impl TestTransport {
    async fn call<T: Send + 'static, F>(
        &self,
        to: &RaftMember,
        call: impl FnOnce(RaftPeerService) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>> + Send + 'static,
    {
        self.net.travel(self.from, to.id).await;
        if self.net.is_blocked(self.from, to.id) {
            std::future::pending::<()>().await;
        }
        // A request that was never sent certainly had no effect.
        let (peers, handle) =
            self.net.reach(self.from, to.id).map_err(|status| Status::failed_precondition(status.message()))?;
        let response = handle.spawn(call(peers)).await.map_err(|error| Status::unavailable(error.to_string()))?;
        self.net.travel(self.from, to.id).await;
        // A partition also drops the response.
        self.net.reach(self.from, to.id)?;
        response
    }

    /// Ends a stream with an error when the two members are partitioned.
    fn guard<T: Send + 'static>(
        &self,
        to: u64,
        stream: BoxStream<'static, T>,
    ) -> BoxStream<'static, Result<T, Status>> {
        let net = self.net.clone();
        let from = self.from;
        let is_slow = !net.round_trips.lock().is_empty();
        let stream = if is_slow {
            let net = net.clone();
            stream.map(move |item| net.travel(from, to).map(move |()| item)).buffered(64).boxed()
        } else {
            stream
        };
        let state = Some((stream, net));
        futures::stream::unfold(state, move |state| async move {
            let (mut stream, net) = state?;
            let item = loop {
                let changed = net.changed.notified();
                tokio::pin!(changed);
                changed.as_mut().enable();
                if let Err(status) = net.reach(from, to) {
                    return Some((Err(status), None));
                }
                tokio::select! {
                    item = stream.next() => break item?,
                    () = changed => {}
                }
            };
            Some((Ok(item), Some((stream, net))))
        })
        .boxed()
    }
}

#[async_trait::async_trait]
impl PeerTransport for TestTransport {
    async fn vote(&self, to: &RaftMember, body: Bytes) -> Result<Bytes, Status> {
        self.call(to, |peers| async move { peers.vote(body).await }).await
    }

    async fn heartbeat(&self, to: &RaftMember, body: Bytes) -> Result<Bytes, Status> {
        self.call(to, |peers| async move { peers.heartbeat(body).await }).await
    }

    async fn append(
        &self,
        to: &RaftMember,
        requests: BoxStream<'static, Bytes>,
    ) -> Result<BoxStream<'static, Result<Bytes, Status>>, Status> {
        let (peers, handle) = self.net.reach(self.from, to.id)?;
        let net = self.net.clone();
        let from = self.from;
        let receiver = to.id;
        let requests = requests.then(move |request| {
            let net = net.clone();
            async move {
                net.wait_until_fits(from, receiver, request.len()).await;
                net.transmit(receiver, request.len()).await;
                request
            }
        });
        let _guard = handle.enter();
        let responses = peers.append(self.guard(to.id, requests.boxed()));
        Ok(self.guard(to.id, responses).map(|response| response?).boxed())
    }

    async fn snapshot(&self, to: &RaftMember, chunks: BoxStream<'static, RaftSnapshotChunk>) -> Result<Bytes, Status> {
        let net = self.net.clone();
        let receiver = to.id;
        let chunks = chunks.then(move |chunk| {
            let net = net.clone();
            async move {
                net.transmit(receiver, chunk.data.len()).await;
                *net.sent_snapshots.lock() += usize::from(chunk.last);
                chunk
            }
        });
        let chunks = self.guard(to.id, chunks.boxed());
        self.call(to, |peers| async move { peers.snapshot(chunks).await }).await
    }

    async fn fetch_snapshot(
        &self,
        to: &RaftMember,
        body: Bytes,
    ) -> Result<BoxStream<'static, Result<RaftSnapshotChunk, Status>>, Status> {
        let chunks = self.call(to, |peers| async move { peers.fetch_snapshot(body).await }).await?;
        Ok(self.guard(to.id, chunks).map(|chunk| chunk?).boxed())
    }

    async fn transfer_leader(&self, to: &RaftMember, body: Bytes) -> Result<Bytes, Status> {
        self.call(to, |peers| async move { peers.transfer_leader(body).await }).await
    }

    async fn propose(&self, to: &RaftMember, commands: Vec<Bytes>) -> Result<ForwardedProposalOutcomes, Status> {
        let bytes = commands.iter().map(Bytes::len).sum();
        self.net.wait_until_fits(self.from, to.id, bytes).await;
        self.call(to, |peers| async move { peers.propose(commands).await }).await
    }

    async fn read_index(&self, to: &RaftMember) -> Result<u64, Status> {
        self.call(to, |peers| async move { peers.read_index().await }).await
    }

    async fn echo(&self, to: &RaftMember, body: Bytes) -> Result<(), Status> {
        self.net.wait_until_fits(self.from, to.id, body.len()).await;
        self.net.wait_until_fits(to.id, self.from, body.len()).await;
        *self.net.echoed_bytes.lock() += 2 * body.len();
        self.call(to, |_| async { Ok(()) }).await
    }

    async fn change_membership(&self, to: &RaftMember, change: MembershipChange) -> Result<(), Status> {
        self.call(to, |peers| async move { peers.change_membership(change).await }).await
    }
}

#[derive(Clone, Copy)]
pub enum TestDisk {
    Real,
    Sim,
    /// A simulated disk, with the members running as tasks on the test's runtime, whose clock may be paused.
    Tasks,
}

/// A Raft cluster for tests: members 1 to n, each with its own data directory and, if simulated, its own disk.
pub struct RaftTestCluster {
    pub net: Arc<TestNetwork>,
    pub members: BTreeMap<u64, RaftMemberHandle>,
    pub sims: BTreeMap<u64, SimulatedDisk>,
    disk: TestDisk,
    dir: tempfile::TempDir,
    starts: u64,
    pub tune: fn(&mut Config),
}

pub fn member(id: u64) -> RaftMember {
    RaftMember { id, name: format!("m{id}"), peer_address: format!("m{id}:6444"), api_address: format!("m{id}:6443") }
}

impl RaftTestCluster {
    /// Creates a cluster without starting any member.
    pub fn new(disk: TestDisk) -> Self {
        Self {
            net: Arc::default(),
            members: BTreeMap::new(),
            sims: BTreeMap::new(),
            disk,
            dir: tempfile::tempdir().expect("a temporary directory"),
            starts: 0,
            tune: |_| {},
        }
    }

    /// Starts a cluster of `n` voters.
    pub async fn with_voters(n: u64, disk: TestDisk) -> Self {
        Self::tuned(n, disk, |_| {}).await
    }

    /// Starts a cluster of `n` voters whose configuration `tune` has changed.
    pub async fn tuned(n: u64, disk: TestDisk, tune: fn(&mut Config)) -> Self {
        let mut cluster = Self::new(disk);
        cluster.tune = tune;
        cluster.start(1).await.expect("starts");
        cluster.members[&1].initialize().await.expect("the first member");
        for id in 2..=n {
            cluster.join(id).await;
        }
        cluster
    }

    /// Starts `id` and makes it a voter.
    pub async fn join(&mut self, id: u64) {
        self.start(id).await.expect("starts");
        let leader = self.leader().await;
        self.members[&leader].add_learner(member(id)).await.expect("learner");
        self.members[&leader].promote(id).await.expect("voter");
    }

    pub fn data_dir(&self, id: u64) -> PathBuf {
        self.dir.path().join(id.to_string())
    }

    pub fn config(&mut self, id: u64) -> Config {
        self.starts += 1;
        let seed = self.starts << 32 | id;
        let mut config = Config::new(self.data_dir(id), "cluster", member(id), seed);
        (config.heartbeat_ms, config.election_ms_min, config.election_ms_max) = (100, 500, 1000);
        (self.tune)(&mut config);
        config
    }

    pub async fn start(&mut self, id: u64) -> Result<(), Error> {
        let config = self.config(id);
        let storage: Arc<dyn StorageBackend> = match self.disk {
            TestDisk::Real => RocksDbBackend::new(),
            TestDisk::Sim => Arc::new(self.sims.entry(id).or_default().clone()),
            TestDisk::Tasks => Arc::new(self.sims.entry(id).or_insert_with(SimulatedDisk::non_blocking).clone()),
        };
        let link = Arc::new(TestTransport { net: self.net.clone(), from: id });
        let consensus = match self.disk {
            TestDisk::Real | TestDisk::Sim => start_with_storage(config, link, storage).await?,
            TestDisk::Tasks => start_on_current_runtime(config, link, storage).await?,
        };
        self.net.set_peers(id, Some((consensus.peers(), consensus.runtime().clone())));
        self.members.insert(id, consensus);
        Ok(())
    }

    /// Stops a member as if its process had crashed.
    pub async fn kill(&mut self, id: u64) {
        self.net.set_peers(id, None);
        if let Some(consensus) = self.members.remove(&id) {
            consensus.kill().await;
        }
    }

    pub fn replica(&self, id: u64) -> Replica {
        self.members[&id].replica()
    }

    pub fn state(&self, id: u64) -> Arc<State> {
        self.replica(id).local_state()
    }

    /// Waits until a member satisfies a condition on its leadership.
    pub async fn wait_for_leadership(&self, id: u64, what: &str, holds: impl FnMut(&Leadership) -> bool) -> Leadership {
        let mut leadership = self.replica(id).leadership();
        let found = tokio::time::timeout(TEST_TIMEOUT, leadership.wait_for(holds)).await;
        found.unwrap_or_else(|_| panic!("member {id}: {what}")).expect("running").clone()
    }

    /// Waits until a reachable member is the leader, and returns its id.
    pub async fn leader(&self) -> u64 {
        let waits = self.members.iter().filter(|(id, _)| self.net.reach(**id, **id).is_ok()).map(|(id, member)| {
            let mut leadership = member.replica().leadership();
            Box::pin(async move {
                let _ = leadership.wait_for(|leadership| leadership.leading.is_some()).await;
                *id
            })
        });
        let found = tokio::time::timeout(TEST_TIMEOUT, futures::future::select_all(waits)).await;
        found.expect("a leader").0
    }

    /// Waits until member `id` has applied everything that member `with` has.
    pub async fn catch_up(&self, id: u64, with: u64) {
        let revision = self.state(with).revision();
        let mut applied = self.replica(id).applied();
        let wait = applied.wait_for(|applied| *applied >= revision);
        tokio::time::timeout(TEST_TIMEOUT, wait).await.expect("catches up").expect("running");
    }

    pub fn assert_equal(&self, ids: &[u64]) {
        let states: Vec<_> = ids.iter().map(|id| (self.state(*id).revision(), self.state(*id).hash())).collect();
        assert!(states.windows(2).all(|pair| pair[0] == pair[1]), "{states:?}");
    }
}

pub fn key(name: &str) -> Key {
    Key::new("", "things", "", name)
}

/// Returns a command that creates or replaces the test object `name`.
pub fn put(name: &str, value: &str) -> Command {
    let body = format!("{{\"metadata\":{{\"resourceVersion\":}},\"value\":\"{value}\"}}");
    let split = body.find('}').expect("just written") as u32;
    let header = RecordHeader { uid: format!("uid-{name}"), ..RecordHeader::default() };
    let put = PutObjectOp { key: key(name), header, body: body.into(), split, managed_fields: Bytes::new() };
    Command { ops: vec![StoreTransactionOp::put(put)], ..Command::default() }
}

/// Returns a command that creates the test object `name` and is rejected if it exists.
pub fn create(name: &str) -> Command {
    Command { preconditions: vec![Precondition::absent(key(name))], ..put(name, "new") }
}

pub fn accepted(outcome: Result<CommandOutcome, replica::Error>) -> CommandOutcome {
    let outcome = outcome.expect("an outcome");
    assert_eq!(outcome.rejection, None);
    outcome
}
