//! Tests of unusual certificates, with OpenSSL as the other side.

use std::path::Path;
use std::process::Stdio;

use routing::{Listener, Protocol};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;

use super::*;

/// Commands that write the file `key`.
const KEYS: [&str; 6] = [
    "genrsa -traditional -out key 2048",
    "genrsa -out key 2176",
    "ecparam -genkey -name prime256v1 -out key",
    "ecparam -genkey -name secp521r1 -out key",
    "genpkey -algorithm ec -pkeyopt ec_paramgen_curve:P-521 -out key",
    "genpkey -algorithm ed25519 -out key",
];
const VERSIONS: [&str; 2] = ["-tls1_2", "-tls1_3"];

fn openssl(dir: &Path, arguments: &str) -> Command {
    let mut command = Command::new("openssl");
    command.args(arguments.split(' ')).current_dir(dir).stdin(Stdio::null()).kill_on_drop(true);
    command
}

pub async fn run(dir: &Path, arguments: &str) {
    let output = in_time(openssl(dir, arguments).output()).await.unwrap();
    assert!(output.status.success(), "{arguments}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Creates a key, and a certificate of X.509 version 1.
async fn certificate(dir: &Path, key: &str) -> pb::RouteSecret {
    run(dir, key).await;
    // Before OpenSSL 3.2 there is no such option, and version 1 is the default.
    let modern = openssl(dir, "req -x509v1 -config /dev/null -key key -subj /CN=site -out crt").output().await.unwrap();
    if !modern.status.success() {
        run(dir, "x509 -new -key key -subj /CN=site -out crt").await;
    }
    let [certificate_pem, key_pem] = ["crt", "key"].map(|name| std::fs::read_to_string(dir.join(name)).unwrap());
    pb::RouteSecret { certificate_pem, key_pem, passwords: Vec::new() }
}

#[tokio::test]
async fn a_site_is_served_with_any_key_and_a_wrong_one_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let mut edge = Fixture::with_pods(&[]);
    let first = certificate(dir.path(), KEYS[0]).await;
    edge.set("secret/a/tls", Item::Secret(first.clone()));
    let listeners = vec![Listener { hosts: vec!["site".into()], secret: "tls".into() }];
    edge.route("a/site", &Route { listeners, ..site("/", Vec::new()) });

    for key in KEYS {
        edge.set("secret/a/tls", Item::Secret(certificate(dir.path(), key).await));
        assert_eq!(edge.problems(), "", "{key}");
        for version in VERSIONS {
            let verify = "-servername site -CAfile crt -verify_return_error";
            run(dir.path(), &format!("s_client {version} {verify} -connect {}", edge.https)).await;
        }
    }

    edge.set("secret/a/tls", None);
    let key_pem = certificate(dir.path(), KEYS[3]).await.key_pem;
    edge.set("secret/a/tls", Item::Secret(pb::RouteSecret { key_pem, ..first }));
    assert!(edge.problems().contains("tls.key is not the key of the first certificate"));
}

#[tokio::test]
async fn a_host_that_is_not_listed_gets_the_valid_certificate_of_its_own_ingress() {
    let mut edge = Fixture::with_pods(&[]);
    for (name, host, listed, subject) in [
        ("a/first", "first.test", None, "first.test"),
        ("a/second", "second.test", None, "second.test"),
        ("a/www", "www.shop.test", Some("shop.test"), "*.shop.test"),
        ("a/wrong", "wrong.test", None, "other.test"),
        ("b/broad", "*.test", Some("broad.test"), "wrong.test"),
    ] {
        let issued = rpc::pki::authority::self_signed_server(subject, Duration::from_secs(60), 0).unwrap();
        let rpc::pki::CertifiedKeyPem { certificate_pem, key_pem } = issued;
        let secret = pb::RouteSecret { certificate_pem, key_pem, passwords: Vec::new() };
        edge.set(&format!("secret/{name}"), Item::Secret(secret));

        let hosts = Vec::from_iter(listed.map(String::from));
        let listeners = vec![Listener { hosts, secret: name.split_once('/').unwrap().1.into() }];
        edge.route(name, &Route { listeners, rules: vec![rule(host, "/", "web")], ..Route::default() });
    }

    let table = edge.worker.shared.table.load();
    for (host, subject) in [
        ("first.test", "first.test"),
        ("second.test", "second.test"),
        ("www.shop.test", "www.shop.test"),
        ("wrong.test", "first.test"),
    ] {
        assert!(table.site(host).unwrap().has_name(subject), "{host}");
    }
}

/// The kubelet's probes have the same TLS configuration.
#[tokio::test]
async fn a_pod_may_have_any_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let mut edge = Fixture::with_pods(&[]);
    edge.route("a/site", &Route { protocol: Some(Protocol { tls: true, http2: false }), ..site("/", Vec::new()) });
    for key in KEYS {
        certificate(dir.path(), key).await;
        for version in VERSIONS {
            let groups = if key.contains("521") { "P-521" } else { "P-256" };
            let arguments =
                format!("s_server {version} -groups {groups} -www -no_dhe -cert crt -key key -accept 127.0.0.1:0");
            let mut server =
                openssl(dir.path(), &arguments).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
            let mut lines = BufReader::new(server.stdout.take().unwrap()).lines();
            let line = in_time(lines.next_line()).await.unwrap().unwrap();

            edge.endpoint("a/web/1", "a", line.rsplit(':').next().unwrap().parse().unwrap());
            assert_eq!(edge.visit(VISITOR, "GET /", &[]).await.status, 200, "{key} {version}: {}", edge.problems());
        }
    }
}
