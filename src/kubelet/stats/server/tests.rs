use rpc::pki::{CertificateAuthorities, CertificateLifetimes, CertifiedKeyPem};
use rpc::tls::BackendTrust;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_rustls::TlsConnector;

use super::auth::tests::FakeMasters;
use super::*;

fn authorities() -> CertificateAuthorities {
    CertificateAuthorities::create("c", &CertificateLifetimes::default(), pki::unix_now()).expect("CAs")
}

fn user(issuer: &CertificateAuthorities, name: &str) -> CertifiedKeyPem {
    let (key_pem, request) = pki::signing_request().expect("a key");
    let certificate_pem = issuer.issue_user(&request, name, None, CERTIFICATE_TTL, pki::unix_now()).expect("signed");
    CertifiedKeyPem { certificate_pem, key_pem }
}

#[tokio::test(start_paused = true)]
async fn certificates_and_tokens_are_accepted_over_tls() {
    let own = authorities();
    let foreign = authorities();
    let serving = pki::authority::self_signed_server("n", CERTIFICATE_TTL, pki::unix_now()).expect("signed");
    let certificate = ReloadableCertificate::new(&serving, "serving").expect("a certificate");
    let tls = PortTls::new(&certificate, &own.bundles()).expect("a configuration");
    let authorizer = Arc::new(RequestAuthorizer::new(Box::new(Arc::new(FakeMasters::default())), "n".into()));
    let sources = endpoint::tests::sources();
    for (credential, token, path, expected) in [
        (None, "", "/healthz", "HTTP/1.1 401"),
        (None, "valid-metrics", "/metrics", "kubelet_node_name{node=\"n\"} 1"),
        (None, "valid-metrics", "/pods", "HTTP/1.1 403"),
        (Some(user(&own, "stats")), "", "/stats/summary", "\"nodeName\":\"n\""),
        (Some(user(&own, "stats")), "valid-metrics", "/metrics", "Forbidden (user=stats,"),
        (Some(user(&foreign, "stats")), "", "/stats/summary", "no response"),
    ] {
        let (near, far) = tokio::io::duplex(1 << 16);
        let served = serve_connection(far, tls.clone(), authorizer.clone(), sources.clone(), Arc::default());
        let _serving = AbortOnDropHandle::new(tokio::spawn(served));
        let trust = BackendTrust::from_pem(serving.certificate_pem.as_bytes()).expect("a certificate");
        let client = TlsConnector::from(rpc::tls::backend_client(trust, credential.as_ref()).expect("a client"));
        let exchange = async {
            let mut stream = client.connect("n".try_into().expect("a name"), near).await?;
            let request = format!("GET {path} HTTP/1.1\r\nAuthorization: Bearer {token}\r\nConnection: close\r\n\r\n");
            stream.write_all(request.as_bytes()).await?;
            let mut response = String::new();
            stream.read_to_string(&mut response).await.map(|_| response)
        };
        let response = exchange.await.unwrap_or_else(|error: io::Error| format!("no response: {error}"));
        assert!(response.contains(expected), "{token} {path}: {response}");
    }
}

#[tokio::test]
async fn a_taken_port_is_replaced_by_a_free_one() {
    let taken = bind(Ipv4Addr::LOCALHOST, 0).await.expect("a port");
    let port = taken.local_addr().expect("an address").port();
    let second = bind(Ipv4Addr::LOCALHOST, port).await.expect("another port");
    assert_ne!(second.local_addr().expect("an address").port(), port);
}

#[tokio::test]
async fn only_unauthorized_connections_make_room() {
    let address = |last: usize| IpAddr::from([10, 0, 0, last as u8]);
    let mut connections = OpenConnections::default();
    let mut connect = |from: IpAddr, is_authorized: bool| {
        let fits = connections.make_room(from);
        if fits {
            let task = AbortOnDropHandle::new(tokio::spawn(std::future::pending()));
            connections.0.push(OpenConnection { from, is_authorized: Arc::new(is_authorized.into()), task });
        }
        (fits, connections.0.len())
    };
    for count in 1..=MAX_CONNECTIONS_PER_ADDRESS {
        assert_eq!(connect(address(0), true), (true, count));
    }
    for last in 1..=2 * MAX_CONNECTIONS - 2 {
        assert!(connect(address(last), false).0);
    }
    assert_eq!(connect(address(0), true), (false, MAX_CONNECTIONS));
    assert_eq!(connect(address(255), true), (true, MAX_CONNECTIONS));
}
