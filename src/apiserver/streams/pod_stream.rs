//! Transport-independent types for a stream to a pod: the request to the node, and the messages in each direction.
//!
//! Client framing is in `streams`. The implementation of [`crate::StreamOpener`] carries the stream to the node.
//!
//! **Invariant:** dropping a [`PodStream`] kills its command or closes its connection.

use std::pin::Pin;

use bytes::Bytes;
use futures::Sink;
use futures::stream::BoxStream;

/// The reason why a stream to a node could not be opened or ended early.
#[derive(Clone, Debug, thiserror::Error)]
pub enum StreamError {
    /// The container does not exist, or has not started yet (400).
    #[error("{0}")]
    BadRequest(String),
    /// The node does not know the pod or container (404).
    #[error("{0}")]
    NotFound(String),
    /// The stream is temporarily unavailable; clients retry automatically (503).
    #[error("{0}")]
    Unavailable(String),
    /// A limit on the streams of the node or the master is reached (503).
    #[error("{0}")]
    Overloaded(String),
    /// The master that holds the node's session denied the user access (403).
    #[error("{0}")]
    Forbidden(String),
    /// The node's kubelet cannot be reached, and an immediate retry will not help (500).
    #[error("{0}")]
    Unreachable(String),
    /// The node failed (500).
    #[error("{0}")]
    Internal(String),
}

/// The operation for which a stream to a node is opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PodStreamRequest {
    /// Runs a command in a container (`pods/exec`).
    Exec {
        /// The name of the container.
        container: String,
        /// The program and its arguments.
        command: Vec<String>,
        /// The standard streams that the client uses.
        stdio: RemoteCommandStdio,
    },
    /// Attaches to the main process of a container (`pods/attach`).
    Attach {
        /// The name of the container.
        container: String,
        /// The standard streams that the client uses.
        stdio: RemoteCommandStdio,
    },
    /// One connection to a port of the pod.
    Connect {
        /// The TCP port in the pod.
        port: u16,
        /// Whether to connect to the port with TLS. The server's certificate is not verified.
        tls: bool,
        /// The original proxy request, or `None` if the request was `pods/portforward` of this pod.
        proxy_request: Option<ProxyRequestAttributes>,
    },
    /// One connection to the kubelet's own HTTP API. No pod is involved.
    Node {
        /// The original request to `nodes/proxy`.
        proxy_request: ProxyRequestAttributes,
    },
}

/// Selects the standard streams of an exec or attach session. With a TTY there is no separate stderr.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RemoteCommandStdio {
    /// Whether the client sends standard input.
    pub stdin: bool,
    /// Whether the client receives standard output.
    pub stdout: bool,
    /// Whether the client receives standard error.
    pub stderr: bool,
    /// Whether the process runs in a terminal.
    pub tty: bool,
}

/// The attributes of a request to the `proxy` subresource of a pod, Service or node, so that a relaying master can
/// authorize it again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProxyRequestAttributes {
    /// The Kubernetes verb of the proxy request, such as `get`.
    pub verb: String,
    /// The proxied resource: `pods`, `services` or `nodes`.
    pub resource: String,
    /// The object name as it appears in the URL path, including any scheme and port.
    pub name: String,
}

/// A message from the client to a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PodStreamInput {
    /// Bytes for standard input or for the connected port.
    Data(Bytes),
    /// The client has closed its sending side; no more data follows.
    End,
    /// The client's terminal changed its size, given in characters.
    Resize {
        /// The number of columns.
        width: u16,
        /// The number of rows.
        height: u16,
    },
}

/// A message from a pod to the client. The end of the message stream means that the connection is closed in both
/// directions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PodStreamOutput {
    /// Bytes from standard output or from the connected port.
    Data(Bytes),
    /// Bytes from standard error.
    Stderr(Bytes),
    /// The pod has closed its sending side, but may still read.
    End,
    /// The process exited with this code. No message follows.
    Exit(i32),
}

/// The sending half of a stream to a pod.
pub type PodInputSink = Pin<Box<dyn Sink<PodStreamInput, Error = StreamError> + Send>>;
/// The receiving half of a stream to a pod.
pub type PodOutputStream = BoxStream<'static, Result<PodStreamOutput, StreamError>>;

/// An open bidirectional stream to a pod, for exec, attach or port forwarding.
pub struct PodStream {
    /// Sends messages to the pod.
    pub input: PodInputSink,
    /// Receives messages from the pod.
    pub output: PodOutputStream,
}
