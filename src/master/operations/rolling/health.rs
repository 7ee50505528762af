//! Compares a machine's health after an upgrade or its rollback with its health before. Pure.
//!
//! **Invariant:** a machine need only be no worse than before its restart, so the upgrade that repairs a cluster is
//! never held up by the fault that it repairs, and a machine's own fault is never charged to the binary.

use rpc::pb;
use rpc::pb::pod_test::Phase;

use super::cluster::{MachineView, NO_SESSION, RESTART_PENDING};
use crate::storage::rolling::{MachineRecord, MachineState, bounded};

impl MachineView {
    fn pod_test(&self) -> Option<&pb::PodTest> {
        self.described()?.pod_test.as_ref()
    }

    /// Returns whether the node has given up on its test pod.
    pub fn has_failed_pod_test(&self) -> bool {
        self.pod_test().is_some_and(|test| test.phase() == Phase::Failed)
    }

    /// Describes a test pod that has not passed, as a phrase that follows the machine's name.
    fn pod_problem(&self) -> Option<String> {
        let test = self.pod_test()?;
        match test.phase() {
            Phase::Passed => None,
            Phase::Running if test.failure.is_empty() => Some("has not finished its test pod".to_owned()),
            Phase::Running | Phase::Failed => Some(format!("cannot run a test pod: {}", test.failure)),
        }
    }

    /// Describes a problem that may end by itself, so that the machine's health before its restart is not known yet.
    pub fn unsettled(&self) -> Option<String> {
        if self.has_failed_pod_test() {
            return self.master_problem.map(str::to_owned);
        }
        self.problem().or_else(|| self.pod_problem())
    }

    /// Returns the machine's record with the problems that the machine has now.
    pub fn with_problems(&self, machine: MachineRecord) -> MachineRecord {
        let node_problem = self.node_problem.map(str::to_owned).or_else(|| self.pod_problem());
        MachineRecord {
            master_problem: self.master_problem.unwrap_or_default().to_owned(),
            node_problem: bounded(&node_problem.unwrap_or_default()),
            ..machine
        }
    }

    /// Describes in which way the machine is worse than its record says that it was before its restart.
    pub fn regression(&self, before: &MachineRecord) -> Option<String> {
        if self.described().is_none() {
            return self.problem();
        }
        if let Some(problem) = self.master_problem
            && before.master_problem.is_empty()
        {
            return Some(problem.to_owned());
        }
        if self.node_problem == Some(NO_SESSION) && before.node_problem != NO_SESSION {
            return Some(NO_SESSION.to_owned());
        }
        if !before.node_problem.is_empty() {
            return None;
        }

        let problem = self.pod_problem().or(self.node_problem.map(str::to_owned));
        // With fenced pods, the Node records the restart until the new binary is confirmed.
        let is_restarting = self.restart_pending && before.state != MachineState::Restarting;
        if problem.is_none() && is_restarting { Some(RESTART_PENDING.to_owned()) } else { problem }
    }
}
