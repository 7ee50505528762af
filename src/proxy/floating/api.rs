//! The virtual IP of the API server: one ready master holds it and forwards its port to its own API port.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use base::health::Registry;
use base::task::Tasks;
use futures::future::BoxFuture;
use problem::{Code, Problem, Severity};
use rpc::link::Standing;
use tokio::io::AsyncWriteExt as _;
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{Candidate, DesiredFloatingIps, FloatingIpState};
use crate::Error;
use crate::channels::publish;
use crate::kernel::nft::NftRunner;

/// How often a master checks that the process that owns its table still runs.
const OWNER_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long the shutdown waits for the announcement that releases the address.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// Receives the reason why this master cannot hold the address, or `None` if it can. The message follows its name.
type Report = Arc<dyn Fn(Option<Problem>) + Send + Sync>;

/// The changing inputs of a master's election for the virtual IP.
#[derive(Clone)]
pub struct VirtualIpInputs {
    /// Whether the master is ready.
    pub ready: watch::Receiver<bool>,
    /// How well the machine's network paths work.
    pub standing: watch::Receiver<Standing>,
    /// The key with which the masters sign their messages; empty while it is unknown.
    pub key: watch::Receiver<String>,
}

/// Takes part in the election for the virtual IP `address` until `shutdown`, and forwards it to `api`, where this
/// master listens. A master that is not `ready` holds the address only if no master is ready, so that clients get its
/// explanation. A master that does not listen in the family of `address` never holds it. Among ready masters, one of
/// a better `standing` gets a vacant address, or that of a holder with faulty paths. `report` receives the reason why
/// this master cannot hold it, or `None`.
///
/// # Errors
/// Fails if nftables rejects the forwarding rule, or a task ends.
pub fn hold(
    cluster_id: &str,
    address: SocketAddr,
    api: SocketAddr,
    VirtualIpInputs { ready, standing, key }: VirtualIpInputs,
    report: Report,
    shutdown: CancellationToken,
) -> BoxFuture<'_, Result<(), Error>> {
    Box::pin(async move {
        if address.is_ipv4() != api.is_ipv4() && api.ip() != Ipv6Addr::UNSPECIFIED {
            tracing::error!(%address, %api, "cannot acquire virtual-ip: this master does not listen in its IP family");
            let message = "does not listen in the IP family of virtual-ip";
            let remedy = "Restart hactl on that machine, with a `listen-api` that names no single address";
            report(Some(Problem::new(Code::MasterMisconfigured, message, remedy)));
            shutdown.cancelled().await;
            return Ok(());
        }

        let prefix = rpc::link::interface_prefix(cluster_id);
        let table = Table::new(format!("hactl-{prefix}-api-{}", api.port()), address, api);
        NftRunner::default().run(&table.script()).await?;

        let (desired, candidacies) = watch::channel(DesiredFloatingIps::new());
        let (state, results) = watch::channel(FloatingIpState::default());
        let holder = Holder { address, table, ready, standing, report, desired, results };

        // The caller reports a failure.
        let mut tasks = Tasks::new(&shutdown, &Registry::<()>::default());
        let election = async move { super::run(&prefix, key, candidacies, &state).await };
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

/// Enters this master in the election, and keeps its table in line with the result.
struct Holder {
    address: SocketAddr,
    table: Table,
    ready: watch::Receiver<bool>,
    standing: watch::Receiver<Standing>,
    report: Report,
    desired: watch::Sender<DesiredFloatingIps>,
    results: watch::Receiver<FloatingIpState>,
}

impl Holder {
    /// Runs until `stop`. It then withdraws from the election, which releases the address and returns too.
    async fn run(mut self, stop: CancellationToken) {
        while !stop.is_cancelled() {
            let is_held = !self.results.borrow().held.is_empty();
            if let Err(error) = self.table.apply(is_held).await {
                tracing::error!(%error, "failed to forward virtual-ip");
            }

            (self.report)(describe(&self.results.borrow()));

            let priority = 1 + u8::from(*self.ready.borrow_and_update());
            let candidate =
                Candidate { priority, backends_digest: 0 }.with_standing(*self.standing.borrow_and_update());
            publish(&self.desired, [(self.address.ip(), candidate)].into());

            tokio::select! {
                () = stop.cancelled() => break,
                Ok(()) = self.ready.changed() => {}
                Ok(()) = self.standing.changed() => {}
                Ok(()) = self.results.changed() => log_state(&self.results.borrow()),
                // `Child::wait` would close the owner's input, and so end it.
                () = tokio::time::sleep(OWNER_CHECK_INTERVAL) => {}
            }
        }
        self.desired.send_replace(DesiredFloatingIps::new());

        // The table of the next address has the same name.
        if let Some((owner, _)) = &mut self.table.owner
            && let Err(error) = owner.kill().await
        {
            tracing::warn!(%error, "failed to remove the table of virtual-ip");
        }
    }
}

fn describe(state: &FloatingIpState) -> Option<Problem> {
    let remedy = "Set virtual-ip to an unused address of the masters' subnet with `hactl settings set`";
    if let Some(why) = state.rejected.values().next() {
        return Some(Problem::new(Code::MasterMisconfigured, format!("cannot hold virtual-ip: {why}"), remedy));
    }
    // A master at another site is off the link on purpose.
    let message = format!("cannot hold virtual-ip: {} is in none of its subnets", state.off_link.first()?);
    Some(Problem::new(Code::MasterMisconfigured, message, remedy).with_severity(Severity::Notice))
}

fn log_state(state: &FloatingIpState) {
    match state.rejected.values().next() {
        Some(why) => tracing::error!("cannot acquire virtual-ip: {why}"),
        None if !state.off_link.is_empty() => tracing::warn!("virtual-ip is not in any subnet of this master"),
        None => tracing::info!(held = !state.held.is_empty(), "virtual-ip state changed"),
    }
}

/// The nftables table that forwards the virtual IP. It is owned by the process that creates it, so it survives firewall
/// reloads and disappears with that process.
struct Table {
    /// The family and the name, as nft commands take them.
    name: String,
    /// The expression that matches connections to the virtual IP.
    destination: String,
    /// The statement that sends them to this master.
    translation: String,
    /// The owning process, and whether its table is that of a holder.
    owner: Option<(Child, bool)>,
}

impl Table {
    fn new(name: String, address: SocketAddr, api: SocketAddr) -> Self {
        let family = if address.is_ipv4() { "ip" } else { "ip6" };
        let destination = format!("{family} daddr {} tcp dport {}", address.ip(), address.port());
        let translation = if IpAddr::is_unspecified(&api.ip()) {
            format!("redirect to :{}", api.port())
        } else {
            format!("dnat to {api}")
        };
        Self { name: format!("{family} {name}"), destination, translation, owner: None }
    }

    /// Returns the script that creates the table. Connections that arrive from the address's link are always forwarded,
    /// because clients follow an announcement faster than a rule can be added. Those of this machine and its pods go to
    /// the holder while the chain `held` is empty.
    fn script(&self) -> String {
        let Self { name, destination, translation, .. } = self;
        let from_link = format!("{destination} fib daddr . iif oif exists {translation};");
        let chains = [("prerouting", from_link.as_str()), ("output", "")].map(|(hook, rule)| {
            format!("chain nat-{hook} {{ type nat hook {hook} priority -150; {rule} jump held; }};")
        });
        format!("table {name} {{ flags owner; chain held {{ }}; {} }}\n", chains.join(" "))
    }

    /// Creates the table if it has no running owner, and fills or empties the chain `held`.
    async fn apply(&mut self, is_held: bool) -> std::io::Result<()> {
        let running = self.owner.take_if(|(owner, _)| matches!(owner.try_wait(), Ok(None)));
        let (mut owner, was_held) = match running {
            Some(running) => running,
            None => (spawn_table_owner(&self.script()).await?, false),
        };

        if is_held != was_held {
            let command = if is_held {
                format!("add rule {} held {} {}\n", self.name, self.destination, self.translation)
            } else {
                format!("flush chain {} held\n", self.name)
            };
            send(&mut owner, &command).await?;
        }
        self.owner = Some((owner, is_held));
        Ok(())
    }
}

async fn send(owner: &mut Child, line: &str) -> std::io::Result<()> {
    owner.stdin.as_mut().ok_or(std::io::ErrorKind::BrokenPipe)?.write_all(line.as_bytes()).await
}

/// Starts an `nft` process that creates and owns the table. It exits when its input closes, and therefore whenever this
/// process ends.
#[expect(clippy::disallowed_methods, reason = "the child runs for as long as this master does")]
async fn spawn_table_owner(script: &str) -> std::io::Result<Child> {
    let mut child = Command::new("nft")
        .arg("--interactive")
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;
    send(&mut child, script).await?;
    Ok(child)
}
