//! The steps of the trial `upgrade`: `hactl cluster upgrade` from beside the machines, with good and bad binaries.
//!
//! A fourth machine is only a node and runs none of the workload, so it can be unplugged without failing a client.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use lab::{Role, Spec, Topology};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

use super::cluster::{SPARE_NODE, SPARE_TAINT, with_flavour};
use crate::run::targets::{blocking, shell_quote};
use crate::run::trials::cluster::{Cluster, MASTERS, OBSERVER};
use crate::run::wait::eventually;

/// Time for which `hactl cluster upgrade` may print nothing.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(240);
/// The binary from which the command upgrades. Like the next two, it is a file in the lab's directory.
const OLD: &str = "hactl-old";
/// The binary to which the last step upgrades.
const NEW: &str = "hactl-new";
/// A program that prints the version of [`OLD`], and otherwise crashes.
const CRASHING: &str = "hactl-crashing";
/// The directory in which a machine stages binaries.
const STAGING_DIR: &str = "/usr/local/bin/.hactl-upgrade";
const CRASH_DROP_IN: &str = "/run/systemd/system/hactl.service.d/crash.conf";
const ROLLED_BACK: &str = "the upgrade was rolled back";

/// One attempt to upgrade the cluster. All but the last must leave every machine with [`OLD`].
#[derive(Clone, Copy, Debug)]
pub enum UpgradeTestStep {
    /// The spare node has no space for the binary: first before the upgrade, and then while it receives the binary.
    FullDisk,
    /// The spare node is unplugged as soon as the upgrade has started.
    Unplugged,
    /// The new binary crashes on the first master.
    CrashesEverywhere,
    /// The new binary works on the spare node and one master, and crashes on the next.
    CrashesOnSecondMaster,
    /// The upgrade is cancelled after the first master.
    Cancelled,
    /// The upgrade succeeds, although the command gets SIGHUP and the leader changes.
    Interrupted,
}

impl UpgradeTestStep {
    /// All steps, in order.
    pub const ALL: [Self; 6] = [
        Self::FullDisk,
        Self::Unplugged,
        Self::CrashesEverywhere,
        Self::CrashesOnSecondMaster,
        Self::Cancelled,
        Self::Interrupted,
    ];

    /// Describes the step.
    pub fn description(self) -> &'static str {
        match self {
            Self::FullDisk => "an upgrade while a machine's disk is full",
            Self::Unplugged => "an upgrade during which a machine is unplugged",
            Self::CrashesEverywhere => "an upgrade to a binary that crashes",
            Self::CrashesOnSecondMaster => "an upgrade to a binary that crashes on the second master",
            Self::Cancelled => "an upgrade that is cancelled",
            Self::Interrupted => "an upgrade during which the terminal closes and the leader changes",
        }
    }

    /// Performs the step, and checks which binary every machine runs afterwards.
    ///
    /// # Errors
    /// When the upgrade ends in another way than it should.
    pub async fn perform(self, cluster: &Cluster) -> Result<()> {
        match self {
            Self::FullDisk => full_disk(cluster).await?,
            Self::Unplugged => unplugged(cluster).await?,
            Self::CrashesEverywhere => {
                planned_masters(cluster).await?;
                let command = UpgradeCommand::spawn(cluster, &format!("--to {CRASHING} --skip {SPARE_NODE}"))?;
                command.expect_failure(&[ROLLED_BACK]).await?;
            }
            Self::CrashesOnSecondMaster => crashes_on_second_master(cluster).await?,
            Self::Cancelled => cancelled(cluster).await?,
            Self::Interrupted => interrupted(cluster).await?,
        }
        let expected = if matches!(self, Self::Interrupted) { NEW } else { OLD };
        let checksum = checksum(cluster, expected).await?;
        let script = "cksum </usr/local/bin/hactl && cksum </proc/$(systemctl show -p MainPID --value hactl)/exe";
        for machine in MASTERS.into_iter().chain([SPARE_NODE]) {
            let found = cluster.sh(machine, script).await?;
            ensure!(found.lines().eq([&checksum; 2]), "{machine} does not run {expected}");
        }
        Ok(())
    }
}

/// Adds the spare node, and creates the binaries.
///
/// [`OLD`] is the installed build and [`NEW`] is the file at the absolute path `new`. Without `new`, [`NEW`] is [`OLD`]
/// with some bytes appended.
///
/// # Errors
/// When the node cannot join, or there is no C compiler.
pub async fn prepare(cluster: &Cluster, new: Option<&Path>) -> Result<()> {
    blocking(cluster.lab.clone(), |lab| {
        let node = lab.add(with_flavour(Spec::new(SPARE_NODE, 14, Role::Node)))?;
        lab.join(&node, lab.machine(OBSERVER)?.as_ref(), &Topology::default())
    })
    .await?;
    cluster.workstation(&format!("kubectl taint node {SPARE_NODE} {SPARE_TAINT}:NoSchedule")).await?;

    let quote = |path: &Path| shell_quote(&path.display().to_string());
    let old = quote(cluster.lab.first_build());
    let copy = match new {
        Some(new) => format!("cp {} {NEW}", quote(new)),
        None => format!("cp {OLD} {NEW}; echo another build >>{NEW}"),
    };
    let version = cluster.workstation(&format!("install {old} {OLD}; {copy}; ./{OLD} version -o json")).await?;
    let source = format!(
        "#include <stdio.h>\n#include <stdlib.h>\n#include <string.h>\n\
         int main(int argc, char **argv) {{ if (argc < 2 || strcmp(argv[1], \"version\")) abort(); puts({:?}); }}\n",
        version.trim()
    );
    cluster.workstation(&format!("printf %s {} | cc -x c -o {CRASHING} -", shell_quote(&source))).await.map(drop)
}

async fn checksum(cluster: &Cluster, name: &str) -> Result<String> {
    cluster.workstation(&format!("cksum <{name}")).await
}

/// Waits until a dry run succeeds with an output that is `wanted`, and returns that.
async fn wait_for_plan(cluster: &Cluster, what: &str, wanted: impl Fn(&str) -> bool) -> Result<String> {
    let dry_run = async || {
        let plan = UpgradeCommand::spawn(cluster, &format!("--to {NEW} --dry-run"))?.expect_success().await?;
        ensure!(wanted(&plan), "the plan is: {plan}");
        Ok(plan)
    };
    eventually(what, dry_run).await
}

/// Waits until all machines are healthy, and returns the masters in the order of the plan. The last one is the leader.
async fn planned_masters(cluster: &Cluster) -> Result<Vec<String>> {
    let is_healthy = |plan: &str| !plan.contains("is not upgraded") && !plan.contains("need not be healthy");
    let plan = wait_for_plan(cluster, "the plan has only healthy machines", is_healthy).await?;
    let names = plan.lines().filter_map(|row| row.split(' ').next());
    Ok(names.filter(|name| MASTERS.contains(name)).map(str::to_owned).collect())
}

async fn full_disk(cluster: &Cluster) -> Result<()> {
    let flags = format!("--to {NEW}");
    let shrink = "mkdir /run/full && \
                  mount -t tmpfs -o size=$(($(stat -c %s /usr/local/bin/hactl) + 1048576)),mode=755 full /run/full && \
                  cp /usr/local/bin/hactl /run/full && mount --bind /run/full /usr/local/bin && \
                  systemctl restart hactl";
    cluster.sh(SPARE_NODE, shrink).await?;
    wait_for_plan(cluster, "the plan names the full disk", |plan| plan.contains("MiB of disk space")).await?;
    cluster.sh(SPARE_NODE, "umount -l /usr/local/bin && systemctl restart hactl").await?;
    planned_masters(cluster).await?;

    // The free space is measured in the parent directory, so only the write fails.
    let fill = format!("mkdir -p {STAGING_DIR} && mount -t tmpfs -o size=1m,mode=700 full {STAGING_DIR}");
    cluster.sh(SPARE_NODE, &fill).await?;
    let texts = ["stopped before any machine was restarted", "No space left"];
    UpgradeCommand::spawn(cluster, &flags)?.expect_failure(&texts).await?;
    cluster.sh(SPARE_NODE, &format!("umount -l {STAGING_DIR}")).await.map(drop)
}

async fn unplugged(cluster: &Cluster) -> Result<()> {
    planned_masters(cluster).await?;
    let mut command = UpgradeCommand::spawn(cluster, &format!("--to {NEW}"))?;
    command.read_until("The upgrade has started").await?;
    cluster.inject(SPARE_NODE, lab::Fault::Unplug).await?;
    command.expect_failure(&["error: the upgrade"]).await?;
    let skipped = format!("{SPARE_NODE} is not upgraded");
    wait_for_plan(cluster, "the plan skips the machine", |plan| plan.contains(&skipped)).await?;
    cluster.heal(SPARE_NODE, lab::Fault::Unplug).await?;
    planned_masters(cluster).await.map(drop)
}

async fn crashes_on_second_master(cluster: &Cluster) -> Result<()> {
    let masters = planned_masters(cluster).await?;
    let [first, second, _] = masters.as_slice() else { bail!("the plan has the masters {masters:?}") };
    // A real hactl does not crash on demand, so the unit's start does while the new binary is installed.
    let checksum = checksum(cluster, NEW).await?;
    let crash = shell_quote(&format!(r#"[ "$(cksum </usr/local/bin/hactl)" != "{checksum}" ] || kill -ABRT $$"#));
    let arm = format!(
        "echo {crash} >/run/crash && printf '[Service]\\nExecStartPre=/bin/sh /run/crash\\n' | \
         install -D -m 644 /dev/stdin {CRASH_DROP_IN} && systemctl daemon-reload"
    );
    cluster.sh(second, &arm).await?;
    let upgraded = format!("{first}: upgraded");
    let restored = format!("{first}: rolled back");
    UpgradeCommand::spawn(cluster, &format!("--to {NEW}"))?
        .expect_failure(&[&upgraded, &restored, ROLLED_BACK])
        .await?;
    cluster.sh(second, &format!("rm {CRASH_DROP_IN} && systemctl daemon-reload")).await.map(drop)
}

async fn cancelled(cluster: &Cluster) -> Result<()> {
    let masters = planned_masters(cluster).await?;
    let [first, _, _] = masters.as_slice() else { bail!("the plan has the masters {masters:?}") };
    let mut command = UpgradeCommand::spawn(cluster, &format!("--to {NEW}"))?;
    command.read_until(&format!("{first}: upgraded")).await?;
    UpgradeCommand::spawn(cluster, "--cancel")?.expect_success().await?;
    command.expect_failure(&[ROLLED_BACK, "cancelled it"]).await
}

async fn interrupted(cluster: &Cluster) -> Result<()> {
    let masters = planned_masters(cluster).await?;
    let [_, second, _] = masters.as_slice() else { bail!("the plan has the masters {masters:?}") };
    let mut command = UpgradeCommand::spawn(cluster, &format!("--to {NEW}"))?;
    command.read_until(&format!("{SPARE_NODE}: upgraded")).await?;
    let pid = command.child.id().context("the command has ended")?;
    cluster.workstation(&format!("kill -HUP {pid}")).await?;
    command.expect_failure(&["the masters continue the upgrade"]).await?;
    let transfer = async || cluster.hactl(&["cluster", "transfer-leadership", second]).await;
    eventually("the leader changes", transfer).await?;
    let printed = UpgradeCommand::spawn(cluster, &format!("--to {NEW}"))?.expect_success().await?;
    ensure!(printed.contains("Following the running upgrade"), "the second command did not attach: {printed}");
    Ok(())
}

/// A running `hactl cluster upgrade`, whose output is copied to this process's.
struct UpgradeCommand {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
    printed: String,
}

impl UpgradeCommand {
    /// Starts [`OLD`] in the lab's directory. `flags` are shell words.
    fn spawn(cluster: &Cluster, flags: &str) -> Result<Self> {
        let mut command = Command::new("sh");
        // The trial itself may run under nohup.
        command.args(["-c", &format!(r#"exec env --default-signal=HUP "$0" cluster upgrade {flags} 2>&1"#)]);
        command.arg(cluster.lab.dir().join(OLD)).env("KUBECONFIG", cluster.lab.kubeconfig());
        command.current_dir(cluster.lab.dir()).stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().context("cannot run hactl")?;
        let lines = BufReader::new(child.stdout.take().context("hactl has no output")?).lines();
        eprintln!("            $ hactl cluster upgrade {flags}");
        Ok(Self { child, lines, printed: String::new() })
    }

    /// Reads one line. Returns `false` at the end of the output.
    async fn read_line(&mut self) -> Result<bool> {
        let line = tokio::time::timeout(SILENCE_TIMEOUT, self.lines.next_line()).await;
        let Some(line) = line.with_context(|| format!("the upgrade hangs after: {}", self.printed))?? else {
            return Ok(false);
        };
        eprintln!("            {line}");
        self.printed.extend([line.as_str(), "\n"]);
        Ok(true)
    }

    async fn read_until(&mut self, text: &str) -> Result<()> {
        while !self.printed.contains(text) {
            ensure!(self.read_line().await?, "the command ended without printing {text:?}: {}", self.printed);
        }
        Ok(())
    }

    /// Waits for a successful end, and returns all output.
    async fn expect_success(mut self) -> Result<String> {
        while self.read_line().await? {}
        ensure!(self.child.wait().await?.success(), "the command failed: {}", self.printed);
        Ok(self.printed)
    }

    /// Waits for the command to print all of `texts` and to exit with 1.
    async fn expect_failure(mut self, texts: &[&str]) -> Result<()> {
        for text in texts {
            self.read_until(text).await?;
        }
        while self.read_line().await? {}
        let status = self.child.wait().await?;
        ensure!(status.code() == Some(1), "the command ended with {status}: {}", self.printed);
        Ok(())
    }
}
