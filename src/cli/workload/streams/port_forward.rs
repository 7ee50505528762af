//! `hactl port-forward`: forwards local ports to ports of a pod.
//!
//! Each connection uses its own stream, so a broken one does not affect the others.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, Result, bail};
use k8s_openapi::api::core::v1::Pod;
use kube::api::Api;
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream};

use super::pods::{CliTargetPod, resolve_pod};
use crate::cli::output::{print_all, print_error};
use crate::cli::workload::client::{ConfigFlags, read, user_error};

/// Forward local ports to a pod
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Reach the pod's port 80 at localhost:8080
  hactl port-forward web-0 8080:80")]
pub struct PortForwardArgs {
    /// The pod, or `deploy/NAME`, `svc/NAME` for one pod behind it
    #[arg(value_name = "POD")]
    pod: String,
    /// Port mapping: `8080:80`, `80` for the same port on both sides, or `:80` for any free local port
    #[arg(required = true, value_name = "[LOCAL:]REMOTE")]
    ports: Vec<String>,
    /// Local address to listen on
    #[arg(long, value_name = "IP", default_value = "127.0.0.1")]
    address: IpAddr,
    #[command(flatten)]
    scope: ConfigFlags,
}

impl PortForwardArgs {
    /// Listens on the local ports and forwards connections until a listener fails.
    pub async fn run(self) -> Result<()> {
        let wanted = self.ports.iter().map(|text| parse_port_mapping(text)).collect::<Result<Vec<_>>>()?;
        let client = self.scope.client().await?;
        let namespace = self.scope.namespace(&client).to_owned();
        let CliTargetPod { pod, through } = resolve_pod(&client, &namespace, &self.pod).await?;
        let service = through.filter(|(plural, _)| plural == "services").map(|(_, service)| service);
        let object = read(&client, &format!("/api/v1/namespaces/{namespace}/pods/{pod}")).await?;
        let api = Api::<Pod>::namespaced(client, &namespace);
        let mut listening = tokio::task::JoinSet::new();
        for (local, remote) in wanted {
            let port = container_port(service.as_ref(), &object, &remote)?;
            let address = SocketAddr::new(self.address, local);
            let listener = TcpListener::bind(address).await.with_context(|| format!("cannot listen on {address}"))?;
            print_all(format!("Forwarding from {} -> {port}\n", listener.local_addr()?).as_bytes())?;
            listening.spawn(accept(listener, api.clone(), pod.clone(), port));
        }
        match listening.join_next().await {
            Some(ended) => ended?,
            None => Ok(()),
        }
    }
}

async fn accept(listener: TcpListener, api: Api<Pod>, pod: String, port: u16) -> Result<()> {
    loop {
        let (connection, _) = listener.accept().await.context("cannot accept connections")?;
        let api = api.clone();
        let pod = pod.clone();
        base::task::spawn("port-forward", async move {
            if let Err(error) = forward_connection(connection, &api, &pod, port).await {
                print_error(&error.context(format!("a connection to port {port} of {pod} ended")));
            }
        });
    }
}

async fn forward_connection(mut connection: TcpStream, api: &Api<Pod>, pod: &str, port: u16) -> Result<()> {
    let mut forwarder = api.portforward(pod, &[port]).await.map_err(user_error)?;
    let rejected = forwarder.take_error(port).context("a port has an error")?;
    let mut stream = forwarder.take_stream(port).context("a port has a stream")?;
    let result = tokio::select! {
        Some(why) = rejected => Err(anyhow::anyhow!(why)),
        // An error on the forwarded connection concerns only its two ends.
        _ = tokio::io::copy_bidirectional(&mut connection, &mut stream) => Ok(()),
    };
    forwarder.abort();
    result
}

/// Parses `[LOCAL:]REMOTE` into the local port (0 for any) and the remote port's number or name.
fn parse_port_mapping(text: &str) -> Result<(u16, String)> {
    let (local, remote) = text.split_once(':').unwrap_or((text, text));
    let local = match local {
        "" => 0,
        // A named port has no local number, so any free port is used.
        name if name == remote => name.parse().unwrap_or(0),
        number => number.parse().with_context(|| format!("`{number}` in `{text}` is not a port"))?,
    };
    if remote.is_empty() {
        bail!("`{text}` names no port of the pod");
    }
    Ok((local, remote.to_owned()))
}

/// Resolves a port number or name to a container port of the pod. If the pod was selected through a Service, `text`
/// refers to a port of that Service.
fn container_port(service: Option<&Value>, pod: &Value, text: &str) -> Result<u16> {
    let number = |value: &Value| value.as_u64().and_then(|port| u16::try_from(port).ok());
    let mut text = text.to_owned();
    if let Some(service) = service {
        let ports = service["spec"]["ports"].as_array().map(Vec::as_slice).unwrap_or_default();
        let requested = text.parse::<u16>().ok();
        let found = ports
            .iter()
            .find(|port| port["name"] == text || (requested.is_some() && number(&port["port"]) == requested));
        let found = found.with_context(|| format!("the service has no port {text}"))?;
        text = match &found["targetPort"] {
            Value::Null => found["port"].to_string(),
            Value::String(name) => name.clone(),
            number => number.to_string(),
        };
    }
    if let Ok(port) = text.parse::<u16>() {
        return Ok(port);
    }
    let containers = pod["spec"]["containers"].as_array().map(Vec::as_slice).unwrap_or_default();
    let mut ports = containers.iter().flat_map(|container| container["ports"].as_array().into_iter().flatten());
    let named = ports.find(|port| port["name"] == text).and_then(|port| number(&port["containerPort"]));
    named.with_context(|| format!("the pod has no port named {text}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn port_mappings_are_parsed_and_resolved() {
        for (text, want) in [("80", (80, "80")), ("8080:80", (8080, "80")), (":80", (0, "80")), ("http", (0, "http"))] {
            let (local, remote) = parse_port_mapping(text).expect("a pair");
            assert_eq!((local, remote.as_str()), want, "{text}");
        }
        for text in ["80:", "x:80", "70000:80"] {
            assert!(parse_port_mapping(text).is_err(), "{text}");
        }
        let pod = json!({"spec": {"containers": [{"ports": [{"name": "http", "containerPort": 8080}]}]}});
        let service = json!({"spec": {"ports": [{"name": "web", "port": 80, "targetPort": "http"}, {"port": 81}]}});
        let port = |service: Option<&Value>, text: &str| container_port(service, &pod, text).ok();
        assert_eq!((port(None, "http"), port(None, "9"), port(None, "x")), (Some(8080), Some(9), None));
        let service = Some(&service);
        let found = ["80", "web", "81", "82"].map(|text| port(service, text));
        assert_eq!(found, [Some(8080), Some(8080), Some(81), None]);
    }
}
