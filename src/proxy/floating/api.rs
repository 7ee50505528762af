//! The virtual IP of the API server: one ready master holds it and forwards its port to its own API port.

use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::process::Stdio;

use futures::future::BoxFuture;
use tokio::io::AsyncWriteExt as _;
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{DesiredFloatingIps, FloatingIpElectionCandidate, FloatingIpState};
use crate::Error;
use crate::channels::publish;
use crate::kernel::nft::NftRunner;

/// Takes part in the election for the virtual IP `address` until `shutdown`, and forwards it to `api`, where this
/// master listens. A master that is not `ready` holds the address only if no master is ready, so that clients get its
/// explanation.
///
/// # Errors
/// Fails if nftables rejects the forwarding rule.
pub fn hold(
    cluster_id: &str,
    address: SocketAddrV4,
    api: SocketAddr,
    mut ready: watch::Receiver<bool>,
    shutdown: CancellationToken,
) -> BoxFuture<'_, Result<(), Error>> {
    Box::pin(async move {
        let (prefix, ip) = (rpc::link::interface_prefix(cluster_id), *address.ip());
        let script = script(&format!("hactl-{prefix}-api-{}", api.port()), address, api);
        NftRunner::default().run(&script).await?;
        let (desired, state) =
            (watch::Sender::new(DesiredFloatingIps::new()), watch::Sender::new(FloatingIpState::default()));
        let (election, mut results) = (super::run(&prefix, desired.subscribe(), &state), state.subscribe());
        let follow = async move {
            let mut owner = None;
            while !shutdown.is_cancelled() {
                let priority = 1 + u8::from(*ready.borrow_and_update());
                publish(&desired, [(ip, FloatingIpElectionCandidate { priority, backends_digest: 0 })].into());
                tokio::select! {
                    () = shutdown.cancelled() => {}
                    Ok(()) = ready.changed() => {}
                    _ = results.changed() => log_state(&results.borrow()),
                }
                if results.borrow().held.is_empty() {
                    owner = None;
                } else if owner.as_mut().is_none_or(|owner: &mut Child| !matches!(owner.try_wait(), Ok(None))) {
                    owner = spawn_table_owner(&script)
                        .await
                        .inspect_err(|error| tracing::error!(%error, "failed to forward virtual-ip"))
                        .ok();
                }
            }
            desired.send_replace(DesiredFloatingIps::new());
        };
        tokio::join!(election, follow);
        Ok(())
    })
}

fn log_state(state: &FloatingIpState) {
    match state.rejected.values().next() {
        Some(why) => tracing::error!("cannot acquire virtual-ip: {why}"),
        None if !state.off_link.is_empty() => tracing::warn!("virtual-ip is not in any subnet of this master"),
        None => tracing::info!(held = !state.held.is_empty(), "virtual-ip state changed"),
    }
}

/// Returns the nftables script that forwards the virtual IP. The table is owned by the process that creates it, so it
/// survives firewall reloads and disappears with that process.
fn script(table: &str, address: SocketAddrV4, api: SocketAddr) -> String {
    let translation = if IpAddr::is_unspecified(&api.ip()) {
        format!("redirect to :{}", api.port())
    } else {
        format!("dnat to {api}")
    };
    let rule = format!("ip daddr {} tcp dport {} {translation}", address.ip(), address.port());
    let chains = ["prerouting", "output"]
        .map(|hook| format!("chain nat-{hook} {{ type nat hook {hook} priority -150; {rule}; }};"));
    format!("table ip {table} {{ flags owner; {} }}\n", chains.join(" "))
}

/// Starts an `nft` process that creates and owns the table. It exits when its input closes, and therefore whenever this
/// process ends.
#[expect(clippy::disallowed_methods, reason = "the child runs for as long as this master holds the address")]
async fn spawn_table_owner(script: &str) -> std::io::Result<Child> {
    let mut child = Command::new("nft")
        .arg("--interactive")
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;
    child.stdin.as_mut().ok_or(std::io::ErrorKind::BrokenPipe)?.write_all(script.as_bytes()).await?;
    Ok(child)
}
