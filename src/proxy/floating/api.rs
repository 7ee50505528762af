//! The virtual IP of the API server: one ready master holds it and forwards its port to its own API port.

use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::process::Stdio;
use std::time::Duration;

use base::health::Registry;
use base::task::Tasks;
use futures::future::BoxFuture;
use tokio::io::AsyncWriteExt as _;
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{Candidate, DesiredFloatingIps, FloatingIpState};
use crate::Error;
use crate::channels::publish;
use crate::kernel::nft::NftRunner;

/// How often the holder checks that the process that owns its table still runs.
const OWNER_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long the shutdown waits for the announcement that releases the address.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// Takes part in the election for the virtual IP `address` until `shutdown`, and forwards it to `api`, where this
/// master listens. A master that is not `ready` holds the address only if no master is ready, so that clients get its
/// explanation.
///
/// # Errors
/// Fails if nftables rejects the forwarding rule, or a task ends.
pub fn hold(
    cluster_id: &str,
    address: SocketAddrV4,
    api: SocketAddr,
    ready: watch::Receiver<bool>,
    shutdown: CancellationToken,
) -> BoxFuture<'_, Result<(), Error>> {
    Box::pin(async move {
        let prefix = rpc::link::interface_prefix(cluster_id);
        let script = script(&format!("hactl-{prefix}-api-{}", api.port()), address, api);
        NftRunner::default().run(&script).await?;

        let (desired, candidacies) = watch::channel(DesiredFloatingIps::new());
        let (state, results) = watch::channel(FloatingIpState::default());
        let holder = Holder { address, script, ready, desired, results };

        // The caller reports a failure.
        let mut tasks = Tasks::new(&shutdown, &Registry::<()>::default());
        let election = async move { super::run(&prefix, candidacies, &state).await };
        tasks.graceful().essential("virtual-ip-election", election);
        tasks.graceful().essential("virtual-ip-holder", holder.run(tasks.stop_token()));

        let result = tokio::select! {
            () = shutdown.cancelled() => Ok(()),
            failure = tasks.failed() => Err(failure.into()),
        };
        tasks.shut_down(RELEASE_TIMEOUT).await;
        result
    })
}

/// Enters this master in the election, and forwards the address while the master holds it.
struct Holder {
    address: SocketAddrV4,
    script: String,
    ready: watch::Receiver<bool>,
    desired: watch::Sender<DesiredFloatingIps>,
    results: watch::Receiver<FloatingIpState>,
}

impl Holder {
    /// Runs until `stop`. It then withdraws from the election, which releases the address and returns too.
    async fn run(mut self, stop: CancellationToken) {
        let mut owner: Option<Child> = None;
        while !stop.is_cancelled() {
            let priority = 1 + u8::from(*self.ready.borrow_and_update());
            let candidate = Candidate { priority, backends_digest: 0 };
            publish(&self.desired, [(*self.address.ip(), candidate)].into());

            tokio::select! {
                () = stop.cancelled() => break,
                Ok(()) = self.ready.changed() => {}
                Ok(()) = self.results.changed() => log_state(&self.results.borrow()),
                // `Child::wait` would close the owner's input, and so end it.
                () = tokio::time::sleep(OWNER_CHECK_INTERVAL) => {}
            }

            if self.results.borrow().held.is_empty() {
                owner = None;
            } else if owner.as_mut().is_none_or(|owner| !matches!(owner.try_wait(), Ok(None))) {
                let spawned = spawn_table_owner(&self.script).await;
                owner = spawned.inspect_err(|error| tracing::error!(%error, "failed to forward virtual-ip")).ok();
            }
        }
        self.desired.send_replace(DesiredFloatingIps::new());
    }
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
