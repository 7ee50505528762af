//! Fails the machine of a single writer on Ceph, and checks that its volume moves and keeps every acknowledged write.
//!
//! Each of three machines is a master, a node, a Ceph monitor and an OSD. The directory `machine` has what runs on
//! them: Ceph's set-up, a CSI driver whose detach is Ceph's blocklist, and the writer.

mod journal;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, bail, ensure};
use lab::{Backend, Fault, Lab, Topology};

use super::targets::blocking;
use super::trials::cluster::{Cluster, MASTERS, OBSERVER};
use super::trials::{Selection, seconds};
use super::wait::eventually;
use journal::{Damage, Entry, Journal, Outage};

/// The files that every machine has in `/opt/ceph`, relative to the root of the repository.
const FILES: &str = "chaos/run/ceph/machine";
/// Limit of the time from a failure to the first acknowledged write on another machine.
const MAX_OUTAGE: Duration = Duration::from_secs(60);
/// A write that reached Ceph just before the cable was pulled is not applied again, so the control may need several
/// failovers to cause an overwrite.
const MAX_CONTROL_FAILOVERS: usize = 5;
/// The number of failovers. In every second one, the writer's machine is made the leader first.
const FAILOVERS: usize = 20;
/// The failures of the writer's machine, which take turns.
const FAILURES: [Fault; 3] = [Fault::PowerOff, Fault::Unplug, Fault::Freeze];
/// The trials, in the order in which they run, and whether the driver fences in them. The control leaves the fence off.
pub const TRIALS: [(&str, bool); 2] = [("failovers", true), ("control", false)];

/// Runs the selected trials and prints their results.
pub async fn run(selection: &Selection) -> Result<()> {
    let run = async |cluster: &Cluster, _: &str, is_fenced: bool| {
        if is_fenced { run_failovers(cluster).await } else { run_control(cluster).await }
    };
    selection.run_each(Backend::Systemd, TRIALS, install, run).await
}

/// Installs the cluster, Ceph, the driver and the writer.
async fn install(lab: Arc<Lab>) -> Result<Cluster> {
    let mut topology = Topology::combined(3);
    for spec in &mut topology.machines {
        spec.flavour = "storage";
    }

    let cluster = Cluster::start(lab, topology, provide_files).await?;
    cluster.sh_on(&MASTERS, "/opt/ceph/install").await?;
    println!("{}", cluster.sh(OBSERVER, "/opt/ceph/admin.py deploy").await?);
    settle(&cluster).await?;
    Ok(cluster)
}

/// Fails if a record is damaged, a failover is too slow, or the new writer is restarted.
async fn run_failovers(cluster: &Cluster) -> Result<()> {
    let mut outages = Vec::new();
    let mut violations = Vec::new();
    for (number, failure) in (1..=FAILOVERS).zip(FAILURES.into_iter().cycle()) {
        if number.is_multiple_of(2) {
            cluster.sh(&next_write(cluster).await?.machine, "/opt/ceph/admin.py lead").await?;
        }
        let outage = fail_over(cluster, &number.to_string(), failure).await?;
        let damage = inspect(cluster).await?;
        ensure!(damage.lost.is_empty() && damage.overwritten.is_empty(), "failover {number}: {damage}");

        if outage.total > MAX_OUTAGE {
            violations.push(format!("failover {number} took more than {MAX_OUTAGE:?}"));
        }
        if next_write(cluster).await?.writer() != outage.first_write.writer() {
            violations.push(format!("the new writer was restarted after failover {number}"));
        }
        outages.push(outage);
    }
    print_range("outage", outages.iter().map(|outage| outage.total).collect());
    print_range("hactl's share", outages.iter().map(Outage::hactl).collect());
    print_range("Ceph's share", outages.iter().map(Outage::ceph).collect());
    println!("{}", inspect(cluster).await?);

    ensure!(violations.is_empty(), "{}", violations.join("; "));
    Ok(())
}

fn provide_files(lab: &Lab) -> Result<()> {
    for file in std::fs::read_dir(FILES).context("run these trials in the root directory of the repository")? {
        let file = file?;
        lab.provide(&file.path(), &format!("/opt/ceph/{}", file.file_name().to_string_lossy()))?;
    }
    lab.provide(Path::new("proto/csi/csi.proto"), "/opt/ceph/csi.proto")?;
    lab.provide(Path::new("proto/pluginregistration/api.proto"), "/opt/ceph/registration.proto")
}

async fn read_journal(cluster: &Cluster) -> Result<Journal> {
    blocking(cluster.lab.clone(), Journal::read).await
}

/// Waits for a write that is acknowledged after this call.
async fn next_write(cluster: &Cluster) -> Result<Entry> {
    let since = UNIX_EPOCH.elapsed()?;
    eventually("a write is acknowledged", async || read_journal(cluster).await?.first_write(since)).await
}

/// Waits until the nodes are Ready, Ceph has three copies, and no former writer's client can still send a write.
async fn settle(cluster: &Cluster) -> Result<()> {
    cluster.sh_on(&MASTERS, "/opt/ceph/admin.py settle").await.map(drop)
}

/// Fails the writer's machine until another machine writes, prints the outage, and brings the machine back.
async fn fail_over(cluster: &Cluster, name: &str, failure: Fault) -> Result<Outage> {
    let leader = cluster.status().await?.leader;
    let victim = next_write(cluster).await?.machine;
    let role = if leader.as_ref() == Some(&victim) { "leader" } else { "follower" };

    let since = UNIX_EPOCH.elapsed()?;
    cluster.inject(&victim, failure).await?;
    let outage =
        eventually("another machine writes", async || read_journal(cluster).await?.outage(&victim, since)).await;
    // Also after a failure, so that the machine's logs can be saved.
    cluster.heal(&victim, failure).await?;

    let title = format!("{name}: {failure:?} of {victim} ({role})");
    let outage = outage.context(title.clone())?;
    println!("{title:<32} {outage}");
    settle(cluster).await?;
    Ok(outage)
}

/// Compares the acknowledged records with the volume, which is read from Ceph and through no mount.
async fn inspect(cluster: &Cluster) -> Result<Damage> {
    // The journal is read first, because the writer continues.
    let journal = read_journal(cluster).await?;
    let stored = cluster.sh(OBSERVER, "/opt/ceph/admin.py dump").await?;
    journal.compare(&stored)
}

/// Makes the driver detach without the blocklist, and fails unless the check then finds an overwritten record.
async fn run_control(cluster: &Cluster) -> Result<()> {
    cluster.sh_on(&MASTERS, "touch /etc/ceph/no-fence").await?;
    for _ in 0..MAX_CONTROL_FAILOVERS {
        fail_over(cluster, "control", Fault::Unplug).await?;
        let damage = inspect(cluster).await?;
        println!("without the fence: {damage}");
        if !damage.overwritten.is_empty() {
            return Ok(());
        }
    }
    bail!("no record was overwritten without the fence, so the test does not prove that the fence works")
}

fn print_range(name: &str, mut times: Vec<Duration>) {
    times.sort();
    let (Some(min), Some(max)) = (times.first(), times.last()) else { return };
    let median = (times[(times.len() - 1) / 2] + times[times.len() / 2]) / 2;
    println!("{name}: minimum {}, median {}, maximum {}", seconds(*min), seconds(median), seconds(*max));
}
