//! Planned work under PostgreSQL (`database.yaml`) on three systemd machines: no acknowledged commit may be lost.
//!
//! The client is psql on a fourth machine outside the cluster, which no step touches. It keeps one session until that
//! breaks, so it goes on committing while the server shuts down, and it prints each commit once it is acknowledged.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::{Backend, Fault, Lab, Machine, Role, Spec, Topology, run, shell_quote, wait_for};

use crate::support::HACTL;

const OBJECTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/cluster/database.yaml");
const ARCHIVE: &str = "/opt/postgres.tar";
const IMAGE: &str = "hactl.local/postgres:17";
const MASTERS: [&str; 3] = ["m1", "m2", "m3"];
/// The machine on which `database.yaml` places PostgreSQL.
const DATABASE_MACHINE: &str = "m2";
/// The number of commits that show the client's progress.
const MIN_COMMITS: usize = 20;
const TIMEOUT: Duration = Duration::from_secs(180);
const REBOOT_TIMEOUT: Duration = Duration::from_secs(900);
const LOST: &str = "acknowledged commits are lost";

/// Prints `SESSION|KEY` for each commit. Keys are random, because a server that has lost rows would repeat a sequence.
const CLIENT: &str = r#"while sleep 1; do
    echo "INSERT INTO commits VALUES (gen_random_uuid())
        RETURNING pg_postmaster_start_time() || '/' || pg_backend_pid(), key \watch 0.05" | psql -qAt "$CONNECTION"
done"#;

#[derive(Clone, Copy, Debug)]
enum Step {
    /// The pod is deleted after a snapshot was saved, so the restore replaces it by its predecessor.
    Restore,
    ForcedDeletion,
    MachineReboot,
    ClusterReboot,
    /// The control, which no other step may be worse than.
    PowerCut,
    Upgrade,
    Downgrade,
}

/// How a server ended, according to the log of the next one.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Ending {
    Clean,
    Crash,
}

impl Step {
    /// Returns the seconds for which the server goes on committing after SIGTERM.
    fn smart_seconds(self) -> u32 {
        match self {
            // More than `shutdown-grace-period`, and less than the pod's own grace period.
            Self::ClusterReboot | Self::ForcedDeletion => 35,
            _ => 15,
        }
    }

    /// Returns how each server that the step stops must end.
    fn endings(self) -> &'static [Ending] {
        match self {
            Self::Restore => &[Ending::Clean, Ending::Clean],
            Self::MachineReboot | Self::ClusterReboot => &[Ending::Clean],
            Self::ForcedDeletion | Self::PowerCut => &[Ending::Crash],
            Self::Upgrade | Self::Downgrade => &[],
        }
    }
}

/// A commit that the server has acknowledged.
struct Commit {
    session: String,
    key: String,
}

/// The cluster, its database and the client.
struct Database<'a> {
    lab: &'a Lab,
    client: Arc<Machine>,
}

impl<'a> Database<'a> {
    /// Installs everything, and waits until the client commits.
    fn start(lab: &'a Lab, archive: &Path) -> Result<Self> {
        lab.provide(archive, ARCHIVE)?;
        let import = |machine: &Machine| machine.sh(&format!("docker import {ARCHIVE} {IMAGE}"));
        lab.start(&Topology::combined(3))?;
        let server = lab.machine(DATABASE_MACHINE)?;
        import(&server)?;
        wait_for("the objects are created", TIMEOUT, || run(&mut lab.hactl(&["apply", "-f", OBJECTS])))?;

        let client = lab.add(Spec::new("client", 20, Role::Node))?;
        import(&client)?;
        // A machine that loses power does not close its connections.
        let keepalives = "keepalives_idle=5 keepalives_interval=5 keepalives_count=12";
        let connection = format!("host={} port=30432 user=postgres connect_timeout=10 {keepalives}", server.address());
        let flags = format!("--detach --name client --network host --env CONNECTION={}", shell_quote(&connection));
        client.sh(&format!("docker run {flags} {IMAGE} sh -c {}", shell_quote(CLIENT)))?;

        let database = Self { lab, client };
        database.query("CREATE TABLE IF NOT EXISTS commits (key uuid)")?;
        database.await_commits(0, None)?;
        Ok(database)
    }

    /// Runs a statement in a session of its own, as soon as the server accepts one.
    fn query(&self, statement: &str) -> Result<String> {
        let script = format!(r#"docker exec client sh -c 'psql -qAtc "$0" "$CONNECTION"' {}"#, shell_quote(statement));
        wait_for(statement, TIMEOUT, || self.client.sh(&script))
    }

    fn commits(&self) -> Result<Vec<Commit>> {
        let parse = |line: &str| {
            let (session, key) = line.split_once('|').with_context(|| format!("the client printed {line:?}"))?;
            Ok(Commit { session: session.to_owned(), key: key.to_owned() })
        };
        self.client.sh("docker logs client")?.lines().map(parse).collect()
    }

    /// Returns the client's last session that has committed.
    fn session(&self) -> Result<String> {
        Ok(self.commits()?.pop().context("the client has committed nothing")?.session)
    }

    /// Waits for progress after the first `known` commits, in another session than `ended`.
    fn await_commits(&self, known: usize, ended: Option<&str>) -> Result<()> {
        wait_for("the client commits", TIMEOUT, || {
            let commits = self.commits()?;
            let new = commits.iter().skip(known).filter(|commit| Some(commit.session.as_str()) != ended).count();
            ensure!(new >= MIN_COMMITS, "{new} new commits: {}", self.client.sh("docker logs --tail 5 client 2>&1")?);
            Ok(())
        })
    }

    fn log(&self) -> Result<String> {
        self.query("SELECT pg_read_file('/data/log')")
    }

    /// Returns how initdb and each server before the running one ended.
    fn endings(&self) -> Result<Vec<Ending>> {
        let mut endings = Vec::new();
        for line in self.log()?.lines() {
            if line.contains("database system was shut down at") {
                endings.push(Ending::Clean);
            } else if line.contains("database system was interrupted") || line.contains("shutdown was interrupted") {
                endings.push(Ending::Crash);
            }
        }
        Ok(endings)
    }

    /// Performs a step, and checks the client's progress, its rows, and how the servers ended.
    fn check(&self, step: Step) -> Result<()> {
        wait_for("all machines are healthy", TIMEOUT, || {
            run(&mut self.lab.hactl(&["cluster", "reboot", "--dry-run"]))
        })?;
        self.query(&format!("COPY (SELECT {}) TO '/data/smart-seconds'", step.smart_seconds()))?;
        let earlier_endings = self.endings()?.len();
        let first_session = self.session()?;
        let started = Instant::now();

        let ended_session = self.perform(step, &first_session)?;
        self.await_commits(self.commits()?.len(), ended_session.as_deref())?;

        let commits = self.commits()?;
        let rows = self.query("SELECT key FROM commits")?;
        let rows = BTreeSet::from_iter(rows.lines());
        let lost = commits.iter().filter(|commit| !rows.contains(commit.key.as_str())).count();
        ensure!(lost == 0, "{lost} of {} {LOST}:\n{}", commits.len(), self.log()?);

        let endings = self.endings()?.split_off(earlier_endings);
        ensure!(endings == step.endings(), "the servers ended as {endings:?}:\n{}", self.log()?);
        if endings.is_empty() {
            ensure!(self.session()? == first_session, "the client's connection broke");
        }
        eprintln!("{step:?}: all {} commits are there after {:.0?}", commits.len(), started.elapsed());
        Ok(())
    }

    /// Performs a step that begins during `session`. Returns the last session that it ends, if any.
    fn perform(&self, step: Step, session: &str) -> Result<Option<String>> {
        let machine = self.lab.machine(DATABASE_MACHINE)?;
        match step {
            Step::Restore => return self.restore(session).map(Some),
            Step::ForcedDeletion => self.delete_pod(&["--force", "--grace-period=0"])?,
            Step::MachineReboot => machine.inject(Fault::Reboot).and_then(|()| machine.heal(Fault::Reboot))?,
            Step::ClusterReboot => self.reboot_cluster()?,
            Step::PowerCut => machine.inject(Fault::PowerOff).and_then(|()| machine.heal(Fault::PowerOff))?,
            Step::Upgrade => return self.install(&self.lab.next_build()?).map(|()| None),
            Step::Downgrade => return self.install(self.lab.first_build()).map(|()| None),
        }
        Ok(Some(session.to_owned()))
    }

    fn delete_pod(&self, flags: &[&str]) -> Result<()> {
        let mut kubectl = Command::new("kubectl");
        kubectl.env("KUBECONFIG", self.lab.kubeconfig()).env("HOME", self.lab.dir());
        run(kubectl.args(["delete", "pod", "pg-0"]).args(flags)).map(drop)
    }

    /// Returns the client's session with the pod that the snapshot lacks.
    fn restore(&self, session: &str) -> Result<String> {
        let [first, others @ ..] = MASTERS;
        let first = self.lab.machine(first)?;
        first.save_snapshot()?;
        self.delete_pod(&["--wait=false"])?;
        self.await_commits(self.commits()?.len(), Some(session))?;
        let newer_session = self.session()?;

        self.lab.restore_only_snapshot(&first)?;
        for master in others {
            self.lab.machine(master)?.replace_master()?;
        }
        Ok(newer_session)
    }

    fn reboot_cluster(&self) -> Result<()> {
        let mut command = self.lab.hactl(&["cluster", "reboot"]).spawn()?;
        let mut booted = Vec::new();
        let status = wait_for("the reboot ends", REBOOT_TIMEOUT, || {
            for master in MASTERS {
                if self.lab.machine(master)?.boot_if_ended()? {
                    booted.push(master);
                }
            }
            command.try_wait()?.context("the command still runs")
        });
        command.kill()?;
        command.wait()?;

        ensure!(status?.success(), "the reboot has stopped after {booted:?}");
        booted.sort_unstable();
        ensure!(booted == MASTERS, "{booted:?} have rebooted");
        Ok(())
    }

    /// Upgrades or downgrades the cluster, and checks that each machine runs `build`.
    fn install(&self, build: &Path) -> Result<()> {
        run(&mut self.lab.upgrade_command(build))?;

        let checksum = run(Command::new("sh").args(["-ec", r#"cksum <"$0""#]).arg(build))?;
        for master in MASTERS {
            let running =
                self.lab.machine(master)?.sh("cksum </proc/$(systemctl show -p MainPID --value hactl)/exe")?;
            ensure!(running == checksum, "{master} does not run {}", build.display());
        }
        Ok(())
    }
}

/// Runs `test` on a new cluster whose hactl has the planted bug `mutant`, if any.
fn with_database(mutant: Option<&str>, test: impl FnOnce(&Database)) {
    let archive = lab::images("stable").expect("the images").join("postgres.tar");
    // Without symbols, an upgrade copies the binary quickly.
    let dir = tempfile::tempdir().expect("a directory");
    let program = dir.path().join("hactl");
    run(Command::new("strip").arg("-o").arg(&program).arg(HACTL)).expect("a binary without symbols");

    let lab = Lab::new(Backend::Systemd, program).expect("a lab");
    if let Some(mutant) = mutant {
        lab.provide_mutant(mutant).expect("the bug is chosen");
    }
    test(&Database::start(&lab, &archive).expect("a database with a client"));
}

#[test]
#[ignore = "run by `make test-long SUITE=reboot`"]
fn postgresql_loses_no_commit_through_planned_work() {
    use Step::{ClusterReboot, Downgrade, ForcedDeletion, MachineReboot, PowerCut, Restore, Upgrade};

    with_database(None, |database| {
        for step in [Upgrade, Downgrade, Restore, ForcedDeletion, ClusterReboot, MachineReboot, PowerCut] {
            database.check(step).unwrap_or_else(|error| panic!("{step:?}: {error:#}"));
        }
    });
}

#[test]
#[ignore = "run by `make test-long SUITE=simulation`"]
fn a_node_that_starts_a_pod_beside_its_predecessor_is_caught() {
    with_database(Some("no-wait-for-predecessor"), |database| {
        let error = format!("{:#}", database.check(Step::Restore).expect_err("two servers share the volume"));
        assert!(error.contains(LOST), "{error}");
        eprintln!("{error}");
    });
}
