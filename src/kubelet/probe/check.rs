//! What one probe does, once.

use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::grpc;
use super::web::{self, Get};
use crate::runtime::{Error, Runtime};

#[derive(Debug, Clone, PartialEq)]
pub enum Check {
    Exec(Vec<String>),
    Tcp {
        host: String,
        port: u16,
    },
    Http(Get),
    Grpc {
        host: String,
        port: u16,
        service: String,
    },
    /// It cannot be done, and why.
    Impossible(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    Success,
    /// A success with something to say.
    Warning(String),
    Failure(String),
    /// Nothing was found out.
    Error(String),
}

/// The number of a port that is given by number or by the name of one of the container's.
pub fn port_of(container: &core::Container, port: &IntOrString) -> Result<u16, String> {
    let number = match port {
        IntOrString::Int(number) => *number,
        IntOrString::String(name) => {
            let named = container.ports.iter().flatten().find(|port| port.name.as_deref() == Some(name));
            named.ok_or_else(|| format!("port {name:?} not found"))?.container_port
        }
    };
    u16::try_from(number).ok().filter(|port| *port > 0).ok_or_else(|| format!("invalid port number: {number}"))
}

impl Check {
    pub fn of(container: &core::Container, probe: &core::Probe, pod_ip: &str) -> Check {
        let port = |port: &IntOrString| port_of(container, port);
        let made = if let Some(exec) = &probe.exec {
            crate::env::probe_command(container, exec.command.as_deref().unwrap_or_default()).map(Check::Exec)
        } else if let Some(get) = &probe.http_get {
            port(&get.port).map(|port| Check::Http(Get::of(get, port, pod_ip)))
        } else if let Some(tcp) = &probe.tcp_socket {
            let host = tcp.host.clone().filter(|host| !host.is_empty()).unwrap_or_else(|| pod_ip.to_owned());
            port(&tcp.port).map(|port| Check::Tcp { host, port })
        } else if let Some(call) = &probe.grpc {
            let service = call.service.clone().unwrap_or_default();
            port(&IntOrString::Int(call.port)).map(|port| Check::Grpc { host: pod_ip.to_owned(), port, service })
        } else {
            Err(format!("missing probe handler for {}", container.name))
        };
        made.unwrap_or_else(Check::Impossible)
    }

    pub async fn run(&self, runtime: &dyn Runtime, container_id: &str, timeout: Duration) -> Outcome {
        let result = match self {
            Check::Exec(command) => match runtime.exec(container_id, command, timeout).await {
                Ok(exec) if exec.code == 0 => Ok(()),
                Ok(exec) => Err(exec.output),
                Err(Error::Refused(why)) => Err(why),
                // The engine is away, or the container has ended: that says nothing of its health.
                Err(error) => return Outcome::Error(error.to_string()),
            },
            Check::Tcp { host, port } => match tokio::time::timeout(timeout, web::dial(host, *port)).await {
                Ok(dialled) => dialled.map(drop),
                Err(_) => Err(format!("dial tcp {host}:{port}: i/o timeout")),
            },
            Check::Http(get) => return ask(get, timeout).await,
            Check::Grpc { host, port, service } => grpc::check(host, *port, service, timeout).await,
            Check::Impossible(why) => return Outcome::Error(why.clone()),
        };
        result.map_or_else(Outcome::Failure, |()| Outcome::Success)
    }
}

async fn ask(get: &Get, timeout: Duration) -> Outcome {
    match tokio::time::timeout(timeout, get.answer(web::PROBE)).await {
        Ok(Ok(answer)) => match answer.code {
            200..300 => Outcome::Success,
            300..400 => Outcome::Warning(format!("Probe terminated redirects, Response body: {}", answer.body)),
            code => Outcome::Failure(format!("HTTP probe failed with statuscode: {code}")),
        },
        Ok(Err(why)) => Outcome::Failure(why),
        Err(_) => Outcome::Failure(format!(
            "Get \"{}\": context deadline exceeded (Client.Timeout exceeded while awaiting headers)",
            get.place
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
            assert_eq!(port_of(&container, &port), expect.map_err(str::to_owned));
        }
    }

    fn check(probe: Value) -> Check {
        let container = json!({"name": "c", "env": [{"name": "PORT", "value": "80"}]});
        let container: core::Container = serde_json::from_value(container).expect("a container");
        Check::of(&container, &serde_json::from_value(probe).expect("a probe"), "10.0.0.2")
    }

    #[test]
    fn an_exec_probe_expands_variables() {
        let expected = ["80", "$(PORT)", "$(date)"].map(str::to_owned).to_vec();
        assert_eq!(check(json!({"exec": {"command": ["$(PORT)", "$$(PORT)", "$(date)"]}})), Check::Exec(expected));
    }

    #[test]
    fn the_path_of_an_http_probe_is_escaped() {
        let Check::Http(get) = check(json!({"httpGet": {"port": 80, "path": "a b/%41/é?x=1&y=2"}})) else {
            panic!("not an HTTP probe");
        };
        assert_eq!(get.place.path, "/a%20b/%41/%C3%A9?x=1&y=2");
    }
}
