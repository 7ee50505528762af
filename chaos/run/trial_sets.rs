//! The sets of trials, and the command `chaos trials`, which runs one of them.
//!
//! **Invariant:** a test or a long suite runs every set.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use futures::future::LocalBoxFuture;

use super::trials::Selection;
use super::{ceph, compose, images, kernel, matrix, plug, stability};

const UPGRADE: &str = "upgrade";

/// Trials that share one installation. A trial is a fixed sequence of steps, which checks its own results.
#[derive(Debug)]
pub struct TrialSet {
    /// The name by which the set is selected.
    pub name: &'static str,
    /// A one-line description of the set.
    pub about: &'static str,
    /// Returns the names of the trials, or none if the set is a single trial with its own name.
    pub trials: fn() -> Vec<String>,
    run: fn(&Args) -> LocalBoxFuture<'_, Result<()>>,
}

/// All sets of trials.
pub const ALL: &[TrialSet] = &[
    TrialSet {
        name: "stability",
        about: "hactl is restarted, killed, stopped for minutes and restored under a database; then a machine loses power",
        trials: Vec::new,
        run: |args| Box::pin(stability::run_long(&args.selection)),
    },
    TrialSet {
        name: "stability-short",
        about: "the same with outages of 20 s",
        trials: Vec::new,
        run: |args| Box::pin(stability::run_short(&args.selection)),
    },
    TrialSet {
        name: "silent-node",
        about: "hactl on the database's machine is killed and stays down for 30 s",
        trials: Vec::new,
        run: |args| Box::pin(stability::run_silent_node(&args.selection)),
    },
    TrialSet {
        name: UPGRADE,
        about: "`hactl cluster upgrade` under a database, with five failures and one success",
        trials: Vec::new,
        run: |args| Box::pin(stability::run_upgrade(&args.selection, args.upgrade_to.as_deref())),
    },
    TrialSet {
        name: "matrix",
        about: "each lasting fault on a leader, a follower and a node, and the time of the recovery",
        trials: matrix::names,
        run: |args| Box::pin(matrix::run(&args.selection)),
    },
    TrialSet {
        name: "plug",
        about: "what the visitors of an application notice when a machine fails",
        trials: plug::names,
        run: |args| Box::pin(plug::run(&args.selection)),
    },
    TrialSet {
        name: "images",
        about: "a machine fails with an application and its registry, and a large image is imported",
        trials: images::names,
        run: |args| Box::pin(images::run(&args.selection)),
    },
    TrialSet {
        name: "ceph",
        about: "the machine of a writer on Ceph fails, and its volume moves with every acknowledged write",
        trials: || ceph::TRIALS.map(|(name, _)| name.to_owned()).to_vec(),
        run: |args| Box::pin(ceph::run(&args.selection)),
    },
    TrialSet {
        name: "kernel",
        about: "NFS, WireGuard, AppArmor, the OOM killer and power cuts on virtual machines with Debian's kernel",
        trials: || kernel::TRIALS.map(str::to_owned).to_vec(),
        run: |args| Box::pin(kernel::run(&args.selection)),
    },
    TrialSet {
        name: "compose",
        about: "docker-compose.yml is started, disrupted and removed",
        trials: Vec::new,
        run: |args| Box::pin(compose::run(&args.selection)),
    },
];

/// Arguments of `chaos trials`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Name of the set, as shown by `chaos list`
    #[arg(value_parser = find)]
    set: &'static TrialSet,
    #[command(flatten)]
    selection: Selection,
    /// The hactl binary that the set `upgrade` installs [default: a changed copy of --hactl]
    #[arg(long, value_name = "FILE")]
    upgrade_to: Option<PathBuf>,
}

impl Args {
    /// Runs the selected trials of the set and prints their results. The process must be in the lab's network.
    ///
    /// # Errors
    /// When a pattern matches nothing, the installation fails or a trial fails.
    pub async fn run(self) -> Result<()> {
        ensure!(self.upgrade_to.is_none() || self.set.name == UPGRADE, "only the set {UPGRADE} takes --upgrade-to");
        (self.set.run)(&self).await
    }
}

fn find(name: &str) -> Result<&'static TrialSet, &'static str> {
    ALL.iter().find(|set| set.name == name).ok_or("there is no such set; `chaos list` shows them")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The files that start trials, relative to this crate.
    const CALLERS: [&str; 2] = ["tests/systemd.rs", "../tests/run-long"];

    #[test]
    fn every_set_runs_in_a_test_tier() {
        let read = |file| std::fs::read_to_string(PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(file)).expect(file);
        let text = CALLERS.map(read).concat().replace(['"', ',', '[', ']', '('], " ");
        let words = Vec::from_iter(text.split_whitespace());
        for set in ALL {
            let is_run = words.windows(2).any(|pair| pair == ["trials", set.name]);
            assert!(is_run, "none of {CALLERS:?} runs the set {}", set.name);
        }
    }
}
