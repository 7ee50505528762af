//! The `pods/exec`, `pods/attach` and `pods/portforward` subresources: finds the pod, opens a stream to its node, and
//! upgrades the connection.

use axum::response::Response;
use http::request::Parts;
use tokio::io::split;

use super::admission::admit_connect;
use super::target::{TargetPod, stream_error};
use crate::context::RequestContext;
use crate::request::query::QueryParams;
use crate::response::status::{Result, StatusError};
use crate::streams::pod_stream::{PodStreamRequest, RemoteCommandStdio};
use crate::streams::{
    PORT_FORWARD, PendingProtocolUpgrade, REMOTE_COMMAND, UpgradedConnection, forward, remote, tunnel,
};

/// Maximum number of ports that one WebSocket can forward.
const MAX_PORTS: usize = 64;

/// Serves `pods/exec` and `pods/attach`. The process starts before the upgrade, so that a node's rejection is a normal
/// HTTP error.
///
/// # Errors
/// 400 for invalid parameters or a pod that is not running, 404 for a missing pod, or an error from the node.
pub async fn remote_command(call: &RequestContext, parts: Parts) -> Result<Response> {
    admit_connect(call).await?;
    let stdio = parse_stdio(&call.query)?;
    let command: Vec<String> = call.query.all("command").map(str::to_owned).collect();
    let exec = call.resource.subresource == "exec";
    if exec && command.is_empty() {
        return Err(StatusError::bad_request("you must specify at least one command for the container"));
    }
    let pending = PendingProtocolUpgrade::negotiate(call, parts, &REMOTE_COMMAND).await?;
    let target = TargetPod::from_request(call).await?.require_active()?;
    let container = target.container(call.query.get("container"))?;
    let session = if exec {
        PodStreamRequest::Exec { container, command, stdio }
    } else {
        PodStreamRequest::Attach { container, stdio }
    };
    let opened = call.server.config.streams.open(&call.user, target.pod, session).await;
    let pod_stream = opened.map_err(|error| stream_error(call, error))?;
    Ok(pending.accept(move |upgraded| async move {
        match upgraded {
            UpgradedConnection::WebSocket(socket) => remote::over_websocket(socket, stdio, pod_stream).await,
            UpgradedConnection::Tunnel(socket) => {
                let (reader, writer) = tunnel(socket);
                remote::over_spdy(reader, writer, stdio, pod_stream).await;
            }
            UpgradedConnection::Raw(io) => {
                let (reader, writer) = split(io);
                remote::over_spdy(reader, writer, stdio, pod_stream).await;
            }
        }
    }))
}

fn parse_stdio(query: &QueryParams) -> Result<RemoteCommandStdio> {
    let tty = query.flag("tty");
    let stdio = RemoteCommandStdio {
        stdin: query.flag("stdin"),
        stdout: query.flag("stdout"),
        stderr: query.flag("stderr") && !tty,
        tty,
    };
    if !(stdio.stdin || stdio.stdout || stdio.stderr) {
        return Err(StatusError::bad_request("you must specify at least one of stdin, stdout, stderr"));
    }
    Ok(stdio)
}

/// Serves `pods/portforward`.
///
/// # Errors
/// 400 for invalid ports or a pod that is not running, 404 for a missing pod.
pub async fn port_forward(call: &RequestContext, parts: Parts) -> Result<Response> {
    admit_connect(call).await?;
    let pending = PendingProtocolUpgrade::negotiate(call, parts, &PORT_FORWARD).await?;
    let ports = parse_ports(&call.query)?;
    let target = TargetPod::from_request(call).await?.require_active()?;
    let pod = forward::PodPortDialer::new(call.server.clone(), call.user.clone(), target.pod);
    if pending.needs_ports_in_query() && ports.is_empty() {
        return Err(StatusError::bad_request("at least one port must be named by the parameter `ports`"));
    }
    Ok(pending.accept(move |upgraded| async move {
        match upgraded {
            UpgradedConnection::WebSocket(socket) => forward::over_websocket(socket, ports, pod).await,
            UpgradedConnection::Tunnel(socket) => {
                let (reader, writer) = tunnel(socket);
                forward::over_spdy(reader, writer, pod).await;
            }
            UpgradedConnection::Raw(io) => {
                let (reader, writer) = split(io);
                forward::over_spdy(reader, writer, pod).await;
            }
        }
    }))
}

/// Parses the forwarded ports from `ports=80&ports=81` or `ports=80,81`.
fn parse_ports(query: &QueryParams) -> Result<Vec<u16>> {
    let named = query.all("ports").flat_map(|value| value.split(',')).filter(|port| !port.is_empty());
    let ports: Option<Vec<u16>> = named.map(|port| port.parse().ok().filter(|port| *port != 0)).collect();
    match ports {
        Some(ports) if ports.len() <= MAX_PORTS => Ok(ports),
        Some(ports) => Err(StatusError::bad_request(format!("{} ports; at most {MAX_PORTS} are allowed", ports.len()))),
        None => {
            Err(StatusError::bad_request(format!("{:?} are not valid ports", query.all("ports").collect::<Vec<_>>())))
        }
    }
}
