//! Runs a gRPC probe (`grpc.health.v1.Health/Check`), with the same error messages as Kubernetes.

use std::time::Duration;

use http::uri::PathAndQuery;
use tonic::Request;
use tonic::transport::Endpoint;
use tonic_prost::ProstCodec;

use super::error::ProbeError;
use super::http_get;
use crate::util::address::join_host_port;

const CHECK: &str = "/grpc.health.v1.Health/Check";
const SERVING: i32 = 1;

#[derive(Clone, PartialEq, prost::Message)]
struct HealthCheckRequest {
    #[prost(string, tag = "1")]
    service: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct HealthCheckResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}

/// Checks that a gRPC service reports `SERVING` within `timeout`.
///
/// # Errors
/// Fails if the service cannot be reached or does not report `SERVING`.
pub async fn check(host: &str, port: u16, service: &str, timeout: Duration) -> Result<(), ProbeError> {
    let address = join_host_port(host, port);
    let seconds = timeout.as_secs();
    let call = async {
        let endpoint =
            Endpoint::from_shared(format!("http://{address}")).and_then(|to| to.user_agent(http_get::PROBE_USER_AGENT));
        let connected = rpc::channel::connect_plain(endpoint.map_err(ProbeError::GrpcEndpoint)?).await;
        let channel = connected.map_err(|_| ProbeError::GrpcConnect { address: address.clone(), seconds })?;
        let mut client = tonic::client::Grpc::new(channel);
        client.ready().await.map_err(ProbeError::GrpcTransport)?;
        let question = Request::new(HealthCheckRequest { service: service.to_owned() });
        let codec = ProstCodec::<HealthCheckRequest, HealthCheckResponse>::default();
        client.unary(question, PathAndQuery::from_static(CHECK), codec).await.map_err(ProbeError::from)
    };
    let response = tokio::time::timeout(timeout, call).await;
    let health = response.map_err(|_| ProbeError::GrpcTimeout(seconds))??.into_inner();
    if health.status == SERVING {
        return Ok(());
    }
    let status = match health.status {
        0 => "UNKNOWN".to_owned(),
        2 => "NOT_SERVING".to_owned(),
        3 => "SERVICE_UNKNOWN".to_owned(),
        other => other.to_string(),
    };
    Err(ProbeError::NotServing(status))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http_body_util::{BodyExt, Full};
    use hyper::service::service_fn;
    use hyper::{HeaderMap, Response};
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use tokio::net::TcpListener;

    use super::*;

    /// Reports `SERVING` for the default service, `NOT_SERVING` for `db`, and `NotFound` for all others.
    async fn handle_health_check(
        request: hyper::Request<hyper::body::Incoming>,
    ) -> Result<Response<impl hyper::body::Body<Data = Bytes, Error = std::convert::Infallible>>, hyper::Error> {
        assert_eq!(request.uri().path(), CHECK);
        assert!(request.headers()["user-agent"].to_str().expect("text").starts_with(http_get::PROBE_USER_AGENT));
        let question = request.into_body().collect().await?.to_bytes();
        let (health, status) = match &question[5..] {
            b"" => (&[0, 0, 0, 0, 2, 8, 1][..], "0"),
            b"\x0a\x02db" => (&[0, 0, 0, 0, 2, 8, 2][..], "0"),
            _ => (&[][..], "5"),
        };
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", status.parse().expect("a value"));
        trailers.insert("grpc-message", "unknown service".parse().expect("a value"));
        let body = Full::new(Bytes::from_static(health)).with_trailers(async { Some(Ok(trailers)) });
        Ok(Response::builder().header("content-type", "application/grpc").body(body).expect("a response"))
    }

    #[tokio::test]
    async fn health_status_maps_to_kubernetes_messages() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let server = tokio::spawn(async move {
            loop {
                let (client, _) = listener.accept().await.expect("a client");
                let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
                tokio::spawn(server.serve_connection(TokioIo::new(client), service_fn(handle_health_check)));
            }
        });
        let ask = async |service: &str| {
            check("127.0.0.1", port, service, Duration::from_secs(20)).await.map_err(|error| error.to_string())
        };
        assert_eq!(ask("").await, Ok(()));
        assert_eq!(ask("db").await, Err("service unhealthy (responded with \"NOT_SERVING\")".to_owned()));
        let unknown = "error: health rpc probe failed: rpc error: code = NotFound desc = unknown service";
        assert_eq!(ask("other").await, Err(unknown.to_owned()));
        server.abort();
        assert!(server.await.is_err(), "it was ended");
        let gone =
            format!("timeout: failed to connect service \"127.0.0.1:{port}\" within 20s: context deadline exceeded");
        assert_eq!(ask("").await, Err(gone));
    }
}
