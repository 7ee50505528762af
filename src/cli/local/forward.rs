//! `hactl local forward`: runs [`proxy::local_forwarder`] for the masters in a local cluster's layout.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::layout::LocalClusterLayout;
use super::ports::ReservedPortSockets;

const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// Forwards connections to the masters of the local cluster in `dir` until `shutdown` is cancelled.
pub async fn run(dir: PathBuf, shutdown: CancellationToken) -> Result<()> {
    let layout = LocalClusterLayout::load(&dir)?;
    let port = layout.spec.port;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .await
        .with_context(|| format!("port {port} is taken; stop what uses it (`ss -ltnp 'sport = :{port}'`)"))?;
    let api_ports = watch::Sender::new(ports(&layout));
    let mut forwarder = proxy::local_forwarder::run(listener, api_ports.subscribe(), shutdown);

    let mut reservations = ReservedPortSockets::default();
    let mut reload = tokio::time::interval(RELOAD_INTERVAL);
    loop {
        tokio::select! {
            () = &mut forwarder => return Ok(()),
            _ = reload.tick() => refresh(&dir, &api_ports, &mut reservations),
        }
    }
}

fn ports(layout: &LocalClusterLayout) -> Vec<u16> {
    layout.spec.masters.iter().map(|master| master.api).collect()
}

/// Reloads the layout to pick up masters that a later `up` added, and reserves the ports of stopped masters against
/// other local clusters.
fn refresh(dir: &Path, api_ports: &watch::Sender<Vec<u16>>, reservations: &mut ReservedPortSockets) {
    let Ok(layout) = LocalClusterLayout::load(dir) else { return };
    for master in &layout.spec.masters {
        reservations.reserve_shared(master.api);
        reservations.reserve_shared(master.peer);
    }
    api_ports.send_replace(ports(&layout));
}
