//! gRPC clients for the peer port of other Raft members, and authentication of their calls.
//!
//! There are several connections to each member, one per [`TrafficClass`], so that neither a large append nor a
//! snapshot delays a heartbeat.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use rustls::ClientConfig;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::channel::{GrpcChannelConfig, PING_INTERVAL};
use crate::identity::AuthenticatedCertIdentity;
use crate::pb::peer_client::PeerClient;
use crate::pki::PeerSubject;
use crate::tls::ReloadableTlsConfig;
use crate::transport::{ByteStreamTransport, CONNECT_TIMEOUT};
use crate::version;

const API_ADDRESS: &str = "hactl-api-address";
const CLUSTER: &str = "hactl-cluster";
const EPOCH: &str = "hactl-epoch";
const MEMBER: &str = "hactl-member";
const REMOVED: &str = "hactl-removed";
const WIRE: &str = "hactl-wire";
const WIRE_NEEDS: &str = "hactl-wire-needs";
const KEEP_ALIVE: Duration = Duration::from_secs(5);
/// Maximum size of a peer message, in bytes. It exceeds the largest batch of commands, which stays below 8 MiB.
const MAX_MESSAGE_BYTES: usize = 16 << 20;

/// The kind of traffic to another Raft member. Each kind has its own connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TrafficClass {
    /// Raft votes and heartbeats.
    Heartbeat,
    /// Raft log replication (AppendEntries with entries).
    Append,
    /// Raft snapshot transfers.
    Snapshot,
    /// Forwarded proposals, read index requests and status calls.
    General,
    /// Relayed streams of nodes, such as exec and logs. They are as fast as their reader, so the other end serves them
    /// separately from all other traffic.
    Relay,
    /// Readings of the wall clock, which any delay makes less precise.
    Clock,
    /// Full-sized probes, which stall their connection on a path that drops large packets.
    Echo,
}

/// The identity of the local Raft member, as its certificate states it.
pub type LocalPeerName = PeerSubject;

/// A gRPC client for another member's peer port, which identifies the caller in every call.
pub type PeerRpcClient = PeerClient<InterceptedService<Channel, PeerMetadataInterceptor>>;

/// A gRPC interceptor that adds the cluster ID, epoch, member ID and wire version to the metadata of every peer call.
#[derive(Clone, Debug)]
pub struct PeerMetadataInterceptor {
    cluster_id: MetadataValue<Ascii>,
    epoch: MetadataValue<Ascii>,
    member: MetadataValue<Ascii>,
}

impl PeerMetadataInterceptor {
    fn new(me: &LocalPeerName) -> Self {
        // A cluster ID is a UUID. An ID that is not valid metadata is sent as empty, which the other side rejects.
        let cluster_id = me.cluster_id.parse().unwrap_or_else(|_| MetadataValue::from_static(""));
        Self { cluster_id, epoch: me.epoch.into(), member: me.member.into() }
    }
}

impl Interceptor for PeerMetadataInterceptor {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let metadata = request.metadata_mut();
        metadata.insert(CLUSTER, self.cluster_id.clone());
        metadata.insert(EPOCH, self.epoch.clone());
        metadata.insert(MEMBER, self.member.clone());
        metadata.insert(WIRE, version::WIRE.into());
        metadata.insert(WIRE_NEEDS, version::OLDEST.into());
        Ok(request)
    }
}

/// The gRPC channel for each member and traffic class, with the address that it connects to.
type PeerChannels = BTreeMap<(u64, TrafficClass), (String, Channel)>;

/// A pool of gRPC clients for the other Raft members. It is cheap to clone.
#[derive(Clone)]
pub struct PeerPool {
    transport: Arc<dyn ByteStreamTransport>,
    tls: ReloadableTlsConfig<ClientConfig>,
    me: Arc<LocalPeerName>,
    channels: Arc<Mutex<PeerChannels>>,
    /// For each member, the token that closes all connections to it.
    cancel_tokens: Arc<Mutex<BTreeMap<u64, CancellationToken>>>,
    /// The highest cluster epoch that another member has reported.
    highest_epoch: Arc<watch::Sender<u64>>,
    /// The API address of a master of a later epoch, if one has named it.
    successor: Arc<Mutex<Option<String>>>,
    /// The time of the last request or response from each member.
    last_contact: Arc<Mutex<BTreeMap<u64, Instant>>>,
}

impl PeerPool {
    /// Creates an empty client pool. `tls` comes from [`crate::tls::peer_client`].
    pub fn new(
        transport: Arc<dyn ByteStreamTransport>,
        tls: impl Into<ReloadableTlsConfig<ClientConfig>>,
        me: LocalPeerName,
    ) -> Self {
        Self {
            transport,
            tls: tls.into(),
            me: Arc::new(me),
            channels: Arc::default(),
            cancel_tokens: Arc::default(),
            highest_epoch: Arc::new(watch::Sender::new(0)),
            successor: Arc::default(),
            last_contact: Arc::default(),
        }
    }

    /// Returns the identity of the local member.
    pub fn local_name(&self) -> &LocalPeerName {
        &self.me
    }

    /// Returns a client for member `id` at `address` (`host:port`). It connects on the first call and after a failure,
    /// and all callers of a traffic class share the connection. Call this in the runtime that should drive the
    /// connection.
    pub fn client(&self, id: u64, address: &str, lane: TrafficClass) -> PeerRpcClient {
        let mut channels = self.channels.lock();
        let channel = match channels.get(&(id, lane)) {
            Some((known, channel)) if known == address => channel.clone(),
            _ => {
                let name = PeerSubject::dns(&self.me.cluster_id, id);
                let severed = self.lock_cancel_tokens().entry(id).or_default().clone();
                let channel =
                    GrpcChannelConfig { bulk: lane == TrafficClass::Relay, ..self.target(address, name, severed) }
                        .connect_lazy();
                channels.insert((id, lane), (address.to_owned(), channel.clone()));
                channel
            }
        };
        self.client_for_channel(channel)
    }

    /// Returns a client for whichever member of the cluster now has this address. The connection closes when the client
    /// is dropped.
    pub fn client_by_address(&self, address: &str) -> PeerRpcClient {
        let name = PeerSubject::any_dns(&self.me.cluster_id);
        self.client_for_channel(self.target(address, name, CancellationToken::new()).connect_lazy())
    }

    fn lock_cancel_tokens(&self) -> MutexGuard<'_, BTreeMap<u64, CancellationToken>> {
        self.cancel_tokens.lock()
    }

    fn target(&self, address: &str, name: String, severed: CancellationToken) -> GrpcChannelConfig {
        GrpcChannelConfig {
            transport: self.transport.clone(),
            tls: self.tls.clone(),
            address: address.to_owned(),
            name,
            connect_timeout: CONNECT_TIMEOUT,
            ping_interval: PING_INTERVAL,
            keep_alive: KEEP_ALIVE,
            bulk: false,
            cancel: severed,
        }
    }

    fn client_for_channel(&self, channel: Channel) -> PeerRpcClient {
        PeerClient::with_interceptor(channel, PeerMetadataInterceptor::new(&self.me))
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES)
    }

    /// Records the epoch that another member reported when it rejected a call, if it did.
    pub fn record_rejection(&self, status: &Status) {
        if let Some(epoch) = epoch_of(status) {
            self.record_epoch(epoch);
        }
    }

    /// Records that the cluster has reached `epoch`.
    pub fn record_epoch(&self, epoch: u64) {
        self.highest_epoch.send_if_modified(|highest| std::mem::replace(highest, epoch.max(*highest)) < epoch);
    }

    /// Records a call whose certificate is of `epoch`, and the address in [`with_api_address`] if that epoch is later.
    pub fn record_call(&self, epoch: u64, metadata: &MetadataMap) {
        if let Some(address) = metadata.get(API_ADDRESS).and_then(|value| value.to_str().ok())
            && epoch > self.me.epoch
        {
            *self.successor.lock() = Some(address.to_owned());
        }
        self.record_epoch(epoch);
    }

    /// Returns the API address of a master of a later epoch, if one has named it.
    pub fn successor(&self) -> Option<String> {
        self.successor.lock().clone()
    }

    /// Subscribes to the highest cluster epoch that another member has reported, which is 0 if none has.
    pub fn highest_epoch(&self) -> watch::Receiver<u64> {
        self.highest_epoch.subscribe()
    }

    /// Records that member `id` has just sent a request or response.
    pub fn record_contact(&self, id: u64) {
        self.last_contact.lock().insert(id, Instant::now());
    }

    /// Returns the time since the last request or response from member `id`; `None` if there was none since this
    /// process started.
    pub fn since_last_contact(&self, id: u64) -> Option<Duration> {
        let heard = self.last_contact.lock();
        heard.get(&id).map(|at| at.elapsed())
    }

    /// Closes all connections to a member that has left the cluster, including their open streams.
    pub fn forget(&self, id: u64) {
        let mut channels = self.channels.lock();
        channels.retain(|(member, _), _| *member != id);
        if let Some(severed) = self.lock_cancel_tokens().remove(&id) {
            severed.cancel();
        }
        self.last_contact.lock().remove(&id);
    }
}

/// Wraps a message for a master of an earlier epoch, which rejects it but remembers where it can rejoin.
pub fn with_api_address<T>(message: T, address: &str) -> Request<T> {
    let mut request = Request::new(message);
    // An address that is not valid metadata could not be connected to either.
    if let Ok(address) = address.parse() {
        request.metadata_mut().insert(API_ADDRESS, address);
    }
    request
}

/// Authenticates a call on the peer port and returns the caller's member ID. The certificate and the metadata must name
/// the same member of this cluster and epoch. The certificate's epoch may be older, because it is renewed only some
/// time after a recovery.
///
/// # Errors
/// `PERMISSION_DENIED` with a description of the mismatch, or `FAILED_PRECONDITION` if the wire versions are
/// incompatible.
pub fn check(
    metadata: &MetadataMap,
    identity: &AuthenticatedCertIdentity,
    cluster_id: &str,
    epoch: u64,
) -> Result<u64, Status> {
    let denied = |message: String| Err(Status::permission_denied(message));
    let AuthenticatedCertIdentity::Peer { cluster_id: theirs, epoch: certified, member } = identity else {
        return denied(format!("{identity} is not a master; this port is for masters only"));
    };
    if theirs != cluster_id {
        return denied(format!("you belong to cluster {theirs}, this is {cluster_id}"));
    }
    let header = |name| metadata.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    if header(CLUSTER) != cluster_id {
        return denied(format!("you ask for cluster `{}`, this is {cluster_id}", header(CLUSTER)));
    }
    if header(MEMBER).parse() != Ok(*member) {
        return denied(format!("you claim to be member `{}`, your certificate says {member}", header(MEMBER)));
    }
    let number = |name| header(name).parse().unwrap_or_default();
    version::check(&format!("member {member}"), number(WIRE), number(WIRE_NEEDS))?;
    if header(EPOCH).parse() != Ok(epoch) || *certified > epoch {
        let mut status =
            Status::permission_denied(format!("you are in epoch `{}`, this cluster in {epoch}", header(EPOCH)));
        status.metadata_mut().insert(EPOCH, epoch.into());
        return Err(status);
    }
    Ok(*member)
}

/// Returns the error for a call from a member that was permanently removed from the cluster.
pub fn removed(member: u64) -> Status {
    let mut status = Status::permission_denied(format!(
        "member {member} was removed from this cluster; `hactl cluster replace` on its machine makes it a new member"
    ));
    status.metadata_mut().insert(REMOVED, member.into());
    status
}

/// Returns true if `status` says that `member` was removed from the cluster.
pub fn is_removed(status: &Status, member: u64) -> bool {
    let named = status.metadata().get(REMOVED).and_then(|value| value.to_str().ok()?.parse().ok());
    named == Some(member)
}

/// Returns the other member's epoch, if `status` rejects a call because of an epoch mismatch.
pub fn epoch_of(status: &Status) -> Option<u64> {
    status.metadata().get(EPOCH)?.to_str().ok()?.parse().ok()
}
