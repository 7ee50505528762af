//! The messages between supervisor and server, on a unix stream socket.
//!
//! The handshake is one version byte that carries the listening sockets (`SCM_RIGHTS`), then a
//! [`DataplaneStateMessage`], then one byte for each listening socket of a node port. It is the only part that
//! different builds exchange, so its fields are append-only. [`SupervisorMessage`] and
//! [`DataplaneActivityReport`] pass only between processes of one binary. Every message is protobuf behind a 32-bit
//! length. The only thing that the server sends unasked is the byte [`REPORT_READY`], between two messages.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::IpAddr;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::sync::Arc;

use base::task::blocking;
use edge::last_choices::LastChoices;
use imbl::ordmap::DiffItem;
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};
use objects::ip::IpFamily;
use prost::Message;
use rpc::pb;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::UnixStream;
use tokio::sync::watch;

use super::listeners::DataplaneListeners;
use crate::feed::network_state::NetworkState;
use crate::floating::FloatingIpState;
use crate::ports::{NodePorts, ServiceHostPort};
use crate::reachability::{Observations, Suspects};

const HANDSHAKE_VERSION: u8 = 1;
/// Asks the supervisor to fetch a report now. No valid length begins with this byte.
pub const REPORT_READY: u8 = 0xff;
/// Twice the limit of a message of the feed.
const MAX_MESSAGE_BYTES: usize = 512 << 20;
/// Leaves space for sockets that a later version may add.
const MAX_DESCRIPTORS: usize = 32;

/// Identifies the node that a server works for. The sockets and the state of another node's server are never reused.
#[derive(Clone, PartialEq, Message)]
pub struct DataplaneNodeIdentity {
    /// ID of the cluster that the node belongs to.
    #[prost(string, tag = "1")]
    pub cluster_id: String,
    /// Name of the Node object.
    #[prost(string, tag = "2")]
    pub node_name: String,
    /// The inode number of the network namespace.
    #[prost(uint64, tag = "3")]
    pub network_namespace: u64,
}

/// The wire form of [`DataplaneHandoverState`].
#[derive(Message)]
struct DataplaneStateMessage {
    #[prost(message, required, tag = "1")]
    node: DataplaneNodeIdentity,
    #[prost(string, tag = "2")]
    binary: String,
    #[prost(message, required, tag = "3")]
    view: pb::FeedUpdate,
    #[prost(message, repeated, tag = "4")]
    node_ports: Vec<ServicePortsMessage>,
    #[prost(message, required, tag = "5")]
    floating: FloatingIpMessage,
    /// How many sockets follow this message.
    #[prost(uint64, tag = "6")]
    node_port_sockets: u64,
    #[prost(message, required, tag = "7")]
    suspects: SuspectsMessage,
    #[prost(string, tag = "8")]
    table: String,
}

/// The wire form of [`Suspects`].
#[derive(Message)]
pub struct SuspectsMessage {
    #[prost(string, repeated, tag = "1")]
    nodes: Vec<String>,
    #[prost(message, required, tag = "2")]
    last_choices: LastChoices,
}

/// All node ports of one Service; none when it has lost them.
#[derive(Message)]
pub struct ServicePortsMessage {
    #[prost(string, tag = "1")]
    service: String,
    #[prost(message, repeated, tag = "2")]
    ports: Vec<NodePortMessage>,
}

#[derive(Message)]
struct NodePortMessage {
    #[prost(enumeration = "pb::Protocol", tag = "1")]
    protocol: i32,
    #[prost(uint32, tag = "2")]
    number: u32,
    /// Empty for a health check port.
    #[prost(string, tag = "3")]
    target: String,
    #[prost(bool, tag = "4")]
    is_ipv6: bool,
}

/// The wire form of [`FloatingIpState`]. IPv4 addresses are numbers, and IPv6 addresses are text.
#[derive(Message)]
pub struct FloatingIpMessage {
    #[prost(fixed32, repeated, tag = "1")]
    held: Vec<u32>,
    #[prost(btree_map = "fixed32, string", tag = "2")]
    rejected: std::collections::BTreeMap<u32, String>,
    #[prost(string, repeated, tag = "3")]
    secondary_held: Vec<String>,
    #[prost(btree_map = "string, string", tag = "4")]
    secondary_rejected: std::collections::BTreeMap<String, String>,
}

/// A message from the supervisor with the changes since its previous one. The dataplane responds with one
/// [`DataplaneActivityReport`].
#[derive(Message)]
pub struct SupervisorMessage {
    /// The changes to the network state; absent if there are none.
    #[prost(message, optional, tag = "1")]
    pub view: Option<pb::FeedUpdate>,
    /// The Services whose node ports have changed.
    #[prost(message, repeated, tag = "2")]
    pub node_ports: Vec<ServicePortsMessage>,
    /// Whether a master currently keeps the network state up to date.
    #[prost(bool, tag = "3")]
    pub feed_is_current: bool,
    /// The report must contain the Ingress request counts.
    #[prost(bool, tag = "4")]
    pub collect_requests: bool,
    /// Whether the dataplane should buffer debug log lines too.
    #[prost(bool, tag = "5")]
    pub debug_log: bool,
    /// Whether the supervisor's process has yet to apply the node's rules and routes.
    #[prost(bool, tag = "6")]
    pub rules_are_pending: bool,
    /// Whether pods that other nodes take for Ready are still starting after a reboot.
    #[prost(bool, tag = "7")]
    pub is_starting: bool,
    /// Whether the node can forward IPv6 traffic; absent if the supervisor does not know.
    #[prost(bool, optional, tag = "8")]
    pub has_ipv6: Option<bool>,
    /// The pods' MTU in bytes; absent if the supervisor does not know it.
    #[prost(uint32, optional, tag = "9")]
    pub mtu: Option<u32>,
}

/// A message from the dataplane to its supervisor with its activity since the previous report.
#[derive(Message)]
pub struct DataplaneActivityReport {
    /// Problems for the supervisor to log and record as Events.
    #[prost(message, repeated, tag = "1")]
    pub problems: Vec<pb::ProxyWarning>,
    /// Log lines for the supervisor to write.
    #[prost(message, repeated, tag = "2")]
    pub log: Vec<DataplaneLogLine>,
    /// The Ingress proxy's traffic counts, if the update requested them.
    #[prost(message, repeated, tag = "3")]
    pub requests: Vec<pb::Flow>,
    /// Number of DNS queries since the previous report.
    #[prost(uint64, tag = "4")]
    pub dns_queries: u64,
    /// Number of failed upstream DNS queries since the previous report.
    #[prost(uint64, tag = "5")]
    pub dns_upstream_failures: u64,
    /// The state of the floating addresses; absent if it has not changed.
    #[prost(message, optional, tag = "6")]
    pub floating: Option<FloatingIpMessage>,
    /// The nodes to route around; absent if they have not changed.
    #[prost(message, optional, tag = "7")]
    pub suspects: Option<SuspectsMessage>,
    /// The edge's responses by rule and status, if the update requested the traffic counts.
    #[prost(message, repeated, tag = "8")]
    pub responses: Vec<edge::protocol::Responses>,
    /// Whether the edge process serves, or is not needed.
    #[prost(bool, tag = "9")]
    pub edge_is_ready: bool,
    /// Why the edge process keeps failing, if it does.
    #[prost(string, optional, tag = "10")]
    pub edge_failure: Option<String>,
    /// The current findings of the probe mesh.
    #[prost(message, required, tag = "11")]
    pub observations: Observations,
}

/// One line for the supervisor's log.
#[derive(Message)]
pub struct DataplaneLogLine {
    /// The log level, as [`tracing::Level`] prints it.
    #[prost(string, tag = "1")]
    pub level: String,
    /// The log message, followed by its fields.
    #[prost(string, tag = "2")]
    pub text: String,
}

/// The state that a new dataplane process needs to take over from the previous one.
#[derive(Clone, Default)]
pub struct DataplaneHandoverState {
    /// The node that the dataplane serves.
    pub node: DataplaneNodeIdentity,
    /// Identifies the executable file that the server runs.
    pub binary: String,
    /// The network state that the dataplane serves from.
    pub view: NetworkState,
    /// The node ports that the dataplane holds.
    pub node_ports: NodePorts,
    /// The floating addresses that this node holds or cannot use.
    pub floating: FloatingIpState,
    /// The nodes that this node routes around.
    pub suspects: Suspects,
    /// Name of the node's nftables table.
    pub table: String,
    /// The listening sockets of node ports. Whoever does not serve them must drop them, or their clients would wait
    /// forever.
    pub node_port_sockets: Vec<Arc<OwnedFd>>,
}

impl From<&FloatingIpState> for FloatingIpMessage {
    fn from(floating: &FloatingIpState) -> Self {
        let mut message = Self::default();
        for address in &floating.held {
            match address {
                IpAddr::V4(address) => message.held.push(address.to_bits()),
                IpAddr::V6(address) => message.secondary_held.push(address.to_string()),
            }
        }
        for (address, why) in &floating.rejected {
            match address {
                IpAddr::V4(address) => message.rejected.insert(address.to_bits(), why.clone()),
                IpAddr::V6(address) => message.secondary_rejected.insert(address.to_string(), why.clone()),
            };
        }
        message
    }
}

impl From<FloatingIpMessage> for FloatingIpState {
    fn from(message: FloatingIpMessage) -> Self {
        let from_bits = |bits: u32| IpAddr::V4(bits.into());
        let parse = |text: String| text.parse::<IpAddr>().ok();

        let mut state = Self::default();
        state.held.extend(message.held.into_iter().map(from_bits));
        state.held.extend(message.secondary_held.into_iter().filter_map(parse));
        state.rejected.extend(message.rejected.into_iter().map(|(bits, why)| (from_bits(bits), why)));
        state
            .rejected
            .extend(message.secondary_rejected.into_iter().filter_map(|(text, why)| Some((parse(text)?, why))));
        state
    }
}

impl From<&Suspects> for SuspectsMessage {
    fn from(suspects: &Suspects) -> Self {
        Self { nodes: suspects.iter().map(str::to_owned).collect(), last_choices: suspects.last_choices().clone() }
    }
}

impl From<SuspectsMessage> for Suspects {
    fn from(message: SuspectsMessage) -> Self {
        Self::from_iter(message.nodes).with_last_choices(message.last_choices)
    }
}

/// Returns the changes that turn `old` into `new`, at a cost proportional to their number.
pub fn diff_node_ports(old: &NodePorts, new: &NodePorts) -> Vec<ServicePortsMessage> {
    let encode = |port: &ServiceHostPort| NodePortMessage {
        protocol: port.protocol.into(),
        number: port.number.into(),
        is_ipv6: port.family == IpFamily::V6,
        target: port.target.map(|target| target.to_string()).unwrap_or_default(),
    };
    let changes = old.diff(new).map(|change| match change {
        DiffItem::Add(service, ports) | DiffItem::Update { new: (service, ports), .. } => {
            ServicePortsMessage { service: service.clone(), ports: ports.iter().map(encode).collect() }
        }
        DiffItem::Remove(service, _) => ServicePortsMessage { service: service.clone(), ports: Vec::new() },
    });
    changes.collect()
}

/// Applies the result of [`diff_node_ports`].
pub fn patch_node_ports(all: &mut NodePorts, changes: Vec<ServicePortsMessage>) {
    let decode = |port: &NodePortMessage| {
        Some(ServiceHostPort {
            family: if port.is_ipv6 { IpFamily::V6 } else { IpFamily::V4 },
            protocol: port.protocol(),
            number: port.number.try_into().ok()?,
            target: port.target.parse().ok(),
        })
    };
    for ServicePortsMessage { service, ports } in changes {
        if ports.is_empty() {
            all.remove(&service);
        } else {
            all.insert(service, ports.iter().filter_map(decode).collect());
        }
    }
}

/// Writes one message. Not cancellation safe.
pub async fn send(stream: &mut UnixStream, message: &impl Message) -> io::Result<()> {
    send_bytes(stream, &message.encode_to_vec()).await
}

async fn send_bytes(stream: &mut UnixStream, bytes: &[u8]) -> io::Result<()> {
    stream.write_u32(bytes.len().try_into().map_err(io::Error::other)?).await?;
    stream.write_all(bytes).await
}

/// Reads one message. Not cancellation safe.
pub async fn receive<M: Message + Default>(stream: &mut UnixStream) -> io::Result<M> {
    Ok(M::decode(&*receive_bytes(stream).await?)?)
}

/// Reads the supervisor's next message, and asks for it once if `suspects` changes first. Not cancellation safe.
pub async fn receive_update(
    stream: &mut UnixStream,
    mut suspects: watch::Receiver<Suspects>,
) -> io::Result<SupervisorMessage> {
    let (mut reader, mut writer) = stream.split();
    let mut receiving = std::pin::pin!(receive_bytes(&mut reader));
    let bytes = tokio::select! {
        bytes = &mut receiving => bytes?,
        Ok(()) = suspects.changed() => {
            writer.write_u8(REPORT_READY).await?;
            receiving.await?
        }
    };
    Ok(SupervisorMessage::decode(&*bytes)?)
}

async fn receive_bytes(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut length = stream.read_u32().await?;
    // The server's request has crossed the supervisor's message. The report that follows has the news.
    if length.to_be_bytes()[0] == REPORT_READY {
        length = (length << 8) | u32::from(stream.read_u8().await?);
    }

    let length = length as usize;
    if length > MAX_MESSAGE_BYTES {
        return Err(io::Error::other(format!("a message of {length} bytes exceeds the limit")));
    }
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}

/// Passes duplicates of the sockets, and the state, to the other process.
pub async fn send_handshake(
    stream: &mut UnixStream,
    listeners: &DataplaneListeners,
    state: DataplaneHandoverState,
) -> io::Result<()> {
    send_descriptors(stream, &listeners.descriptors()).await?;
    let node_port_sockets = state.node_port_sockets;
    let count = node_port_sockets.len() as u64;
    let encoded = blocking(move || {
        let snapshot = DataplaneStateMessage {
            node: state.node,
            binary: state.binary,
            view: state.view.to_update(),
            node_ports: diff_node_ports(&NodePorts::new(), &state.node_ports),
            floating: (&state.floating).into(),
            node_port_sockets: count,
            suspects: (&state.suspects).into(),
            table: state.table,
        };
        snapshot.encode_to_vec()
    });
    send_bytes(stream, &encoded.await).await?;
    for socket in node_port_sockets {
        send_descriptors(stream, &[socket.as_raw_fd()]).await?;
    }
    Ok(())
}

/// Writes the version byte, which carries the descriptors.
async fn send_descriptors(stream: &UnixStream, descriptors: &[RawFd]) -> io::Result<()> {
    let send = || {
        let byte = [IoSlice::new(&[HANDSHAKE_VERSION])];
        let rights = [ControlMessage::ScmRights(descriptors)];
        Ok(sendmsg::<()>(stream.as_raw_fd(), &byte, &rights, MsgFlags::MSG_NOSIGNAL, None)?)
    };
    stream.async_io(Interest::WRITABLE, send).await.map(drop)
}

/// Receives what [`send_handshake`] sent.
///
/// # Errors
/// When the other process has closed the connection, or speaks another version of the handshake.
pub async fn receive_handshake(stream: &mut UnixStream) -> io::Result<(DataplaneListeners, DataplaneHandoverState)> {
    let socket = stream.as_raw_fd();
    let (version, descriptors) = stream.async_io(Interest::READABLE, || receive_descriptors(socket)).await?;
    if version != HANDSHAKE_VERSION {
        return Err(io::Error::other(format!("handshake version {version} is not supported")));
    }
    let listeners = DataplaneListeners::from_descriptors(descriptors)?;
    let bytes = receive_bytes(stream).await?;
    let decoded = blocking(move || {
        let DataplaneStateMessage {
            node,
            binary,
            view,
            node_ports: ports,
            floating,
            node_port_sockets,
            suspects,
            table,
        } = DataplaneStateMessage::decode(&*bytes)?;
        let view = NetworkState::default().updated(view)?;
        let mut state = DataplaneHandoverState { node, binary, view, floating: floating.into(), ..Default::default() };
        patch_node_ports(&mut state.node_ports, ports);
        state.suspects = suspects.into();
        state.table = table;
        io::Result::Ok((state, node_port_sockets))
    });
    let (mut state, node_port_sockets) = decoded.await?;
    for _ in 0..node_port_sockets {
        let (_, descriptors) = stream.async_io(Interest::READABLE, || receive_descriptors(socket)).await?;
        state.node_port_sockets.extend(descriptors.into_iter().map(Arc::new));
    }
    Ok((listeners, state))
}

/// Reads one byte and the descriptors that it carries.
fn receive_descriptors(socket: RawFd) -> io::Result<(u8, Vec<OwnedFd>)> {
    let mut byte = [0];
    let mut control = nix::cmsg_space!([RawFd; MAX_DESCRIPTORS]);
    let mut buffers = [IoSliceMut::new(&mut byte)];
    let message = recvmsg::<()>(socket, &mut buffers, Some(&mut control), MsgFlags::MSG_CMSG_CLOEXEC)?;
    if message.bytes == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let mut descriptors = Vec::new();
    for control in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(received) = control {
            // SAFETY: the kernel has just created these descriptors for this process, so nothing else owns them.
            descriptors.extend(received.into_iter().map(|descriptor| unsafe { OwnedFd::from_raw_fd(descriptor) }));
        }
    }
    Ok((byte[0], descriptors))
}
