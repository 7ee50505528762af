//! Tests of automatic certificates against Pebble, which runs on the router and validates through the real edge.

use std::fs::File;
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command};
use std::sync::Arc;

use problem::{Code, Subject};
use serde_json::{Value, json};

use super::lab::NetworkTestLab;
use crate::fixtures::pods::READY;
use crate::support::status::Status;
use crate::support::{HACTL, WAIT_TIMEOUT, eventually};

const ROUTER: &str = "192.0.2.1";
/// The address of the worker, to which all names resolve by default.
const WORKER: &str = "192.0.2.5";
const CURL: &str = "curl -fsS -m 20 --noproxy '*'";
/// The number of connections with which Pebble validates one challenge.
const VALIDATIONS: usize = 3;

const GATEWAY: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: gate}
spec:
  gatewayClassName: hactl
  listeners:
  - {name: http, protocol: HTTP, port: 80}
  - {name: https, protocol: HTTPS, port: 443, hostname: gate.example, tls: {certificateRefs: [{name: gate}]}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: gate}
spec:
  parentRefs: [{name: gate}]
  rules: [{backendRefs: [{name: web, port: 8080}]}]
";

/// A server that is killed when this is dropped.
struct Server(Child);

impl Server {
    fn start(dir: &Path, log: &str, command: &str) -> Self {
        let log = File::create(dir.join(log)).expect("a log");
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("exec {command} 2>&1")]).current_dir(dir).stdout(log);
        Self(shell.spawn().expect("a shell"))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Err(error) = self.0.kill().and_then(|()| self.0.wait()) {
            eprintln!("failed to stop a server: {error}");
        }
    }
}

struct Fixture {
    lab: NetworkTestLab,
    dir: tempfile::TempDir,
}

impl Fixture {
    fn try_sh(&self, script: &str) -> Result<String, String> {
        let mut shell = Command::new("sh");
        shell.args(["-ec", script]).current_dir(&self.dir).env("KUBECONFIG", &self.lab.kubectl.0);
        ::lab::run(&mut shell).map_err(|error| format!("{error:#}"))
    }

    /// Repeats a script until it succeeds.
    fn sh(&self, script: &str) -> String {
        eventually(script, || self.try_sh(script))
    }

    /// Starts an authority that knows no account, and trusts its new root.
    fn start_pebble(&self, lifetime_s: u32) -> Server {
        let config = json!({"pebble": {
            "listenAddress": format!("{ROUTER}:14000"), "managementListenAddress": format!("{ROUTER}:15000"),
            "certificate": "api.crt", "privateKey": "api.key", "httpPort": 80, "tlsPort": 443,
            "certificateValidityPeriod": lifetime_s,
        }});
        std::fs::write(self.dir.path().join("pebble.json"), config.to_string()).expect("written");
        let command = "env PEBBLE_VA_NOSLEEP=1 PEBBLE_AUTHZREUSE=0 pebble -strict -config pebble.json";
        let pebble = Server::start(self.dir.path(), "pebble.log", &format!("{command} -dnsserver {ROUTER}:8053"));
        self.sh(&format!("{CURL} --cacert api.crt https://{ROUTER}:15000/roots/0 >>roots.crt"));
        pebble
    }

    fn orders(&self) -> usize {
        self.sh("cat pebble.log").matches("Added order").count()
    }

    fn set_address(&self, host: &str, address: &str) {
        let record = json!({"host": host, "addresses": [address]});
        self.sh(&format!("{CURL} -d '{record}' http://{ROUTER}:8055/add-a"));
    }

    /// Applies an Ingress for `NAME.example` for each of `hosts`, with a Secret of its own name.
    fn apply_ingress(&self, namespace: &str, name: &str, hosts: &[&str]) {
        let rules =
            String::from_iter(hosts.iter().map(|host| format!(" --rule '{host}.example/*=web:8080,tls={name}'")));
        let create = format!("kubectl create ingress {name} --class hactl --annotation hactl.io/acme=true{rules}");
        self.sh(&format!("{create} -n {namespace} --dry-run=client -o yaml | kubectl apply -f -"));
    }

    fn get(&self, host: &str, address: &str) -> Result<String, String> {
        self.try_sh(&format!("{CURL} --cacert roots.crt --resolve {host}:443:{address} https://{host}"))
    }

    fn wait_for_https(&self, host: &str, address: &str) {
        eventually(host, || self.get(host, address));
    }

    fn served_serial(&self, host: &str) -> String {
        let connect = format!("openssl s_client -connect {WORKER}:443 -servername {host} </dev/null");
        self.sh(&format!("{connect} | openssl x509 -noout -serial"))
    }

    fn status(&self) -> Value {
        // The command fails while the cluster has a problem.
        eventually("a status", || serde_json::from_str(&self.sh(&format!("{HACTL} cluster status -o json || true"))))
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let report = self.try_sh("tail -n 30 *.log; kubectl get events -A --request-timeout=5s");
            eprintln!("{}", report.unwrap_or_else(|error| error));
        }
    }
}

#[test]
#[ignore = "run by `make test-long SUITE=peers`"]
fn certificates_are_issued_and_renewed_despite_failures() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().display();
    let create = format!(
        "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=pebble -addext subjectAltName=IP:{ROUTER} \
         -addext basicConstraints=critical,CA:FALSE -keyout {path}/api.key -out {path}/api.crt"
    );
    crate::support::run("sh", &["-c", &create]);
    crate::support::run("pebble", &["-h"]);

    let settings = [
        "--acme-directory",
        &format!("https://{ROUTER}:14000/dir"),
        "--acme-accept-terms",
        "true",
        "--acme-email",
        "admin@example.com",
    ];
    let environment = vec![("SSL_CERT_FILE".into(), format!("{path}/api.crt")), ("NO_PROXY".into(), ROUTER.into())];
    let fixture = &Fixture { lab: NetworkTestLab::up_with_environment(3, 1, &settings, environment), dir };
    let dns = format!("pebble-challtestsrv -defaultIPv4 {WORKER} -defaultIPv6 '' -http01 '' -https01 '' -tlsalpn01 ''");
    let _dns = Server::start(fixture.dir.path(), "dns.log", &dns);
    let pebble = fixture.start_pebble(24 * 3600);
    fixture.sh("kubectl run web --image hactl.local/sample:1 --port 8080 --expose");
    fixture.lab.kubectl.wait_for("pod/web", READY, "True");

    hosts_that_pass_get_certificates_beside_one_that_fails(fixture);
    an_order_survives_the_leader(fixture);
    drop(pebble);
    an_unreachable_authority_leaves_the_certificate_in_place(fixture);
    let _pebble = fixture.start_pebble(60);
    a_renewal_loses_no_request(fixture);
    the_status_names_an_expired_certificate(fixture);
}

fn hosts_that_pass_get_certificates_beside_one_that_fails(fixture: &Fixture) {
    let kubectl = &fixture.lab.kubectl;
    fixture.set_address("bad.example", ROUTER);
    fixture.apply_ingress("default", "mixed", &["bad", "good"]);
    fixture.apply_ingress("default", "site", &["site"]);
    kubectl.run("create namespace thief", &[]);
    fixture.apply_ingress("thief", "site", &["site"]);

    fixture.sh(&format!("{HACTL} cluster enable gateway-api"));
    kubectl.apply(GATEWAY);
    let address = fixture.sh("kubectl get gateway gate -o 'jsonpath={.status.addresses[0].value}' | grep .");
    fixture.set_address("gate.example", &address);
    kubectl.run("annotate gateway gate hactl.io/acme=true", &[]);

    fixture.wait_for_https("site.example", WORKER);
    fixture.wait_for_https("good.example", WORKER);
    kubectl.wait_for_output("events --for ingress/mixed", "connection refused");
    // Its retries would be counted as orders of the next scenario.
    kubectl.run("delete ingress mixed", &[]);
    fixture.wait_for_https("gate.example", &address);
    kubectl.wait_for_output("events -n thief", "CertificateNotOrdered");
    assert_eq!(kubectl.run("get secrets -n thief -o name", &[]), "");
}

/// The validation passes through the test, which holds it until the leader is dead.
fn an_order_survives_the_leader(fixture: &Fixture) {
    let relay = TcpListener::bind((ROUTER, 80)).expect("a free port");
    relay.set_nonblocking(true).expect("set");
    let orders = fixture.orders();
    fixture.set_address("held.example", ROUTER);
    let leader = eventually("a leader", || fixture.status()["leader"].as_str().map(str::to_owned).ok_or("none"));
    fixture.apply_ingress("default", "held", &["held"]);

    let connections = [(); VALIDATIONS].map(|()| eventually("a validation", || relay.accept()).0);
    fixture.lab.kill_hactl(&leader);
    for authority in connections {
        let edge = TcpStream::connect((WORKER, 80)).expect("the edge listens");
        for (from, to) in [(&authority, &edge), (&edge, &authority)] {
            let [mut from, mut to] = [from, to].map(|stream| stream.try_clone().expect("cloned"));
            from.set_read_timeout(Some(WAIT_TIMEOUT)).expect("set");
            std::thread::spawn(move || std::io::copy(&mut from, &mut to));
        }
    }

    fixture.wait_for_https("held.example", WORKER);
    assert_eq!(fixture.orders(), orders + 1);
    fixture.lab.start_hactl(&leader);
}

fn an_unreachable_authority_leaves_the_certificate_in_place(fixture: &Fixture) {
    fixture.apply_ingress("default", "site", &["site", "added"]);
    fixture.lab.kubectl.wait_for_output("events --for ingress/site", &format!("cannot connect to {ROUTER}"));
    fixture.get("site.example", WORKER).expect("the old certificate is served");
}

/// The certificate is replaced twice: for the added host, with a new account, and then because of its age.
fn a_renewal_loses_no_request(fixture: &Fixture) {
    std::thread::scope(|scope| {
        let running = Arc::new(());
        let is_running = Arc::downgrade(&running);
        scope.spawn(move || {
            while is_running.strong_count() > 0 {
                fixture.get("site.example", WORKER).expect("no request fails");
                // This sets the rate of the load.
                std::thread::sleep(std::time::Duration::from_millis(30));
            }
        });

        fixture.wait_for_https("added.example", WORKER);
        let old = fixture.served_serial("site.example");
        eventually("a renewal", || if fixture.served_serial("site.example") == old { Err(&old) } else { Ok(()) });
    });
    fixture.get("site.example", WORKER).expect("the new certificate is valid");
    assert_eq!(fixture.orders(), 2);
}

fn the_status_names_an_expired_certificate(fixture: &Fixture) {
    let lifetime = std::time::Duration::from_secs(60);
    let expired = rpc::pki::authority::self_signed_server("old.example", lifetime, 1_000_000_000).expect("signed");
    fixture.lab.kubectl.create(&[json!({
        "apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls", "metadata": {"name": "old"},
        "stringData": {"tls.crt": expired.certificate_pem, "tls.key": expired.key_pem},
    })]);
    fixture.apply_ingress("default", "old", &["old"]);

    fixture.lab.kubectl.wait_for_output("events --for ingress/old", "hactl did not write its certificate");
    // The Event comes from the leader, but the status may come from a master that lags.
    let status = eventually("the status names the Ingress and its Secret", || -> Result<Status, String> {
        let status = Status::parse(&fixture.status().to_string())?;
        status.find(
            Code::CertificateExpired,
            &Subject::object("Ingress", "default", "old"),
            &["Secret default/old"],
        )?;
        Ok(status)
    });
    for problem in status.with_code(Code::CertificateExpired).chain(status.with_code(Code::CertificateExpiring)) {
        assert!(!problem.message.contains("default/gate"), "{problem}");
    }
}
