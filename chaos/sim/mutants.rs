//! Mutation tests: deliberately injected bugs, each with a seed that detects it. `state::mutants` decides in which
//! builds they exist.

use std::time::Duration;

use anyhow::{Result, bail};
use futures::StreamExt as _;
use futures::stream;

use super::command::SimulationArgs;

const NO_MUTANTS_MESSAGE: &str =
    "this build has no injected bugs; use a development build, or an optimized one with --features mutants";

/// A deliberately injected bug, with the parameters of a simulation that detects it.
pub struct MutationTestBug {
    /// The name by which the bug is selected and reported.
    pub name: &'static str,
    /// A one-line description of the bug.
    pub about: &'static str,
    /// The seed that determines all random choices of the simulation.
    pub seed: u64,
    /// Number of masters in the cluster.
    pub masters: u64,
    /// Number of nodes in the cluster.
    pub nodes: u64,
    /// Duration of the fault phase, in virtual time.
    pub duration: Duration,
    /// Names of the faults that expose the bug best. Empty means the default ones.
    pub faults: &'static [&'static str],
    /// The drill that exposes the bug with every seed, and that runs instead of random faults.
    pub drill: Option<&'static str>,
    /// A text that the violation must contain, so that the intended check detects the bug. Empty for any check.
    pub violation: &'static str,
}

const fn mutant(name: &'static str, about: &'static str, seed: u64) -> MutationTestBug {
    MutationTestBug {
        name,
        about,
        seed,
        masters: 3,
        nodes: 0,
        duration: Duration::from_secs(30),
        faults: &[],
        drill: None,
        violation: "",
    }
}

const fn exposed_by_drill(drill: &'static str, name: &'static str, about: &'static str) -> MutationTestBug {
    MutationTestBug { drill: Some(drill), ..mutant(name, about, 1) }
}

const fn exposed_by_hostile_nodes(name: &'static str, about: &'static str, violation: &'static str) -> MutationTestBug {
    MutationTestBug { nodes: 3, violation, ..exposed_by_drill("hostile-nodes", name, about) }
}

const fn exposed_by(
    faults: &'static [&'static str],
    seconds: u64,
    name: &'static str,
    about: &'static str,
    seed: u64,
) -> MutationTestBug {
    MutationTestBug { faults, duration: Duration::from_secs(seconds), ..mutant(name, about, seed) }
}

/// All injected bugs. An entry that names its faults keeps working when other faults are added.
pub const ALL: &[MutationTestBug] = &[
    exposed_by(&["power", "power-all"], 10, "unsynced-ack", "a write is acknowledged before it is synced", 5),
    exposed_by(
        &["isolate-leader", "halves"],
        10,
        "stale-read",
        "a leader serves reads without confirming its leadership",
        1,
    ),
    exposed_by(
        &["isolate-leader", "halves"],
        20,
        "stale-write",
        "a write that commits nothing gets its response from the local state",
        1,
    ),
    exposed_by(&["kill", "halves"], 10, "lost-event", "a watcher skips the events that did not fit into its batch", 1),
    exposed_by(&["isolate-leader", "power-all", "restart-all"], 20, "forgotten-vote", "a vote is not persisted", 4),
    exposed_by(&["deposed"], 60, "kept-tail", "what a new leader replaced is not removed from the log", 38),
    exposed_by(
        &["kill-leader", "slow-disk", "delay", "power", "transfer"],
        60,
        "fresh-proposal",
        "a retried proposal gets a new id",
        55,
    ),
    exposed_by(
        &["reseed", "snapshot", "power"],
        20,
        "torn-snapshot",
        "a snapshot counts as complete before it is synced",
        1,
    ),
    exposed_by(
        &["restart-all", "kill", "power-all"],
        20,
        "reused-revision",
        "the revisions of the last deletions are free again after a restart",
        6,
    ),
    exposed_by(
        &["relieve", "replace", "transfer", "kill-leader"],
        10,
        "hasty-raise",
        "the state version is raised before all masters support it",
        32,
    ),
    MutationTestBug {
        nodes: 1,
        ..exposed_by(
            &["lapse"],
            30,
            "doubled-pod",
            "an object is reconciled again before the previous writes have completed",
            37,
        )
    },
    MutationTestBug {
        masters: 1,
        nodes: 2,
        ..exposed_by(&["cut-node"], 40, "hasty-fence", "a pod is replaced before its fencing lease has expired", 1)
    },
    MutationTestBug {
        masters: 1,
        nodes: 2,
        ..exposed_by(&["cut-node"], 20, "silence-is-death", "the pods of a silent kubelet count as dead", 1)
    },
    MutationTestBug {
        nodes: 3,
        ..exposed_by_drill("short-absence", "hasty-eviction", "a pod is evicted before its replacement is Ready")
    },
    exposed_by_hostile_nodes("any-node-is-a-witness", "nodes of one token count as independent", ""),
    exposed_by_hostile_nodes("node-gets-all-secrets", "a pod brings all Secrets of its namespace", "received secrets/"),
    exposed_by_hostile_nodes("node-reads-any-secret", "the API lets a node read every Secret", "has accepted GET"),
    exposed_by_hostile_nodes("node-chooses-image", "another node's digest stands for a tag", "runs the image"),
    exposed_by_hostile_nodes("node-takes-any-address", "a node may report another's address", "has taken the address"),
    exposed_by_drill("disk-hung", "hung-leader", "a leader keeps leading although its disk hangs"),
    exposed_by_drill("disk-full", "unfit-leader", "a leader ignores the verdict that it may not lead"),
    exposed_by_drill("inbound-blocked", "blocked-leader", "a leader ignores that its followers cannot reach it"),
    exposed_by_drill("rollback-election", "rolled-back-vote", "a rolled-back member votes again after a restart"),
    exposed_by_drill("local-data", "stand-in-is-final", "a Ready stand-in replaces its original for good"),
    MutationTestBug {
        violation: "no acknowledged record is lost",
        ..exposed_by_drill("hidden-state", "overlap-by-guess", "a single replica overlaps if its spec shows no data")
    },
    exposed_by_drill("full-cluster", "stand-in-preempts", "a stand-in preempts other pods"),
    exposed_by_drill("flapping-node", "health-forgets", "a machine's faults earn no penalty"),
    exposed_by_drill("flapping-master", "observer-never-doubts", "a cut-off observer blames all other machines"),
    exposed_by_drill("no-successor", "gate-is-open", "the gate allows every disruption"),
    exposed_by_drill("restore", "no-wait-for-predecessor", "a pod starts beside one with its name or claim"),
];

/// Activates the named bug in this process.
///
/// # Errors
/// Fails if there is no such bug, or if this build has no injected bugs.
pub fn activate(name: &str) -> Result<()> {
    if !ALL.iter().any(|mutant| mutant.name == name) {
        bail!("there is no mutant `{name}`; `chaos list` shows them");
    }
    if !state::mutants::choose(name) {
        bail!("{NO_MUTANTS_MESSAGE}");
    }
    Ok(())
}

/// Arguments of `chaos mutants`.
#[derive(Debug, clap::Args)]
pub struct MutationTestArgs {
    /// Names of the bugs to inject [default: all]
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// Number of seeds to try, starting at the bug's own, before it counts as missed
    #[arg(long, value_name = "NUMBER", default_value_t = 40)]
    seeds: u64,
    /// Number of bugs to test in parallel
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    jobs: usize,
}

impl MutationTestArgs {
    /// Simulates each injected bug until a seed detects it.
    ///
    /// # Errors
    /// Fails if a bug is not detected.
    pub async fn run(self) -> Result<()> {
        if !state::mutants::ARE_PLANTED {
            bail!("{NO_MUTANTS_MESSAGE}");
        }
        if let Some(name) = self.names.iter().find(|name| !ALL.iter().any(|mutant| mutant.name == **name)) {
            bail!("there is no mutant `{name}`; `chaos list` shows them");
        }
        let chosen =
            ALL.iter().filter(|mutant| self.names.is_empty() || self.names.iter().any(|name| name == mutant.name));
        // A drill gets no second chance, because it must not depend on the seed.
        let most = self.seeds;
        let seeds = move |mutant: &MutationTestBug| if mutant.drill.is_some() { 1 } else { most };
        let hunts = stream::iter(chosen)
            .map(|mutant| async move { (mutant, find_detecting_seed(mutant, seeds(mutant)).await) });
        let mut hunts = hunts.buffered(self.jobs.max(1));
        let mut missed = Vec::new();
        while let Some((mutant, caught)) = hunts.next().await {
            match caught? {
                Some((seed, violation)) => println!("{:<16} caught by seed {seed}: {violation}", mutant.name),
                None => {
                    let last = mutant.seed + seeds(mutant).max(1) - 1;
                    println!("{:<16} MISSED by seeds {} to {last}", mutant.name, mutant.seed);
                    missed.push(mutant.name);
                }
            }
        }
        if !missed.is_empty() {
            bail!("not caught: {}", missed.join(", "));
        }
        Ok(())
    }
}

/// Returns the first seed that detects the bug, with the first violation. Fails if that seed also fails without the
/// bug.
async fn find_detecting_seed(mutant: &MutationTestBug, seeds: u64) -> Result<Option<(u64, String)>> {
    let with = SimulationArgs::for_mutant(mutant, true);
    let without = SimulationArgs::for_mutant(mutant, false);
    for seed in mutant.seed..mutant.seed + seeds {
        let report = with.run_child(seed, None).await?;
        let mut violations = report.violations.into_iter();
        let Some(violation) = violations.find(|text| text.contains(mutant.violation)) else { continue };
        if let Some(broken) = without.run_child(seed, None).await?.violations.into_iter().next() {
            bail!("seed {seed} proves nothing about {}: without it {broken}", mutant.name);
        }
        // Further lines are a timeline.
        return Ok(Some((seed, violation.lines().take(1).collect())));
    }
    Ok(None)
}
