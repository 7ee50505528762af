//! The failures of probes and HTTP lifecycle hooks, in the wording of the Kubernetes kubelet.

use std::io;

use tonic::Code;

use crate::spec::env::ContainerEnvError;

/// The reason why a probe is invalid or has failed.
#[derive(Debug, thiserror::Error)]
pub enum ProbeError {
    /// The probe of the container with this name has no handler.
    #[error("missing probe handler for {0}")]
    MissingHandler(String),
    /// The container has no port with this name.
    #[error("port {0:?} not found")]
    PortNotFound(String),
    /// The port number is out of range.
    #[error("invalid port number: {0}")]
    InvalidPort(i32),
    /// The command cannot be expanded.
    #[error(transparent)]
    Command(#[from] ContainerEnvError),
    /// The TCP connection failed.
    #[error("dial tcp {address}: {}", go_error_text(.cause))]
    Dial { address: String, cause: io::Error },
    /// The server does not speak TLS.
    #[error("http: server gave HTTP response to HTTPS client")]
    SchemeMismatch,
    /// The TLS client cannot be configured.
    #[error(transparent)]
    TlsConfig(#[from] rpc::pki::PkiError),
    /// An HTTP request got no response.
    #[error("Get \"{url}\": {cause}")]
    Get { url: String, cause: Box<ProbeError> },
    /// The server kept redirecting.
    #[error("stopped after {0} redirects")]
    TooManyRedirects(usize),
    /// The connection broke, or the response is malformed.
    #[error("{}", go_error_text(.0))]
    Io(#[from] io::Error),
    /// The HTTP/2 exchange failed.
    #[error(transparent)]
    Http2(#[from] hyper::Error),
    /// The header with this name contains a control character.
    #[error("net/http: invalid header field value for {0:?}")]
    InvalidHeader(String),
    /// The host or path cannot be sent with HTTP/2.
    #[error(transparent)]
    InvalidRequest(#[from] http::Error),
    /// A lifecycle hook got no response in time.
    #[error("context deadline exceeded")]
    DeadlineExceeded,
    /// The gRPC address is invalid.
    #[error("{0}")]
    GrpcEndpoint(tonic::transport::Error),
    /// The gRPC connection failed. Kubernetes retries until the timeout, and then reports this.
    #[error("timeout: failed to connect service {address:?} within {seconds}s: context deadline exceeded")]
    GrpcConnect { address: String, seconds: u64 },
    /// The gRPC connection broke.
    #[error("error: health rpc probe failed: {0}")]
    GrpcTransport(tonic::transport::Error),
    /// The health check took longer than this many seconds.
    #[error("timeout: health rpc did not complete within {0}s")]
    GrpcTimeout(u64),
    /// The server has no health service.
    #[error("error: this server does not implement the grpc health protocol (grpc.health.v1.Health): {0}")]
    GrpcUnimplemented(String),
    /// The health check returned an error.
    #[error("error: health rpc probe failed: rpc error: code = {code:?} desc = {message}")]
    GrpcStatus { code: Code, message: String },
    /// The service reports this status.
    #[error("service unhealthy (responded with {0:?})")]
    NotServing(String),
}

impl From<tonic::Status> for ProbeError {
    fn from(status: tonic::Status) -> Self {
        match (status.code(), status.message().to_owned()) {
            (Code::Unimplemented, message) => Self::GrpcUnimplemented(message),
            (code, message) => Self::GrpcStatus { code, message },
        }
    }
}

/// Formats a connection error as Go does.
fn go_error_text(error: &io::Error) -> String {
    let text = match error.kind() {
        io::ErrorKind::ConnectionRefused => "connect: connection refused",
        io::ErrorKind::HostUnreachable => "connect: no route to host",
        io::ErrorKind::NetworkUnreachable => "connect: network is unreachable",
        io::ErrorKind::TimedOut => "i/o timeout",
        io::ErrorKind::UnexpectedEof => "EOF",
        _ => return error.to_string(),
    };
    text.to_owned()
}
