//! Disruptions of hactl during which the machines stay up. Applications must notice none of it.

use std::time::Duration;

use anyhow::Result;

use super::cluster::await_recovery;
use super::record::{ExemptionCause, ExemptionWindow, now};
use super::upgrade::UpgradeTestStep;
use crate::run::targets::blocking;
use crate::run::trials::cluster::{Cluster, MASTERS};
use crate::run::wait::eventually;

/// Script that kills hactl with SIGKILL and waits until the process is gone.
const KILL: &str = r#"pid=$(systemctl show --property MainPID --value hactl) && [ "$pid" != 0 ] && kill -9 "$pid" &&
                      while [ -e "/proc/$pid" ]; do sleep 0.02; done"#;
const NO_RESTART_FILE: &str = "/run/systemd/system/hactl.service.d/no-restart.conf";

/// One disruption of hactl in a stability trial, during which the machines stay up.
#[derive(Clone, Copy, Debug)]
pub enum Disruption {
    /// Runs `systemctl restart hactl` on a machine.
    Restart(&'static str),
    /// Kills hactl with SIGKILL, after which systemd restarts it.
    Kill(&'static str),
    /// Kills hactl with SIGKILL and keeps it down for the duration. Unlike a stop, this is not announced to the
    /// masters.
    Crash(&'static str, Duration),
    /// Runs `systemctl stop hactl` on these machines, and starts it again after the duration.
    Stop(&'static [&'static str], Duration),
    /// A snapshot is saved and restored as docs/runbooks/undo-change.md says.
    Restore,
    /// Runs `hactl cluster upgrade`.
    Upgrade(UpgradeTestStep),
}

impl Disruption {
    /// Describes the action, its machines and its duration.
    pub fn description(self) -> String {
        match self {
            Self::Restart(machine) => format!("systemctl restart hactl on {machine}"),
            Self::Kill(machine) => format!("kill -9 of hactl on {machine}"),
            Self::Crash(machine, outage) => format!("hactl on {machine} is killed and stays down for {outage:?}"),
            Self::Stop(machines, outage) => format!("hactl is stopped on {} for {outage:?}", machines.join(", ")),
            Self::Restore => "a snapshot is restored".to_owned(),
            Self::Upgrade(step) => step.description().to_owned(),
        }
    }
}

/// Performs disruptions, and records which client failures each one makes unavoidable.
pub struct DisruptionRunner<'a> {
    pub cluster: &'a Cluster,
    pub exemptions: Vec<ExemptionWindow>,
}

impl DisruptionRunner<'_> {
    /// Performs the disruption and waits until the cluster is healthy again.
    ///
    /// # Errors
    /// When a command fails or the cluster does not recover.
    pub async fn perform(&mut self, disruption: Disruption) -> Result<()> {
        match disruption {
            Disruption::Restart(machine) => self.end_process(machine, "systemctl restart hactl").await?,
            Disruption::Kill(machine) => self.end_process(machine, KILL).await?,
            Disruption::Crash(machine, outage) => {
                let stop = format!(
                    "printf '[Service]\\nRestart=no\\n' | install -D -m 644 /dev/stdin {NO_RESTART_FILE} && \
                     systemctl daemon-reload && {KILL}"
                );
                let start = format!("rm {NO_RESTART_FILE} && systemctl daemon-reload && systemctl start hactl");
                self.outage(&[machine], outage, &stop, &start).await?;
            }
            Disruption::Stop(machines, outage) => {
                self.outage(machines, outage, "systemctl stop hactl", "systemctl start hactl").await?;
            }
            Disruption::Restore => self.restore().await?,
            Disruption::Upgrade(step) => {
                let ends = self.open(ExemptionCause::ApiServerEnds);
                step.perform(self.cluster).await?;
                self.exemptions[ends].to = now();
            }
        }
        await_recovery(self.cluster).await
    }

    /// Begins an exemption, which lasts until the caller sets its end. Returns its index.
    fn open(&mut self, kind: ExemptionCause) -> usize {
        self.exemptions.push(ExemptionWindow { kind, from: now(), to: u64::MAX });
        self.exemptions.len() - 1
    }

    async fn end_process(&mut self, machine: &str, script: &str) -> Result<()> {
        let ends = self.open(ExemptionCause::ApiServerEnds);
        self.cluster.sh(machine, script).await?;
        self.exemptions[ends].to = now();
        Ok(())
    }

    async fn outage(&mut self, machines: &[&str], outage: Duration, stop: &str, start: &str) -> Result<()> {
        let no_master = (machines.len() == MASTERS.len()).then(|| self.open(ExemptionCause::NoMaster));
        let ends = self.open(ExemptionCause::ApiServerEnds);
        self.cluster.sh_on(machines, stop).await?;
        self.exemptions[ends].to = now();
        tokio::time::sleep(outage).await;
        self.cluster.sh_on(machines, start).await?;
        if let Some(index) = no_master {
            await_recovery(self.cluster).await?;
            self.exemptions[index].to = now();
        }
        Ok(())
    }

    /// Restores a snapshot as in docs/runbooks/undo-change.md. Each command restarts the
    /// machine's hactl.
    async fn restore(&mut self) -> Result<()> {
        let cluster = self.cluster;
        let [first, others @ ..] = MASTERS;
        blocking(cluster.lab.machine(first)?, lab::Machine::save_snapshot).await?;
        cluster.workstation("kubectl create configmap newer-than-the-snapshot").await?;
        let ends = self.open(ExemptionCause::ApiServerEnds);
        blocking(cluster.lab.clone(), move |lab| lab.restore_snapshot(lab.machine(first)?.as_ref())).await?;
        for machine in others {
            blocking(cluster.lab.machine(machine)?, lab::Machine::replace_master).await?;
        }
        self.exemptions[ends].to = now();
        // Fails if the ConfigMap still exists, that is, if nothing was restored.
        let create = async || cluster.workstation("kubectl create configmap newer-than-the-snapshot").await;
        eventually("what was created after the snapshot is gone", create).await.map(drop)
    }
}
