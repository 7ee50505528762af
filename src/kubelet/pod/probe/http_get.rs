//! Sends an HTTP GET request as Kubernetes does for probes and lifecycle hooks: certificates are not verified, and
//! redirects are followed only on the same host.
//!
//! The caller applies the timeout and interprets the response.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::Uri;
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1 as core;
use tokio::net::TcpStream;
use tokio_util::task::AbortOnDropHandle;

use super::error::ProbeError;

/// Timeout for a TLS connection. It is longer than any caller's own timeout should be.
const TLS_TIMEOUT: Duration = Duration::from_secs(300);
const REDIRECTS_MAX: usize = 10;
/// Maximum size of a response body that is read, in bytes.
const MAX_BODY_BYTES: usize = 10 * 1024;

/// The `User-Agent` header of HTTP and gRPC probes, as in Kubernetes.
pub const PROBE_USER_AGENT: &str = "kube-probe/1.36";
/// The `User-Agent` header of HTTP lifecycle hooks, as in Kubernetes.
pub const HOOK_USER_AGENT: &str = "kube-lifecycle/1.36";

/// The HTTP GET request of a probe or lifecycle hook.
#[derive(Debug, Clone, PartialEq)]
pub struct HttpProbeRequest {
    /// The URL to request.
    pub url: HttpProbeUrl,
    /// Custom request headers, as names and values.
    pub headers: Vec<(String, String)>,
}

/// The URL of an HTTP probe or lifecycle hook.
#[derive(Debug, Clone, PartialEq)]
pub struct HttpProbeUrl {
    /// Whether the scheme is `https`.
    pub tls: bool,
    /// Host name or IP address to connect to.
    pub host: String,
    /// TCP port to connect to.
    pub port: u16,
    /// Percent-encoded request path, including any query.
    pub path: String,
}

/// The response to an HTTP probe or lifecycle hook.
#[derive(Debug, Clone, PartialEq)]
pub struct HttpProbeResponse {
    /// The HTTP status code.
    pub code: u16,
    /// The response body, or empty if it was too large or could not be read.
    pub body: String,
}

impl fmt::Display for HttpProbeUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.tls { "https" } else { "http" };
        write!(f, "{scheme}://{}:{}{}", self.host, self.port, self.path)
    }
}

impl HttpProbeUrl {
    /// Returns the target of a redirect, or `None` if it is on another host and must not be followed.
    fn redirected(&self, location: &str) -> Option<HttpProbeUrl> {
        if !location.contains("://") {
            let directory =
                self.path.split('?').next().and_then(|path| path.rfind('/')).map_or("/", |end| &self.path[..=end]);
            let path = if location.starts_with('/') { location.to_owned() } else { format!("{directory}{location}") };
            return Some(HttpProbeUrl { path, ..self.clone() });
        }
        let uri: Uri = location.parse().ok()?;
        let tls = uri.scheme_str() == Some("https");
        let port = uri.port_u16().unwrap_or(if tls { 443 } else { 80 });
        let path = uri.path_and_query().map_or_else(|| "/".to_owned(), ToString::to_string);
        (uri.host()? == self.host).then(|| HttpProbeUrl { tls, host: self.host.clone(), port, path })
    }
}

impl HttpProbeRequest {
    /// Builds the request for an `httpGet` action. `port` is the action's port, resolved to a number.
    pub fn from_action(action: &core::HTTPGetAction, port: u16, pod_ip: &str) -> HttpProbeRequest {
        let host = action.host.clone().filter(|host| !host.is_empty()).unwrap_or_else(|| pod_ip.to_owned());
        let path = escape(action.path.as_deref().unwrap_or_default());
        let path = if path.starts_with('/') { path } else { format!("/{path}") };
        let headers = action.http_headers.iter().flatten().map(|h| (h.name.clone(), h.value.clone())).collect();
        HttpProbeRequest {
            url: HttpProbeUrl { tls: action.scheme.as_deref() == Some("HTTPS"), host, port, path },
            headers,
        }
    }

    /// Sends the request, follows redirects, and returns the final response.
    ///
    /// # Errors
    /// Returns the reason why there is no response, in the wording of the Kubernetes kubelet.
    pub async fn send(&self, agent: &str) -> Result<HttpProbeResponse, ProbeError> {
        let mut url = self.url.clone();
        for _ in 0..REDIRECTS_MAX {
            let asked = request_once(&url, &self.headers, agent).await;
            let (response, location) =
                asked.map_err(|cause| ProbeError::Get { url: url.to_string(), cause: Box::new(cause) })?;
            match location.and_then(|location| url.redirected(&location)) {
                Some(next) => url = next,
                None => return Ok(response),
            }
        }
        Err(ProbeError::Get { url: url.to_string(), cause: Box::new(ProbeError::TooManyRedirects(REDIRECTS_MAX)) })
    }
}

/// Percent-encodes the bytes that a request line cannot contain, as Go's `net/url` does. Existing escapes stay.
fn escape(path: &str) -> String {
    let escape_byte = |byte: u8| match byte.is_ascii_graphic() && !b"\"<>`".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    path.bytes().map(escape_byte).collect()
}

/// Opens a TCP connection to a pod.
///
/// # Errors
/// Returns the connection error in Go's wording.
pub async fn dial(host: &str, port: u16) -> Result<TcpStream, ProbeError> {
    TcpStream::connect((host, port))
        .await
        .map_err(|cause| ProbeError::Dial { address: format!("{host}:{port}"), cause })
}

/// Sends one request. Returns the response and its redirect location, if it has one.
pub(super) async fn request_once(
    url: &HttpProbeUrl,
    headers: &[(String, String)],
    agent: &str,
) -> Result<(HttpProbeResponse, Option<String>), ProbeError> {
    if !url.tls {
        return exchange(dial(&url.host, url.port).await?, url, headers, agent).await;
    }
    let config = rpc::tls::pod_client()?;
    let tcp: Arc<dyn rpc::transport::ByteStreamTransport> = Arc::new(rpc::transport::TcpTransport);
    let address = format!("{}:{}", url.host, url.port);
    let stream = rpc::transport::connect_tls(&tcp, &address, &url.host, config, TLS_TIMEOUT).await;
    exchange(stream.map_err(|cause| ProbeError::DialTls { address, cause })?, url, headers, agent).await
}

async fn exchange<S>(
    stream: S,
    url: &HttpProbeUrl,
    headers: &[(String, String)],
    agent: &str,
) -> Result<(HttpProbeResponse, Option<String>), ProbeError>
where
    S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin + Send + 'static,
{
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    // A connection error is also reported through the request.
    let _driver = AbortOnDropHandle::new(base::task::spawn("probe-connection", async move { drop(connection.await) }));
    let mut request = hyper::Request::get(&url.path);
    let is_specified = |name: &str| headers.iter().any(|(is_specified, _)| is_specified.eq_ignore_ascii_case(name));
    let host = format!("{}:{}", url.host, url.port);
    for (name, value) in [("Host", host.as_str()), ("User-Agent", agent), ("Accept", "*/*"), ("Connection", "close")] {
        if !is_specified(name) {
            request = request.header(name, value);
        }
    }
    for (name, value) in headers {
        // An empty value removes one of these default headers.
        if value.is_empty() && ["Accept", "User-Agent"].iter().any(|default| name.eq_ignore_ascii_case(default)) {
            continue;
        }
        request = request.header(name, value);
    }
    let request = request.body(Empty::<Bytes>::new())?;
    let response = sender.send_request(request).await?;
    let code = response.status().as_u16();
    let location = response.headers().get("location").and_then(|location| location.to_str().ok()).map(str::to_owned);
    // Read the body up to the limit, so that the server sees an ordinary client. A truncated body still counts as a
    // response.
    let body = Limited::new(response.into_body(), MAX_BODY_BYTES).collect().await;
    let body = body.map(|body| String::from_utf8_lossy(&body.to_bytes()).into_owned()).unwrap_or_default();
    Ok((HttpProbeResponse { code, body }, location.filter(|_| matches!(code, 301 | 302 | 303 | 307 | 308))))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    fn local_url(port: u16, path: &str) -> HttpProbeUrl {
        HttpProbeUrl { tls: false, host: "127.0.0.1".to_owned(), port, path: path.to_owned() }
    }

    #[test]
    fn redirects_stay_on_the_host() {
        for (location, expect) in [
            ("/login", Some("http://127.0.0.1:80/login")),
            ("next?x=1", Some("http://127.0.0.1:80/a/next?x=1")),
            ("https://127.0.0.1/b", Some("https://127.0.0.1:443/b")),
            ("http://127.0.0.1:81", Some("http://127.0.0.1:81/")),
            ("http://example.com/b", None),
        ] {
            let next = local_url(80, "/a/here?q=/z").redirected(location).map(|url| url.to_string());
            assert_eq!(next.as_deref(), expect, "{location}");
        }
    }

    #[tokio::test]
    async fn response_comes_from_the_last_redirect_target() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let server = tokio::spawn(async move {
            let mut asked = Vec::new();
            for response in
                ["302 Found\r\nLocation: /up\r\nContent-Length: 0", "503 No\r\nContent-Length: 4\r\n\r\nbusy", ""]
            {
                let (mut client, _) = listener.accept().await.expect("a client");
                let mut request = [0; 512];
                let length = client.read(&mut request).await.expect("a request");
                asked.push(String::from_utf8_lossy(&request[..length]).into_owned());
                if !response.is_empty() {
                    client.write_all(format!("HTTP/1.1 {response}\r\n\r\n").as_bytes()).await.expect("an answer");
                }
            }
            asked
        });
        let get =
            HttpProbeRequest { url: local_url(port, "/"), headers: vec![("X-From".to_owned(), "test".to_owned())] };
        let busy = HttpProbeResponse { code: 503, body: "busy".to_owned() };
        assert_eq!(get.send(PROBE_USER_AGENT).await.expect("a response"), busy);
        assert_eq!(
            get.send(PROBE_USER_AGENT).await.map_err(|error| error.to_string()),
            Err(format!("Get \"http://127.0.0.1:{port}/\": EOF"))
        );
        let asked = server.await.expect("the server ends");
        assert!(asked[0].starts_with("GET / HTTP/1.1") && asked[1].starts_with("GET /up "), "{asked:?}");
        let first = asked[0].to_lowercase();
        assert!(first.contains("user-agent: kube-probe/1.36") && first.contains("x-from: test"), "{first}");
        let refused =
            format!("Get \"http://127.0.0.1:{port}/\": dial tcp 127.0.0.1:{port}: connect: connection refused");
        assert_eq!(get.send(PROBE_USER_AGENT).await.map_err(|error| error.to_string()), Err(refused));
    }
}
