//! The messages between the dataplane and the edge, on a unix stream socket. Both run the same binary.
//!
//! The dataplane sends a [`Setup`] and then [`Update`]s. The edge sends a [`Report`] at least once a second, whose
//! contents the dataplane must not trust.

use std::io;

use prost::Message;
use rpc::pb;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// The reasons of the problems that the edge may report about its node.
pub const NODE_REASONS: [&str; 4] = ["AccessLogFailed", "IngressFailed", "IngressOverloaded", "ProxyHeaderMissing"];

/// The first message to the edge.
#[derive(Message)]
pub struct Setup {
    /// The listening sockets of each IP family, IPv4 first.
    #[prost(message, repeated, tag = "1")]
    pub listeners: Vec<Listeners>,
    /// The UDP port of the cluster's DNS server, at the address of the first sockets.
    #[prost(uint32, tag = "3")]
    pub dns_port: u32,
    /// The resident memory at which the process is killed, in bytes.
    #[prost(uint64, tag = "4")]
    pub memory_limit: u64,
}

/// The inherited descriptors of the listening sockets on one gateway address of the node.
#[derive(Message)]
pub struct Listeners {
    /// The socket for HTTP.
    #[prost(int32, tag = "1")]
    pub http: i32,
    /// The socket for HTTPS.
    #[prost(int32, tag = "2")]
    pub https: i32,
    /// The socket for all ports of all Gateways.
    #[prost(int32, tag = "3")]
    pub gateway: i32,
}

/// A change of what the edge must serve.
#[derive(Message)]
pub struct Update {
    /// The changed items of the network feed.
    #[prost(message, repeated, tag = "1")]
    pub entries: Vec<pb::FeedEntry>,
    /// The names of all nodes to route around.
    #[prost(string, repeated, tag = "2")]
    pub suspects: Vec<String>,
    /// Whether the edge must stop accepting connections, and exit after the last one.
    #[prost(bool, tag = "3")]
    pub drain: bool,
    /// All nodes that are a last choice.
    #[prost(message, required, tag = "4")]
    pub last_choices: crate::last_choices::LastChoices,
}

/// The activity of the edge since its previous report. It also proves that all of its threads make progress.
#[derive(Message)]
pub struct Report {
    /// Whether the edge has its routes and accepts connections.
    #[prost(bool, tag = "1")]
    pub is_ready: bool,
    /// The traffic of each pod.
    #[prost(message, repeated, tag = "2")]
    pub flows: Vec<pb::Flow>,
    /// The responses of each rule.
    #[prost(message, repeated, tag = "3")]
    pub responses: Vec<Responses>,
    /// Problems to log and to record as Events.
    #[prost(message, repeated, tag = "4")]
    pub problems: Vec<pb::ProxyWarning>,
    /// The IP addresses of the pods that seem slow to respond.
    #[prost(string, repeated, tag = "5")]
    pub hints: Vec<String>,
    /// Whole lines for the access log.
    #[prost(string, tag = "6")]
    pub access_log: String,
}

/// The responses of one rule with one status. The names are empty for requests that matched no rule.
#[derive(Clone, Message)]
pub struct Responses {
    /// The feed key of the route.
    #[prost(string, tag = "1")]
    pub route: String,
    /// The rule's host.
    #[prost(string, tag = "2")]
    pub host: String,
    /// The rule's path.
    #[prost(string, tag = "3")]
    pub path: String,
    /// The HTTP status; 499 if the client left before it, as in nginx.
    #[prost(uint32, tag = "4")]
    pub status: u32,
    /// The number of responses.
    #[prost(uint64, tag = "5")]
    pub count: u64,
    /// The total time until they began, in microseconds.
    #[prost(uint64, tag = "6")]
    pub latency_us: u64,
}

/// Writes one message behind its 32-bit length. Not cancellation safe.
///
/// # Errors
/// Fails if the other process has closed the connection.
pub async fn send(stream: &mut (impl AsyncWrite + Unpin), message: &impl Message) -> io::Result<()> {
    let length = u32::try_from(message.encoded_len()).map_err(io::Error::other)?;
    let mut bytes = length.to_be_bytes().to_vec();
    message.encode(&mut bytes)?;
    stream.write_all(&bytes).await
}

/// Reads one message. Not cancellation safe.
///
/// # Errors
/// Fails if the connection ends, or the message is malformed or exceeds `max_bytes`.
pub async fn receive<M: Message + Default>(stream: &mut (impl AsyncRead + Unpin), max_bytes: u32) -> io::Result<M> {
    let length = stream.read_u32().await?;
    if length > max_bytes {
        return Err(io::Error::other(format!("a message of {length} bytes exceeds the limit")));
    }
    let mut bytes = vec![0; length as usize];
    stream.read_exact(&mut bytes).await?;
    Ok(M::decode(&*bytes)?)
}
