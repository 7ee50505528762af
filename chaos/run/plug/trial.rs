//! Runs one trial: injects its faults under load, ends them, and checks what the visitors noticed.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use lab::{Direction, Fault, ProcessSignal};
use objects::ip::IpFamily;
use tokio::time::sleep;

use super::application::{self, API_ADDRESS, GATEWAY_ADDRESS, REPLICAS};
use super::neighbours;
use super::visitors::{BadVisit, Path, SLOW, Site, Visitors};
use crate::run::trials::cluster::{Cluster, MASTERS, OBSERVER, write};
use crate::run::trials::{saturate_cores, seconds};
use crate::run::wait::measure;

/// The time from the fault until the last bad request is sent.
const OUTAGE_LIMIT: Duration = Duration::from_millis(1500);
/// The time from the fault until all replicas are Ready elsewhere. Every fault lasts this long.
const REPLACEMENT_LIMIT: Duration = Duration::from_secs(15);
/// How long the visitors continue after the cluster has healed.
const SETTLE_TIME: Duration = Duration::from_secs(5);
const NO_RAFT: Fault = Fault::BlockPort(Direction::Inbound, 6444);

/// What happens to the victim.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    Unplug,
    Freeze,
    /// It is unplugged while the masters cannot reach each other.
    UnplugWithoutQuorum,
    /// It is unplugged, and so is every other machine except the entry node.
    UnplugTwo,
    /// It loses its connection to the entry node only.
    Sever,
    /// Its hactl and its dataplane are killed and stay down, while its pods serve.
    Kill,
}

/// How the machine that fails is chosen.
#[derive(Clone, Copy)]
pub enum Victim {
    Named(&'static str),
    IngressHolder(IpFamily),
    GatewayHolder,
    ApiHolder,
}

/// The parts that the three machines play in a trial.
struct Roles {
    victim: &'static str,
    entry: &'static str,
    third: &'static str,
}

impl Roles {
    async fn assign(cluster: &Cluster, victim: Victim) -> Result<Self> {
        let victim = match victim {
            Victim::Named(name) => name,
            Victim::IngressHolder(family) => {
                holder(cluster, application::ingress_address(cluster, family).await?).await?
            }
            Victim::GatewayHolder => holder(cluster, GATEWAY_ADDRESS.into()).await?,
            Victim::ApiHolder => holder(cluster, API_ADDRESS.into()).await?,
        };
        let others = Vec::from_iter(MASTERS.into_iter().filter(|machine| *machine != victim));
        Ok(Self { victim, entry: others[0], third: others[1] })
    }
}

async fn holder(cluster: &Cluster, address: std::net::IpAddr) -> Result<&'static str> {
    // The requests fill the router's neighbour table.
    Site::open(cluster, OBSERVER, "/healthz").await?;
    let hardware = neighbours::table().await?.remove(&address).with_context(|| format!("nobody holds {address}"))?;
    for machine in MASTERS {
        if cluster.sh(machine, "ip link show").await?.contains(&hardware) {
            return Ok(machine);
        }
    }
    bail!("{address} is at {hardware}, which no machine has")
}

/// The moments of a fault.
struct Timeline {
    began: Instant,
    /// When the fault was certainly in effect.
    injected: Instant,
    ended: Instant,
}

impl Timeline {
    /// Returns whether the request was sent after the end of the fault, or may have been in flight then.
    fn is_at_return(&self, visit: &BadVisit) -> bool {
        visit.begun + SLOW > self.ended
    }

    /// Describes the time from the fault until the last bad request on a path.
    fn outage(&self, bad: &[BadVisit], path: Path, family: IpFamily) -> String {
        let during = bad.iter().filter(|visit| visit.is_on(path, family) && !self.is_at_return(visit));
        match during.map(|visit| visit.begun.saturating_duration_since(self.began)).max() {
            Some(outage) => format!("{:.2} s", outage.as_secs_f64()),
            None => "none".to_owned(),
        }
    }

    /// Returns why the fault does not excuse a bad request, if it does not.
    fn violation(&self, failure: Failure, visit: &BadVisit) -> Option<&'static str> {
        // A frozen machine accepts connections, so only the other faults make a client retransmit its SYN.
        let was_retransmitted = failure != Failure::Freeze
            && matches!(visit.path, Path::NodePort | Path::ClusterIp)
            && visit.begun > self.injected;

        if self.is_at_return(visit) {
            Some("a request was bad at the machine's return")
        } else if visit.begun > self.began + OUTAGE_LIMIT {
            Some("the outage was too long")
        } else if failure == Failure::Kill && !visit.path.is_floating() {
            Some("a request was bad although all pods served")
        } else if was_retransmitted && visit.error.is_some() {
            Some("a connection attempt did not succeed elsewhere")
        } else {
            None
        }
    }

    /// Describes the first and the last violation on each path.
    fn violations(&self, failure: Failure, bad: &[BadVisit]) -> Vec<String> {
        let mut found = Vec::new();
        for (path, family) in Path::with_families() {
            let mut all = bad.iter().filter(|visit| visit.is_on(path, family)).filter_map(|visit| {
                let violation = self.violation(failure, visit)?;
                let time = visit.begun.saturating_duration_since(self.began);
                let error = visit.error.as_deref().unwrap_or("it was slow");
                Some(format!("{path:?} over {family}, {time:.2?} after the fault: {violation}: {error}"))
            });
            found.extend(all.next());
            found.extend(all.next_back());
        }
        found
    }
}

/// Returns the heading of the table whose rows the trials print.
pub fn heading() -> String {
    let paths = Path::ALL.map(|path| format!("{path:?}")).join(" | ");
    let rule = "|---".repeat(Path::ALL.len() + 6);
    format!("| Trial | Family | {paths} | Bad at return | Replaced | Route changes | Address moves |\n{rule}|")
}

/// Returns the cells of the paths in a family's row.
fn cells(family: IpFamily, describe: impl Fn(Path) -> String) -> String {
    Path::ALL.map(|path| if path.has(family) { describe(path) } else { "-".to_owned() }).join(" | ")
}

/// Lets a machine fail and return, and prints the rows.
///
/// # Errors
/// Describes all checks that failed.
pub async fn outage(cluster: &Cluster, name: &str, failure: Failure, victim: Victim) -> Result<()> {
    let roles = Roles::assign(cluster, victim).await?;
    let site = prepare(cluster, failure, &roles).await.context("failed to prepare")?;
    let containers = application::containers(cluster).await?;
    let earlier_changes = route_changes(cluster).await?;
    let visitors = Visitors::start(&site);

    let began = Instant::now();
    set_failure(cluster, failure, &roles, true).await?;
    let injected = Instant::now();
    let (replaced, ()) = tokio::join!(await_replacements(cluster, failure, &roles, began), sleep(REPLACEMENT_LIMIT));

    let timeline = Timeline { began, injected, ended: Instant::now() };
    set_failure(cluster, failure, &roles, false).await?;
    if failure == Failure::UnplugWithoutQuorum {
        sleep(SETTLE_TIME).await;
        set_fault(cluster, &MASTERS, NO_RAFT, false).await?;
    }
    let healed = await_healing(cluster).await;
    let record = visitors.finish().await?;
    let changes = route_changes(cluster).await?.saturating_sub(earlier_changes);

    let at_return = record.bad.iter().filter(|visit| timeline.is_at_return(visit)).count();
    let replaced_after = replaced.as_deref().unwrap_or("FAILED");
    for family in IpFamily::ALL {
        let outages = cells(family, |path| timeline.outage(&record.bad, path, family));
        println!("| {name} | {family} | {outages} | {at_return} | {replaced_after} | {changes} | {} |", record.moves);
    }

    let mut failures = timeline.violations(failure, &record.bad);
    failures.extend(replaced.err().into_iter().chain(healed.err()).map(|error| format!("{error:#}")));
    if (changes == 0) != (failure == Failure::Kill) {
        failures.push(format!("the nodes logged {changes} route changes"));
    }
    if failure != Failure::Unplug {
        failures.extend(check_running(cluster, &containers).await.err().map(|error| format!("{error:#}")));
    }
    ensure!(failures.is_empty(), "victim {}, entry node {}:\n{}", roles.victim, roles.entry, failures.join("\n"));
    Ok(())
}

/// Gives all machines a network fault that must cause no harm, and prints the rows. Packet loss comes with saturated
/// cores. Bad requests and route changes are only reported.
///
/// # Errors
/// When a connection breaks, a floating address moves, or a container stops.
pub async fn false_alarm(cluster: &Cluster, name: &str, fault: Fault, duration: Duration) -> Result<()> {
    let site = Site::open(cluster, OBSERVER, "/healthz").await?;
    let containers = application::containers(cluster).await?;
    let earlier_changes = route_changes(cluster).await?;
    let mut visitors = Visitors::start(&site);
    visitors.open_sessions(&site).await?;

    let busy = if matches!(fault, Fault::Loss(_)) { Some(saturate_cores()?) } else { None };
    set_fault(cluster, &MASTERS, fault, true).await?;
    sleep(duration).await;
    let record = visitors.finish().await?;
    let changes = route_changes(cluster).await?.saturating_sub(earlier_changes);
    drop(busy);
    set_fault(cluster, &MASTERS, fault, false).await?;

    for family in IpFamily::ALL {
        let count = |path: Path| record.bad.iter().filter(|visit| visit.is_on(path, family)).count();
        let bad = cells(family, |path| format!("{} bad", count(path)));
        println!("| {name} | {family} | {bad} | - | - | {changes} | {} |", record.moves);
    }

    ensure!(record.broken.is_empty(), "established connections broke: {:#?}", record.broken);
    ensure!(record.moves == 0, "a floating address moved, which breaks its connections");
    await_healing(cluster).await?;
    check_running(cluster, &containers).await
}

/// Makes the victim the leader, which is the worst case. A cut between two nodes has a leader that reaches both, so
/// that the control plane notices nothing.
async fn prepare(cluster: &Cluster, failure: Failure, roles: &Roles) -> Result<Site> {
    if failure == Failure::UnplugWithoutQuorum {
        // A former leader keeps idle connections to its peers, which the partition then breaks.
        cluster.elect(roles.entry).await?;
        cluster.elect(roles.third).await?;
    }
    cluster.elect(if failure == Failure::Sever { roles.third } else { roles.victim }).await?;
    let loses_quorum = matches!(failure, Failure::UnplugWithoutQuorum | Failure::UnplugTwo);
    let site = Site::open(cluster, roles.entry, if loses_quorum { "/livez" } else { "/healthz" }).await?;

    if failure == Failure::UnplugWithoutQuorum {
        set_fault(cluster, &MASTERS, NO_RAFT, true).await?;
        ensure!(write(cluster.api(), 0).await.is_err(), "the masters still have a quorum");
        site.await_quiet().await?;
    }
    Ok(site)
}

async fn set_failure(cluster: &Cluster, failure: Failure, roles: &Roles, is_active: bool) -> Result<()> {
    let fault = match failure {
        Failure::Unplug | Failure::UnplugWithoutQuorum => Fault::Unplug,
        Failure::Freeze => Fault::Freeze,
        Failure::Sever => Fault::Sever(cluster.lab.machine(roles.entry)?.address()),
        Failure::UnplugTwo => return set_fault(cluster, &[roles.victim, roles.third], Fault::Unplug, is_active).await,
        Failure::Kill if is_active => {
            let kill = ProcessSignal::Kill.systemctl_script();
            let script = format!("{kill}; hactl dataplane --kill --data-dir /var/lib/hactl");
            return cluster.sh(roles.victim, &script).await.map(drop);
        }
        Failure::Kill => return cluster.sh(roles.victim, "systemctl start hactl").await.map(drop),
    };
    set_fault(cluster, &[roles.victim], fault, is_active).await
}

async fn set_fault(cluster: &Cluster, machines: &[&str], fault: Fault, is_active: bool) -> Result<()> {
    for machine in machines {
        if is_active {
            cluster.inject(machine, fault).await?;
        } else {
            cluster.heal(machine, fault).await?;
        }
    }
    Ok(())
}

/// Describes the time until all replicas are Ready on the other machines, if the failure calls for that.
async fn await_replacements(cluster: &Cluster, failure: Failure, roles: &Roles, began: Instant) -> Result<String> {
    if failure != Failure::Unplug {
        return Ok("-".to_owned());
    }

    let check = async || {
        let mut nodes = application::ready_nodes(cluster, roles.entry).await?;
        nodes.retain(|node| node != roles.victim);
        ensure!(nodes.len() == REPLICAS, "the Ready pods are on {nodes:?}");
        anyhow::Ok(())
    };
    measure(began, REPLACEMENT_LIMIT, check).await.map(seconds).context("the pods were not replaced")
}

async fn await_healing(cluster: &Cluster) -> Result<()> {
    cluster.await_healthy().await?;
    sleep(SETTLE_TIME).await;
    Ok(())
}

/// Fails unless these containers, one for each replica, still run.
async fn check_running(cluster: &Cluster, containers: &[String]) -> Result<()> {
    let running = application::containers(cluster).await?;
    let kept = containers.iter().filter(|id| running.contains(id)).count();
    ensure!(kept == REPLICAS, "{kept} of {REPLICAS} containers kept running");
    Ok(())
}

/// Counts how often a node began or ceased to route around another. Unlike the metric, the log outlasts a restart.
async fn route_changes(cluster: &Cluster) -> Result<usize> {
    let mut changes = 0;
    for machine in MASTERS {
        let log = cluster.sh(machine, "journalctl --unit hactl --output cat").await?;
        changes += log.matches("routing around a").count();
        changes += log.matches("routing to a node again").count();
    }
    Ok(changes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_excuses_only_the_bad_requests_that_cannot_be_avoided() {
        let began = Instant::now();
        let at = |ms| began + Duration::from_millis(ms);
        let timeline = Timeline { began, injected: at(50), ended: at(15_000) };
        let is_excused = |failure, path, ms, error: Option<&str>| {
            let visit = BadVisit { path, family: IpFamily::V4, begun: at(ms), error: error.map(str::to_owned) };
            timeline.violations(failure, &[visit]).is_empty()
        };

        assert!(is_excused(Failure::Unplug, Path::NodePort, 1500, None));
        assert!(!is_excused(Failure::Unplug, Path::NodePort, 1501, None));
        assert!(!is_excused(Failure::Unplug, Path::FloatingApi, 16_000, None));

        assert!(is_excused(Failure::Unplug, Path::NodePort, 10, Some("timeout")));
        assert!(!is_excused(Failure::Unplug, Path::NodePort, 100, Some("timeout")));
        assert!(is_excused(Failure::Freeze, Path::NodePort, 100, Some("timeout")));

        assert!(is_excused(Failure::Kill, Path::FloatingIngress, 100, Some("refused")));
        assert!(!is_excused(Failure::Kill, Path::NodeIngress, 100, None));

        let late = BadVisit { path: Path::NodePort, family: IpFamily::V6, begun: at(1501), error: None };
        assert_eq!(timeline.violations(Failure::Unplug, &[late]).len(), 1);
    }
}
