//! The virtual address of the API: a master that is ready holds it, and leads its port to its own.

use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::process::Stdio;

use tokio::io::AsyncWriteExt as _;
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{Candidacy, Standing, Wanted};
use crate::Error;
use crate::kernel::nft::Nft;
use crate::run::publish;

/// Stands for `address` until `shutdown`; one that is not `ready` has it only where none is, and says why. `api`: where this
/// master listens.
///
/// # Errors
/// When the machine's nftables cannot lead the one to the other.
pub async fn hold(
    cluster_id: &str,
    address: SocketAddrV4,
    api: SocketAddr,
    mut ready: watch::Receiver<bool>,
    shutdown: CancellationToken,
) -> Result<(), Error> {
    let (prefix, ip) = (rpc::link::interface_prefix(cluster_id), *address.ip());
    let script = script(&format!("hactl-{prefix}-api-{}", api.port()), address, api);
    Nft::default().run(&script).await?;
    let (wanted, standing) = (watch::Sender::new(Wanted::new()), watch::Sender::new(Standing::default()));
    let (election, mut stands) = (super::run(&prefix, wanted.subscribe(), &standing), standing.subscribe());
    let follow = async move {
        let mut owner = None;
        while !shutdown.is_cancelled() {
            let priority = 1 + u8::from(*ready.borrow_and_update());
            publish(&wanted, [(ip, Candidacy { priority, backends_digest: 0 })].into());
            tokio::select! {
                () = shutdown.cancelled() => {}
                Ok(()) = ready.changed() => {}
                _ = stands.changed() => say(&stands.borrow()),
            }
            if stands.borrow().held.is_empty() {
                owner = None;
            } else if owner.as_mut().is_none_or(|owner: &mut Child| !matches!(owner.try_wait(), Ok(None))) {
                owner =
                    own(&script).await.inspect_err(|error| tracing::error!(%error, "virtual-ip leads nowhere")).ok();
            }
        }
        wanted.send_replace(Wanted::new());
    };
    tokio::join!(election, follow);
    Ok(())
}

fn say(standing: &Standing) {
    match standing.refused.values().next() {
        Some(why) => tracing::error!("virtual-ip is not taken: {why}"),
        None if !standing.elsewhere.is_empty() => tracing::warn!("virtual-ip is on no link of this master"),
        None => tracing::info!(held = !standing.held.is_empty(), "virtual-ip"),
    }
}

/// The table belongs to the process that made it: no reload of the firewall takes it, and it goes with that.
fn script(table: &str, address: SocketAddrV4, api: SocketAddr) -> String {
    let lead = if IpAddr::is_unspecified(&api.ip()) {
        format!("redirect to :{}", api.port())
    } else {
        format!("dnat to {api}")
    };
    let rule = format!("ip daddr {} tcp dport {} {lead}", address.ip(), address.port());
    let chains = ["prerouting", "output"]
        .map(|hook| format!("chain nat-{hook} {{ type nat hook {hook} priority -150; {rule}; }};"));
    format!("table ip {table} {{ flags owner; {} }}\n", chains.join(" "))
}

/// It ends when its input does, so with this process however that ends.
async fn own(script: &str) -> std::io::Result<Child> {
    let mut child = Command::new("nft")
        .arg("--interactive")
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;
    child.stdin.as_mut().ok_or(std::io::ErrorKind::BrokenPipe)?.write_all(script.as_bytes()).await?;
    Ok(child)
}
