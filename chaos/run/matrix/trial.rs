//! Runs one cell: injects its fault, measures the recovery, ends the fault and measures the healing.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::{Fault, Machine};
use parking_lot::Mutex;
use problem::{Code, Problem};

use super::cells::{Cell, POD_LIMIT, STATUS_LIMIT, Victim, Visitors, WRITE_LIMIT};
use super::load::Load;
use crate::run::status::Status;
use crate::run::targets::blocking;
use crate::run::trials::cluster::{Cluster, OBSERVER, Placement, VICTIM_MASTER, VICTIM_NODE};
use crate::run::trials::seconds;
use crate::run::wait::{eventually, measure, within};

/// Every fault lasts at least this long, so that a harmful reaction to it has time to show.
const MIN_FAULT_DURATION: Duration = Duration::from_secs(15);

/// The heading of the table whose rows [`run`] prints.
pub const HEADING: &str =
    "| Cell | Write pause | New pod | Last failed visit | Status | Healed |\n|---|---|---|---|---|---|";

/// Runs a cell and prints its row.
///
/// # Errors
/// Describes all checks that failed.
pub async fn run(cluster: &Cluster, cell: Cell) -> Result<()> {
    let victim = if cell.victim == Victim::Node { VICTIM_NODE } else { VICTIM_MASTER };
    let load = prepare(cluster, cell, victim).await.context("failed to prepare")?;

    let last_codes = Mutex::new(String::new());
    let began = Instant::now();
    cluster.inject(victim, cell.row.fault).await?;
    let (pod, status, ()) = tokio::join!(
        start_pod(cluster, "during", Placement::Preferred(victim), began, POD_LIMIT),
        measure(Instant::now(), STATUS_LIMIT, async || check_status(cluster, cell, victim, &last_codes).await),
        tokio::time::sleep(MIN_FAULT_DURATION),
    );
    let visits = check_visitors(&load, cell.row.visitors, began).await;

    cluster.heal(victim, cell.row.fault).await?;
    let healed = await_healing(cluster, &load, victim, cell.row.heal_limit()).await;
    let pause = within(load.longest_pause(began), WRITE_LIMIT);

    let columns = [
        pause.map(seconds).context("writes paused"),
        pod.map(seconds).context("a new pod did not start"),
        visits.context("requests failed"),
        status.map(seconds).context("the status did not name the machine and the cause"),
        healed.map(seconds).context("the cluster did not heal"),
    ];
    let texts = columns.each_ref().map(|column| column.as_deref().unwrap_or("FAILED"));
    println!("| {cell} | {} |", texts.join(" | "));

    let stored = cluster.check_stored(&load.acknowledged()).await;
    let failures = columns.into_iter().filter_map(Result::err).chain(stored.err());
    let failures = Vec::from_iter(failures.map(|error| format!("{error:#}")));
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

/// Gives the victim its role and a pod of the application, and starts the clients.
async fn prepare(cluster: &Cluster, cell: Cell, victim: &str) -> Result<Load> {
    cluster.reset().await?;
    if cell.row.fault == Fault::RollBackDisk {
        blocking(cluster.lab.machine(victim)?, Machine::save_disk).await?;
        cluster.await_healthy().await?;
    }

    cluster.deploy("before", "web", Placement::Preferred(victim)).await?;
    let node = eventually("the victim's pod runs", async || cluster.ready_node("before").await).await?;
    ensure!(node == victim, "the pod for {victim} runs on {node}");

    let load = Load::start(cluster)?;
    await_quiet(&load, Instant::now()).await?;
    cluster.elect(if cell.victim == Victim::Leader { victim } else { OBSERVER }).await?;
    Ok(load)
}

/// Fails unless the status has the cell's code. Prints all its codes if they differ from `last_codes`.
async fn check_status(cluster: &Cluster, cell: Cell, victim: &str, last_codes: &Mutex<String>) -> Result<()> {
    let mut status = cluster.status().await?;
    let codes = status.codes();
    if *last_codes.lock() != codes {
        eprintln!("{cell}: codes: {codes}");
        *last_codes.lock() = codes;
    }

    if cell.row.fault == Fault::RollBackDisk {
        // A node without volumes has lost nothing, and a master may have caught up before anyone asks.
        if cell.victim == Victim::Node {
            return cluster.check_healthy().await;
        }
        status.problems.append(&mut status.notices);
    }

    let problem = status.find(cell.code(), victim, cell.row.fact)?;
    if cell.code() == Code::MasterConnectionBlocked {
        ensure!(status.find(Code::MasterPortClosed, OBSERVER, "").is_err(), "the target is blamed: {status:#?}");
    }
    if cell.row.fault == Fault::Freeze {
        check_one_entry(&status, cell, victim)?;
    }
    eprintln!("{cell}: {} {}: {problem}", problem.code, problem.subject);
    Ok(())
}

/// Fails unless all that the status says about a dead machine, in both of its roles, is one entry.
fn check_one_entry(status: &Status, cell: Cell, victim: &str) -> Result<()> {
    if cell.victim != Victim::Node {
        status.find(Code::MasterUnreachable, victim, "6444")?;
    }

    let entries = status.problems.iter().filter(|entry| entry.flatten().any(|problem| names(problem, victim)));
    let codes = Vec::from_iter(entries.map(|entry| entry.code));
    ensure!(codes == [cell.code()], "the entries about {victim} are {codes:?}: {:#?}", status.problems);
    Ok(())
}

/// Returns whether `machine` is the subject of `problem`, or a word of its message or remedy.
fn names(problem: &Problem, machine: &str) -> bool {
    let text = problem.to_string();
    let mut words = text.split(|character: char| !character.is_alphanumeric());
    problem.subject.machine() == Some(machine) || words.any(|word| word == machine)
}

/// Waits until the visitors have recovered, and describes their last failure.
async fn check_visitors(load: &Load, expected: Visitors, began: Instant) -> Result<String> {
    let limit = match expected {
        Visitors::Recover(limit) => Duration::from_secs(limit),
        Visitors::Unaffected => Duration::ZERO,
    };
    await_quiet(load, began).await?;
    match load.last_failure(began) {
        Some(time) => within(time, limit).map(seconds),
        None => Ok("none".to_owned()),
    }
}

async fn await_quiet(load: &Load, since: Instant) -> Result<()> {
    eventually("all requests succeed", async || load.is_quiet(since).then_some(()).context("some fail")).await
}

async fn await_healing(cluster: &Cluster, load: &Load, victim: &str, limit: Duration) -> Result<Duration> {
    let ended = Instant::now();
    start_pod(cluster, "after", Placement::Required(victim), ended, limit).await?;
    let healthy = measure(ended, limit, async || cluster.check_healthy().await).await?;

    await_quiet(load, ended).await?;
    within(healthy.max(load.last_failure(ended).unwrap_or_default()), limit)
}

async fn start_pod(
    cluster: &Cluster,
    name: &str,
    placement: Placement<'_>,
    since: Instant,
    limit: Duration,
) -> Result<Duration> {
    cluster.deploy(name, "new", placement).await?;
    measure(since, limit, async || cluster.ready_node(name).await.map(drop)).await
}
