//! Executes a single exec, TCP, HTTP or gRPC probe.

use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use rpc::node_problems::NodeProblemRegistry;
use tokio::time::Instant;

use super::error::ProbeError;
use super::grpc;
use super::http_get::{self, HttpProbeRequest};
use crate::node::health::is_machine_sick;
use crate::runtime::{Error, RuntimeService};

/// An exec probe that fails this long after its timeout has waited for the container runtime, and is repeated once.
const MAX_EXEC_OVERRUN: Duration = Duration::from_secs(2);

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
            let named = container.ports.iter().flatten().find(|port| port.name.as_deref() == Some(name));
            named.ok_or_else(|| ProbeError::PortNotFound(name.clone()))?.container_port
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
                    address: format!("{host}:{port}"),
                    cause: std::io::ErrorKind::TimedOut.into(),
                }),
            },
            ProbeAction::Http(get) => return run_http_probe(get, timeout).await,
            ProbeAction::Grpc { host, port, service } => grpc::check(host, *port, service, timeout).await,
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

async fn run_http_probe(get: &HttpProbeRequest, timeout: Duration) -> ProbeOutcome {
    match tokio::time::timeout(timeout, get.send(http_get::PROBE_USER_AGENT)).await {
        Ok(Ok(response)) => match response.code {
            200..300 => ProbeOutcome::Success,
            300..400 => ProbeOutcome::Warning(format!("Probe terminated redirects, Response body: {}", response.body)),
            code => ProbeOutcome::Failure(format!("HTTP probe failed with statuscode: {code}")),
        },
        Ok(Err(error)) => ProbeOutcome::Failure(error.to_string()),
        Err(_) => ProbeOutcome::Failure(format!(
            "Get \"{}\": context deadline exceeded (Client.Timeout exceeded while awaiting headers)",
            get.url
        )),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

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

        problems.raise(rpc::node_problems::NodeProblemType::Runtime, "RuntimeStalled", "it hangs");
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

    #[test]
    fn the_path_of_an_http_probe_is_escaped() {
        let ProbeAction::Http(get) = check(json!({"httpGet": {"port": 80, "path": "a b/%41/é?x=1&y=2"}})) else {
            panic!("not an HTTP probe");
        };
        assert_eq!(get.url.path, "/a%20b/%41/%C3%A9?x=1&y=2");
    }
}
