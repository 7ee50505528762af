//! One GET request as Kubernetes' probes and hooks make it: any certificate will do, redirects are followed on the same host.
//!
//! Not here: how long it may take (the caller ends it), and what the answer means.

use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::Uri;
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1 as core;
use tokio::net::TcpStream;
use tokio_util::task::AbortOnDropHandle;

/// Longer than any sensible caller waits.
const TLS_MAX: Duration = Duration::from_secs(300);
const REDIRECTS_MAX: usize = 10;
/// Of an answer.
const BODY_BYTES_MAX: usize = 10 * 1024;

/// Who asks, in words of Kubernetes.
pub const PROBE: &str = "kube-probe/1.36";
pub const HOOK: &str = "kube-lifecycle/1.36";

/// What is asked for.
#[derive(Debug, Clone, PartialEq)]
pub struct Get {
    pub place: Place,
    pub headers: Vec<(String, String)>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Place {
    pub tls: bool,
    pub host: String,
    pub port: u16,
    pub path: String,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Answer {
    pub code: u16,
    /// Its beginning.
    pub body: String,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.tls { "https" } else { "http" };
        write!(f, "{scheme}://{}:{}{}", self.host, self.port, self.path)
    }
}

impl Place {
    /// Where a redirect leads; nothing for another host, to which none is followed.
    fn redirected(&self, location: &str) -> Option<Place> {
        if !location.contains("://") {
            let folder =
                self.path.split('?').next().and_then(|path| path.rfind('/')).map_or("/", |end| &self.path[..=end]);
            let path = if location.starts_with('/') { location.to_owned() } else { format!("{folder}{location}") };
            return Some(Place { path, ..self.clone() });
        }
        let uri: Uri = location.parse().ok()?;
        let tls = uri.scheme_str() == Some("https");
        let port = uri.port_u16().unwrap_or(if tls { 443 } else { 80 });
        let path = uri.path_and_query().map_or_else(|| "/".to_owned(), ToString::to_string);
        (uri.host()? == self.host).then(|| Place { tls, host: self.host.clone(), port, path })
    }
}

impl Get {
    /// `port`: the action's, as a number.
    pub fn of(action: &core::HTTPGetAction, port: u16, pod_ip: &str) -> Get {
        let host = action.host.clone().filter(|host| !host.is_empty()).unwrap_or_else(|| pod_ip.to_owned());
        let path = escape(action.path.as_deref().unwrap_or_default());
        let path = if path.starts_with('/') { path } else { format!("/{path}") };
        let headers = action.http_headers.iter().flatten().map(|h| (h.name.clone(), h.value.clone())).collect();
        Get { place: Place { tls: action.scheme.as_deref() == Some("HTTPS"), host, port, path }, headers }
    }

    /// # Errors
    /// When there is no answer: why, in words that kubelets are known to use.
    pub async fn answer(&self, agent: &str) -> Result<Answer, String> {
        let mut place = self.place.clone();
        for _ in 0..REDIRECTS_MAX {
            let asked = ask(&place, &self.headers, agent).await;
            let (answer, location) = asked.map_err(|why| format!("Get \"{place}\": {why}"))?;
            match location.and_then(|location| place.redirected(&location)) {
                Some(next) => place = next,
                None => return Ok(answer),
            }
        }
        Err(format!("Get \"{place}\": stopped after {REDIRECTS_MAX} redirects"))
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

/// A connection to a pod, or why there is none.
pub async fn dial(host: &str, port: u16) -> Result<TcpStream, String> {
    TcpStream::connect((host, port)).await.map_err(|error| format!("dial tcp {host}:{port}: {}", said(&error)))
}

/// An error of a connection as Go says it.
fn said(error: &io::Error) -> String {
    let text = match error.kind() {
        io::ErrorKind::ConnectionRefused => "connect: connection refused",
        io::ErrorKind::HostUnreachable => "connect: no route to host",
        io::ErrorKind::NetworkUnreachable => "connect: network is unreachable",
        io::ErrorKind::TimedOut => "i/o timeout",
        _ => return error.to_string(),
    };
    text.to_owned()
}

/// The answer, and where it redirects to.
async fn ask(place: &Place, headers: &[(String, String)], agent: &str) -> Result<(Answer, Option<String>), String> {
    if !place.tls {
        return talk(dial(&place.host, place.port).await?, place, headers, agent).await;
    }
    let config = rpc::tls::pod_client().map_err(|error| error.to_string())?;
    let tcp: Arc<dyn rpc::transport::Transport> = Arc::new(rpc::transport::Tcp);
    let address = format!("{}:{}", place.host, place.port);
    let stream = rpc::transport::connect_tls(&tcp, &address, &place.host, config, TLS_MAX).await;
    talk(stream.map_err(|error| format!("dial tcp {address}: {error}"))?, place, headers, agent).await
}

async fn talk<S>(
    stream: S,
    place: &Place,
    headers: &[(String, String)],
    agent: &str,
) -> Result<(Answer, Option<String>), String>
where
    S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin + Send + 'static,
{
    let text = |error: hyper::Error| {
        if error.is_incomplete_message() { "EOF".to_owned() } else { error.to_string() }
    };
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(text)?;
    // How the connection ends is told to the request as well.
    let _driver = AbortOnDropHandle::new(tokio::spawn(async move { drop(connection.await) }));
    let mut request = hyper::Request::get(&place.path);
    let stated = |name: &str| headers.iter().any(|(stated, _)| stated.eq_ignore_ascii_case(name));
    let host = format!("{}:{}", place.host, place.port);
    for (name, value) in [("Host", host.as_str()), ("User-Agent", agent), ("Accept", "*/*"), ("Connection", "close")] {
        if !stated(name) {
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
    let request = request.body(Empty::<Bytes>::new()).map_err(|error| error.to_string())?;
    let response = sender.send_request(request).await.map_err(text)?;
    let code = response.status().as_u16();
    let location = response.headers().get("location").and_then(|location| location.to_str().ok()).map(str::to_owned);
    // Read to the end, within bounds, so that the server sees an ordinary client; one that breaks off has answered all the same.
    let body = Limited::new(response.into_body(), BODY_BYTES_MAX).collect().await;
    let body = body.map(|body| String::from_utf8_lossy(&body.to_bytes()).into_owned()).unwrap_or_default();
    Ok((Answer { code, body }, location.filter(|_| matches!(code, 301 | 302 | 303 | 307 | 308))))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    fn place(port: u16, path: &str) -> Place {
        Place { tls: false, host: "127.0.0.1".to_owned(), port, path: path.to_owned() }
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
            let next = place(80, "/a/here?q=/z").redirected(location).map(|place| place.to_string());
            assert_eq!(next.as_deref(), expect, "{location}");
        }
    }

    #[tokio::test]
    async fn an_answer_is_that_of_the_last_place() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let server = tokio::spawn(async move {
            let mut asked = Vec::new();
            for answer in
                ["302 Found\r\nLocation: /up\r\nContent-Length: 0", "503 No\r\nContent-Length: 4\r\n\r\nbusy", ""]
            {
                let (mut client, _) = listener.accept().await.expect("a client");
                let mut request = [0; 512];
                let length = client.read(&mut request).await.expect("a request");
                asked.push(String::from_utf8_lossy(&request[..length]).into_owned());
                if !answer.is_empty() {
                    client.write_all(format!("HTTP/1.1 {answer}\r\n\r\n").as_bytes()).await.expect("an answer");
                }
            }
            asked
        });
        let get = Get { place: place(port, "/"), headers: vec![("X-From".to_owned(), "test".to_owned())] };
        let busy = Answer { code: 503, body: "busy".to_owned() };
        assert_eq!(get.answer(PROBE).await, Ok(busy));
        assert_eq!(get.answer(PROBE).await, Err(format!("Get \"http://127.0.0.1:{port}/\": EOF")));
        let asked = server.await.expect("the server ends");
        assert!(asked[0].starts_with("GET / HTTP/1.1") && asked[1].starts_with("GET /up "), "{asked:?}");
        let first = asked[0].to_lowercase();
        assert!(first.contains("user-agent: kube-probe/1.36") && first.contains("x-from: test"), "{first}");
        let refused =
            format!("Get \"http://127.0.0.1:{port}/\": dial tcp 127.0.0.1:{port}: connect: connection refused");
        assert_eq!(get.answer(PROBE).await, Err(refused));
    }
}
