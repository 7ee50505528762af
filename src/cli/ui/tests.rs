//! Tests of the guard, of the socket owner, and of failover between two imitated masters.

use std::io::{self, BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use http::{HeaderMap, Request, request};
use parking_lot::Mutex;
use rpc::pki::{ApiServerSubject, CertificateAuthorities, CertificateLifetimes, CertifiedKeyPem};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::task::AbortOnDropHandle;

use super::guard::{self, ConsoleRoute};
use super::masters::MasterSelector;
use super::peer;
use super::server::ConsoleProxy;

const PODS: &str = "/api/v1/namespaces/a/pods";
/// The headers of the page's own requests.
const OWN: &str = "host: 127.0.0.1:1|origin: http://127.0.0.1:1|sec-fetch-site: same-origin|x-hactl-session: k";
const WEBSOCKET: &str = "upgrade: websocket|sec-websocket-protocol: binary.k8s.io, session.hactl.io.k";

/// Builds a request with the headers [`OWN`]. Each of `changes` replaces one, or removes it if it has no value.
fn request(method: &str, path: &str, changes: &str) -> request::Parts {
    let mut parts = Request::builder().method(method).uri(path).body(()).expect("a request").into_parts().0;
    for header in OWN.split('|').chain(changes.split_terminator('|')) {
        let (name, value) = header.split_once(": ").unwrap_or((header, ""));
        let name: http::HeaderName = name.parse().expect("a name");
        parts.headers.remove(&name);
        if !value.is_empty() {
            parts.headers.insert(name, value.parse().expect("a value"));
        }
    }
    parts
}

#[test]
fn only_the_consoles_own_page_reaches_the_api() {
    use ConsoleRoute::{Api, Asset, PageConfig, Redirect, WebSocket};
    let socket = |changes: &str| format!("{WEBSOCKET}|x-hactl-session|sec-fetch-site|{changes}");
    let cases: &[(&str, &str, &str, Option<ConsoleRoute>)] = &[
        ("DELETE", PODS, "", Some(Api)),
        ("GET", PODS, "origin|sec-fetch-site", Some(Api)),
        ("POST", PODS, "origin: null", Some(Api)),
        ("GET", PODS, "host: localhost:9|origin: http://localhost:9", Some(Api)),
        ("GET", PODS, "host: evil.example:1|origin: http://evil.example:1", None),
        ("GET", PODS, "host: localhost.evil.example:1|origin", None),
        ("GET", PODS, "host: localhost:1@evil.example|origin", None),
        ("GET", PODS, "host|origin", None),
        ("GET", "http://evil.example/api", "", None),
        ("GET", PODS, "origin: http://127.0.0.1:2", None),
        ("POST", PODS, "origin: null|sec-fetch-site", None),
        ("GET", PODS, "origin|sec-fetch-site: same-site", None),
        ("GET", PODS, "origin|sec-fetch-site: cross-site", None),
        ("GET", PODS, "x-hactl-session", None),
        ("OPTIONS", PODS, "", None),
        ("GET", PODS, &socket(""), Some(WebSocket)),
        ("GET", PODS, &socket("origin: http://127.0.0.1:2"), None),
        ("GET", PODS, &socket("origin: null"), None),
        ("GET", PODS, &socket("origin"), None),
        ("GET", PODS, &socket("sec-websocket-protocol: binary.k8s.io"), None),
        ("GET", PODS, &socket("upgrade: SPDY/3.1"), None),
        ("POST", PODS, &socket(""), None),
        ("GET", "/", "x-hactl-session", Some(Redirect)),
        ("GET", "/ui/", "x-hactl-session|origin|sec-fetch-site: cross-site", Some(Asset)),
        ("GET", "/ui/", "host: evil.example:1|origin", None),
        ("GET", "/ui/auth/config", "x-hactl-session", Some(PageConfig)),
        ("GET", "/ui/auth/config", "sec-fetch-site: cross-site", None),
        ("POST", "/ui/auth/token", "", None),
    ];
    for (method, path, changes, expected) in cases {
        assert_eq!(guard::check(&request(method, path, changes)).ok(), *expected, "{method} {path} {changes}");
    }
}

#[test]
fn only_plain_api_paths_are_forwarded() {
    for (path, is_forwarded) in [
        ("/version/", true),
        ("/apis/apps", true),
        ("/hactl/v1/what-if?node=a/../b", true),
        ("/api/v1/namespaces/exec/pods/proxy/log", true),
        ("/apis/rbac.authorization.k8s.io/v1/clusterroles/system%3Anode", true),
        ("/metrics", false),
        ("/apiserver", false),
        ("/hactl.v1.Cluster/Status", false),
        ("/api/../metrics", false),
        ("/api/%2e%2E/metrics", false),
        ("/api/v1/%zz", false),
        ("/api/v1/nodes/n/proxy/metrics", false),
        ("/api/v1/namespaces/a/services/s:80/proxy/", false),
        ("/api/v1/watch/namespaces/a/pods/p/attach", false),
        ("/api/v1/namespaces/a/pods/p/portforward", false),
        ("/api/v1/namespaces/a/pods/p/%65xec", false),
        ("/api/v1/namespaces/a/pods/p/%2565xec", false),
        ("/api/v1/namespaces/a/pods/p%2Fexec", false),
        ("/api/v1/namespaces/a/pods//exec", false),
        ("/apis/example.com/v1/namespaces/a/things/t/proxy", false),
    ] {
        assert_eq!(guard::check(&request("GET", path, "")).is_ok(), is_forwarded, "{path}");
    }
}

#[test]
fn only_listed_headers_pass() {
    let names = |headers: &HeaderMap| {
        let mut names: Vec<&str> = headers.keys().map(http::HeaderName::as_str).collect();
        names.sort_unstable();
        names.join(" ")
    };
    let hostile = "accept: a|authorization: a|cookie: a|impersonate-user: a|set-cookie: a|location: a|warning: a|\
        access-control-allow-origin: *|content-security-policy: a|\
        sec-websocket-protocol: session.hactl.io.k, binary.k8s.io, base64url.bearer.authorization.k8s.io.a";
    let mut headers = request("GET", PODS, hostile).headers;
    assert_eq!(names(&guard::request_headers(&headers, false)), "accept user-agent");
    assert_eq!(guard::request_headers(&headers, true)["sec-websocket-protocol"], "binary.k8s.io");
    headers.remove("sec-websocket-protocol");
    let response = guard::response_headers(&headers, false);
    assert_eq!(names(&response), "cache-control content-security-policy warning x-content-type-options");
    assert_eq!(response["content-security-policy"], "sandbox");
}

#[test]
fn only_an_open_socket_has_an_owner() {
    let client = SocketAddr::from(([127, 0, 0, 1], 0xA000));
    let server = SocketAddr::from(([127, 0, 0, 1], 0x50));
    let word = |bytes: [u8; 4]| format!("{:08X}", u32::from_ne_bytes(bytes));
    let v4 = word([127, 0, 0, 1]);
    let v6 = format!("{:016}{}{v4}", 0, word([0, 0, 255, 255]));
    for (ip, from, to, state, uid, expected) in [
        (&v4, "A000", "0050", "01", 1000, Some(1000)),
        (&v6, "A000", "0050", "01", 1000, Some(1000)),
        (&v4, "0050", "A000", "01", 0, None),
        // A client that sent its request and closed the socket must not pass as root.
        (&v4, "A000", "0050", "05", 0, None),
    ] {
        let row = format!(" 1: {ip}:{from} {ip}:{to} {state} 00000000:00000000 00:00000000 00000000 {uid} 0 16 1");
        assert_eq!(peer::row_owner(&row, client, server), expected, "{row}");
    }
    assert!(!peer::is_trusted(u32::MAX - 1));
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum MasterFault {
    /// Reads requests, and never responds.
    Hangs,
    /// Closes the connection after it has read a request.
    Dies,
    /// Responds as a master without a leader does.
    Unavailable,
}

/// A TLS server that responds to every request with an empty body.
#[derive(Default)]
struct FakeMaster {
    fault: Mutex<Option<MasterFault>>,
    /// The heads of all requests, in lower case.
    requests: Mutex<Vec<String>>,
}

impl FakeMaster {
    /// Starts a master with a certificate of `issuers`, which reports the addresses `masters`.
    async fn start(issuers: &CertificateAuthorities, masters: String) -> (Arc<Self>, String) {
        let (key_pem, csr) = rpc::pki::signing_request().expect("a key");
        let subject = ApiServerSubject { member: 1, hosts: Vec::new(), shared_ips: Vec::new() };
        let certificate = issuers.issue_api(&csr, &subject, Duration::from_secs(3600), rpc::pki::unix_now());
        let credential = CertifiedKeyPem { certificate_pem: certificate.expect("a certificate"), key_pem };
        let tls = rpc::tls::web_server(&credential).expect("a configuration").config;
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let master = Arc::new(Self::default());
        let address = listener.local_addr().expect("an address").to_string();
        let shared = master.clone();
        let masters = format!("{address},{masters}");
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let master = shared.clone();
                let masters = masters.clone();
                let tls = tls.clone();
                let stream = stream.into_std().expect("a socket");
                std::thread::spawn(move || master.serve(stream, tls, &masters));
            }
        });
        (master, address)
    }

    fn serve(&self, stream: std::net::TcpStream, tls: Arc<rustls::ServerConfig>, masters: &str) -> io::Result<()> {
        stream.set_nonblocking(false)?;
        let connection = rustls::ServerConnection::new(tls).map_err(io::Error::other)?;
        let mut stream = BufReader::new(rustls::StreamOwned::new(connection, stream));
        loop {
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                if stream.read_line(&mut head)? == 0 {
                    return Ok(());
                }
            }
            self.requests.lock().push(head.to_lowercase());
            let status = match *self.fault.lock() {
                Some(MasterFault::Hangs) => continue,
                Some(MasterFault::Dies) => return Ok(()),
                Some(MasterFault::Unavailable) => "503 No\r\nretry-after: 1\r\ncontent-length: 0",
                None if head.contains("upgrade: websocket") => "101 Yes\r\nconnection: upgrade\r\nupgrade: websocket",
                None if head.contains("watch=true") => "200 OK\r\ncontent-length: 100",
                None => "200 OK\r\ncontent-length: 0",
            };
            let response = format!("HTTP/1.1 {status}\r\n{}: {masters}\r\n\r\n", apiserver::MASTERS_HEADER);
            stream.get_mut().write_all(response.as_bytes())?;
            stream.get_mut().flush()?;
        }
    }
}

/// A proxy whose kubeconfig has a token and names only the first of two masters.
struct TestProxy {
    masters: [Arc<FakeMaster>; 2],
    address: SocketAddr,
    _server: AbortOnDropHandle<anyhow::Result<()>>,
}

impl TestProxy {
    /// With `is_second_genuine` unset, the second master has a certificate of another cluster.
    async fn start(is_second_genuine: bool) -> Self {
        let create = |id: &str| {
            CertificateAuthorities::create(id, &CertificateLifetimes::default(), rpc::pki::unix_now()).expect("CAs")
        };
        let own = create("own");
        let foreign = create("foreign");
        let (second, address) = FakeMaster::start(if is_second_genuine { &own } else { &foreign }, String::new()).await;
        let (first, address) = FakeMaster::start(&own, address).await;
        let ca_pem = own.bundles().client;
        let ca_base64: String = ca_pem.lines().filter(|line| !line.starts_with('-')).collect();
        let mut config = kube::Config::new(format!("https://{address}").parse().expect("a URL"));
        config.root_cert = Some(vec![base64::engine::general_purpose::STANDARD.decode(ca_base64).expect("base64")]);
        config.auth_info.token = Some("secret".to_owned().into());
        let masters = MasterSelector::new(config, Vec::new()).expect("clients");
        masters.connect().await.expect("a master");
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let server = tokio::spawn(ConsoleProxy::new(masters, String::new(), None).serve(listener));
        Self { masters: [first, second], address, _server: AbortOnDropHandle::new(server) }
    }

    /// Sends a request as the page does, and returns the status code and the connection.
    async fn send(&self, method: &str, path: &str, more_headers: &str) -> (String, TcpStream) {
        let mut stream = TcpStream::connect(self.address).await.expect("a connection");
        let head = format!("{method} {path} HTTP/1.1|{OWN}{more_headers}||").replace('|', "\r\n");
        stream.write_all(head.as_bytes()).await.expect("sent");
        let mut start = [0; 12];
        stream.read_exact(&mut start).await.expect("a response");
        (String::from_utf8_lossy(&start[9..]).into_owned(), stream)
    }

    fn fail_first(&self, fault: MasterFault) {
        *self.masters[0].fault.lock() = Some(fault);
    }
}

/// Time limit of a test, which only a defect reaches.
const LIMIT: Duration = Duration::from_secs(30);

#[tokio::test]
async fn a_request_moves_to_another_master_only_if_that_is_safe() {
    let cases = [
        (MasterFault::Hangs, "GET", true, "200"),
        (MasterFault::Dies, "GET", true, "200"),
        (MasterFault::Unavailable, "DELETE", true, "200"),
        (MasterFault::Dies, "DELETE", true, "504"),
        (MasterFault::Unavailable, "GET", false, "503"),
    ];
    for (fault, method, is_second_genuine, expected) in cases {
        let proxy = TestProxy::start(is_second_genuine).await;
        proxy.fail_first(fault);
        let (code, _) = tokio::time::timeout(LIMIT, proxy.send(method, PODS, "")).await.expect("in time");
        let requests = proxy.masters[1].requests.lock();
        let moved = requests.iter().filter(|head| head.contains(PODS) && head.contains("bearer secret")).count();
        assert_eq!((code.as_str(), moved), (expected, usize::from(expected == "200")), "{fault:?} {method}");
        assert!(is_second_genuine || requests.is_empty(), "{requests:?}");
    }
}

#[tokio::test]
async fn streams_end_when_their_master_hangs() {
    let proxy = TestProxy::start(true).await;
    let streams = async {
        let watch = proxy.send("GET", "/hactl/v1/status?watch=true", "").await;
        let socket = proxy.send("GET", PODS, &format!("|connection: upgrade|{WEBSOCKET}")).await;
        assert_eq!([watch.0.as_str(), socket.0.as_str()], ["200", "101"]);
        proxy.fail_first(MasterFault::Hangs);
        for mut stream in [watch.1, socket.1] {
            stream.read_to_end(&mut Vec::new()).await.expect("closed");
        }
    };
    tokio::time::timeout(LIMIT, streams).await.expect("in time");
}
