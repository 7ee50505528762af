//! Executes a single exec, TCP, HTTP or gRPC probe.

use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use rpc::node_problems::NodeProblemRegistry;
use tokio::time::{Instant, timeout_at};

use crate::node::health::is_machine_sick;
use crate::probe::error::ProbeError;
use crate::probe::grpc;
use crate::probe::http_get::{self, HttpProbeRequest};
use crate::runtime::{Error, RuntimeService};
use crate::spec::podspec::named_port;
use crate::util::address::join_host_port;

/// An exec probe that fails this long after its timeout has waited for the container runtime, and is repeated once.
const MAX_EXEC_OVERRUN: Duration = Duration::from_secs(2);
/// Delay before a gRPC probe connects again, like the first back-off of grpc-go.
const GRPC_RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// The action that a probe performs, with its port and variables resolved.
#[derive(Debug, Clone, PartialEq)]
pub enum ProbeAction {
    /// Runs this command in the container.
    Exec(Vec<String>),
    /// Opens a TCP connection.
    Tcp { host: String, port: u16 },
    /// Sends an HTTP GET request.
    Http(HttpProbeRequest),
    /// Calls the gRPC health checking service.
    Grpc { host: String, port: u16, service: String },
    /// The probe's spec is invalid for this reason.
    Invalid(String),
}

/// The result of executing a probe once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProbeOutcome {
    /// The probe succeeded.
    Success,
    /// The probe succeeded, with a warning for an Event.
    Warning(String),
    /// The probe failed with this message or output.
    Failure(String),
    /// The probe could not be executed, so the container's health is unknown.
    Error(String),
}

/// Resolves a port that is given by number or by the name of a container port.
///
/// # Errors
/// Fails if the name is unknown or the number is out of range.
pub fn resolve_port(container: &core::Container, port: &IntOrString) -> Result<u16, ProbeError> {
    let number = match port {
        IntOrString::Int(number) => *number,
        IntOrString::String(name) => {
            named_port(container, name).ok_or_else(|| ProbeError::PortNotFound(name.clone()))?
        }
    };
    u16::try_from(number).ok().filter(|port| *port > 0).ok_or(ProbeError::InvalidPort(number))
}

impl ProbeAction {
    /// Resolves a probe's handler for this container and pod IP.
    pub fn from_probe(container: &core::Container, probe: &core::Probe, pod_ip: &str) -> ProbeAction {
        let port = |port: &IntOrString| resolve_port(container, port);
        let made = if let Some(exec) = &probe.exec {
            crate::spec::env::probe_command(container, exec.command.as_deref().unwrap_or_default())
                .map(ProbeAction::Exec)
                .map_err(ProbeError::from)
        } else if let Some(get) = &probe.http_get {
            port(&get.port).map(|port| ProbeAction::Http(HttpProbeRequest::from_action(get, port, pod_ip)))
        } else if let Some(tcp) = &probe.tcp_socket {
            let host = tcp.host.clone().filter(|host| !host.is_empty()).unwrap_or_else(|| pod_ip.to_owned());
            port(&tcp.port).map(|port| ProbeAction::Tcp { host, port })
        } else if let Some(call) = &probe.grpc {
            let service = call.service.clone().unwrap_or_default();
            port(&IntOrString::Int(call.port)).map(|port| ProbeAction::Grpc { host: pod_ip.to_owned(), port, service })
        } else {
            Err(ProbeError::MissingHandler(container.name.clone()))
        };
        made.unwrap_or_else(|error| ProbeAction::Invalid(error.to_string()))
    }

    /// Executes the probe once, within `timeout`.
    pub async fn run(
        &self,
        runtime: &dyn RuntimeService,
        problems: &NodeProblemRegistry,
        container_id: &str,
        timeout: Duration,
    ) -> ProbeOutcome {
        let result = match self {
            ProbeAction::Exec(command) => {
                return run_exec_probe(runtime, problems, container_id, command, timeout).await;
            }
            ProbeAction::Tcp { host, port } => match tokio::time::timeout(timeout, http_get::dial(host, *port)).await {
                Ok(dialled) => dialled.map(drop),
                Err(_) => Err(ProbeError::Dial {
                    address: join_host_port(host, *port),
                    cause: std::io::ErrorKind::TimedOut.into(),
                }),
            },
            ProbeAction::Http(get) => return run_http_probe(get, timeout).await,
            ProbeAction::Grpc { host, port, service } => run_grpc_probe(host, *port, service, timeout).await,
            ProbeAction::Invalid(reason) => return ProbeOutcome::Error(reason.clone()),
        };
        result.map_or_else(|error| ProbeOutcome::Failure(error.to_string()), |()| ProbeOutcome::Success)
    }
}

async fn run_exec_probe(
    runtime: &dyn RuntimeService,
    problems: &NodeProblemRegistry,
    container_id: &str,
    command: &[String],
    timeout: Duration,
) -> ProbeOutcome {
    let started = Instant::now();
    let mut result = runtime.exec_sync(container_id, command, timeout).await;
    let mut was_sick = is_machine_sick(&problems.current());
    if !was_sick && matches!(result, Err(Error::Rejected(_))) && started.elapsed() > timeout + MAX_EXEC_OVERRUN {
        result = runtime.exec_sync(container_id, command, timeout).await;
        was_sick = is_machine_sick(&problems.current());
    }

    match result {
        Ok(exec) if exec.code == 0 => ProbeOutcome::Success,
        Ok(exec) => ProbeOutcome::Failure(exec.output),
        Err(Error::Rejected(reason)) if !was_sick => ProbeOutcome::Failure(reason),
        // The runtime cannot run the command or the container has exited, which says nothing about its health.
        Err(error) => ProbeOutcome::Error(error.to_string()),
    }
}

/// Unlike the other probes, a gRPC probe keeps connecting until its timeout.
async fn run_grpc_probe(host: &str, port: u16, service: &str, timeout: Duration) -> Result<(), ProbeError> {
    let deadline = Instant::now() + timeout;
    loop {
        let attempt = timeout_at(deadline, grpc::check(host, port, service, timeout)).await;
        match attempt.map_err(|_| ProbeError::GrpcTimeout(timeout.as_secs()))? {
            Err(ProbeError::GrpcConnect { .. }) if Instant::now() + GRPC_RECONNECT_DELAY < deadline => {
                tokio::time::sleep(GRPC_RECONNECT_DELAY).await;
            }
            result => return result,
        }
    }
}

/// Upstream: `DoHTTPProbe`, for which a body that cannot be read is neither a success nor a failure.
async fn run_http_probe(get: &HttpProbeRequest, timeout: Duration) -> ProbeOutcome {
    let deadline = Instant::now() + timeout;
    let response = match timeout_at(deadline, get.send(http_get::PROBE_USER_AGENT)).await {
        Ok(Ok(response)) => response,
        Ok(Err(error)) => return ProbeOutcome::Failure(error.to_string()),
        Err(_) => {
            let cause = "context deadline exceeded (Client.Timeout exceeded while awaiting headers)";
            return ProbeOutcome::Failure(format!("Get \"{}\": {cause}", get.url));
        }
    };
    let body = match timeout_at(deadline, response.body).await {
        Ok(Ok(body)) => String::from_utf8_lossy(&body).into_owned(),
        Ok(Err(error)) => return ProbeOutcome::Error(format!("failed to read the response body: {error}")),
        Err(_) => {
            let cause = "context deadline exceeded (Client.Timeout or context cancellation while reading body)";
            return ProbeOutcome::Error(cause.to_owned());
        }
    };

    match response.code {
        200..300 => ProbeOutcome::Success,
        300..400 => ProbeOutcome::Warning(format!("Probe terminated redirects, Response body: {body}")),
        code => ProbeOutcome::Failure(format!("HTTP probe failed with statuscode: {code}")),
    }
}

#[cfg(test)]
mod tests {
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use serde_json::{Value, json};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn ports_by_name_and_number() {
        let container: core::Container =
            serde_json::from_value(json!({"name": "c", "ports": [{"name": "web", "containerPort": 8080}]}))
                .expect("a container");
        for (port, expect) in [
            (IntOrString::Int(80), Ok(80)),
            (IntOrString::Int(70_000), Err("invalid port number: 70000")),
            (IntOrString::Int(0), Err("invalid port number: 0")),
            (IntOrString::String("web".into()), Ok(8080)),
            (IntOrString::String("9".into()), Err("port \"9\" not found")),
        ] {
            assert_eq!(
                resolve_port(&container, &port).map_err(|error| error.to_string()),
                expect.map_err(str::to_owned)
            );
        }
    }

    #[tokio::test]
    async fn an_exec_probe_that_a_sick_machine_cannot_run_is_no_failure() {
        let runtime = crate::runtime::hollow::HollowRuntime::new("c", "n");
        let id = runtime.run_pod_sandbox(&Default::default(), None).await.expect("a sandbox");
        let problems = NodeProblemRegistry::default();
        let rejected = ProbeAction::Exec(vec!["/missing/probe".to_owned()]);
        let failing = ProbeAction::Exec(vec!["false".to_owned()]);
        let timeout = Duration::from_secs(1);
        assert!(matches!(rejected.run(&runtime, &problems, &id, timeout).await, ProbeOutcome::Failure(_)));

        let stall = problem::Problem::new(problem::Code::RuntimeStalled, "it hangs", "Restart it");
        problems.raise(rpc::node_problems::NodeCheck::Runtime, stall);
        assert!(matches!(rejected.run(&runtime, &problems, &id, timeout).await, ProbeOutcome::Error(_)));
        assert!(matches!(failing.run(&runtime, &problems, &id, timeout).await, ProbeOutcome::Failure(_)));
    }

    fn check(probe: Value) -> ProbeAction {
        let container = json!({"name": "c", "env": [{"name": "PORT", "value": "80"}]});
        let container: core::Container = serde_json::from_value(container).expect("a container");
        ProbeAction::from_probe(&container, &serde_json::from_value(probe).expect("a probe"), "10.0.0.2")
    }

    #[test]
    fn an_exec_probe_expands_variables() {
        let expected = ["80", "$(PORT)", "$(date)"].map(str::to_owned).to_vec();
        assert_eq!(
            check(json!({"exec": {"command": ["$(PORT)", "$$(PORT)", "$(date)"]}})),
            ProbeAction::Exec(expected)
        );
    }

    /// An entry of `http_cases.json`, whose expectations are those of Go 1.24 with the settings of the kubelet.
    ///
    /// `$ADDRESS` is the server's, `$MANY` stands for 20 KiB of header lines, and `$HANG` keeps the connection open.
    #[derive(Debug, Default, serde::Deserialize)]
    #[serde(default, deny_unknown_fields)]
    struct HttpCase {
        path: String,
        headers: Vec<(String, String)>,
        /// The timeout in seconds, if the case waits for it.
        timeout: Option<u64>,
        /// The locations of the redirects that precede `responses`.
        redirects: Vec<String>,
        responses: Vec<String>,
        /// The beginning of the outcome, unless it is a success.
        outcome: Option<String>,
        /// Texts that the last request contains.
        sent: Vec<String>,
        /// Texts that the last request does not contain.
        absent: Vec<String>,
    }

    async fn probe_loopback(mut action: Value, listener: &TcpListener, timeout_seconds: u64) -> String {
        action["host"] = json!("127.0.0.1");
        action["port"] = json!(listener.local_addr().expect("an address").port());
        let ProbeAction::Http(get) = check(json!({"httpGet": action})) else { panic!("not an HTTP probe") };
        match run_http_probe(&get, Duration::from_secs(timeout_seconds)).await {
            ProbeOutcome::Success => "Success".to_owned(),
            ProbeOutcome::Warning(text) => format!("Warning: {text}"),
            ProbeOutcome::Failure(text) => format!("Failure: {text}"),
            ProbeOutcome::Error(text) => format!("Error: {text}"),
        }
    }

    async fn serve(listener: &TcpListener, case: &HttpCase, last_request: &mut Vec<u8>) {
        let redirects = case.redirects.iter().map(|location| format!("HTTP/1.1 302 Found\nLocation: {location}\n\n"));
        let successes = std::iter::repeat("HTTP/1.1 200 OK\n\n".to_owned());
        for response in redirects.chain(case.responses.clone()).chain(successes) {
            let (mut client, _) = listener.accept().await.expect("a client");
            last_request.clear();
            client.read_buf(last_request).await.expect("a request");
            let text = response.replace("$HANG", "").replace("$MANY", &"A: b\n".repeat(4096));
            client.write_all(text.as_bytes()).await.expect("a response");
            if response.ends_with("$HANG") {
                std::future::pending::<()>().await;
            }
        }
    }

    async fn check_http_case(case: Value) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        let case: HttpCase = serde_json::from_str(&case.to_string().replace("$ADDRESS", &address)).expect("a case");
        let headers = Vec::from_iter(case.headers.iter().map(|(name, value)| json!({"name": name, "value": value})));
        let action = json!({"path": case.path, "httpHeaders": headers});

        let mut request = Vec::with_capacity(4096);
        let outcome = tokio::select! {
            outcome = probe_loopback(action, &listener, case.timeout.unwrap_or(60)) => outcome,
            () = serve(&listener, &case, &mut request) => unreachable!("the server never ends"),
        };
        let request = String::from_utf8_lossy(&request);
        assert!(outcome.starts_with(case.outcome.as_deref().unwrap_or("Success")), "{outcome}: {case:?}");
        assert!(case.sent.iter().all(|text| request.contains(text)), "{request:?}: {case:?}");
        assert!(!case.absent.iter().any(|text| request.contains(text)), "{request:?}: {case:?}");
    }

    #[tokio::test]
    async fn http_probes_send_follow_and_accept_what_go_does() {
        let cases: Vec<Value> = serde_json::from_str(include_str!("http_cases.json")).expect("cases");
        futures::future::join_all(cases.into_iter().map(check_http_case)).await;
    }

    #[tokio::test]
    async fn endless_headers_fail_an_http_probe() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let server = async {
            let (mut client, _) = listener.accept().await.expect("a client");
            let hints = format!("HTTP/1.1 103 Hints\nA: {}\n\n", "b".repeat(4096));
            while client.write_all(hints.as_bytes()).await.is_ok() {}
        };
        let (outcome, ()) = tokio::join!(probe_loopback(json!({}), &listener, 60), server);
        assert!(outcome.starts_with("Failure") && outcome.contains("headers exceeded"), "{outcome}");
    }

    #[tokio::test]
    async fn an_https_probe_speaks_either_version_of_http() {
        let arguments = "req -x509 -newkey ed25519 -nodes -subj /CN=other -keyout -".split(' ');
        let pem = std::process::Command::new("openssl").args(arguments).output().expect("openssl").stdout;
        let pem = String::from_utf8(pem).expect("a key and a certificate");
        let credential = rpc::pki::CertifiedKeyPem { certificate_pem: pem.clone(), key_pem: pem };
        for protocol in ["h2", "http/1.1"] {
            let mut config = (*rpc::tls::web_server(&credential).expect("a site").config).clone();
            config.alpn_protocols = vec![protocol.into()];
            let acceptor = tokio_rustls::TlsAcceptor::from(std::sync::Arc::new(config));
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let server = async {
                let (client, _) = listener.accept().await.expect("a client");
                let client = TokioIo::new(acceptor.accept(client).await.expect("a handshake"));
                let service = hyper::service::service_fn(async |_| http::Response::builder().body("ok".to_owned()));
                let builder = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
                // The probe may close its connection at any time after the response.
                drop(builder.serve_connection(client, service).await);
            };
            let (outcome, ()) = tokio::join!(probe_loopback(json!({"scheme": "HTTPS"}), &listener, 60), server);
            assert_eq!(outcome, "Success", "{protocol}");
        }
    }
}
