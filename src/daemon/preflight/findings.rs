//! The names of the checks, and the list of what they find.

use std::fmt::{self, Display};

use clap::ValueEnum;
use problem::Problem;

use crate::error::Result;

/// The name of a check, as shown in findings and as given to `--ignore-preflight-errors`. That flag does not accept the
/// checks that only `hactl doctor` makes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum PreflightCheck {
    /// Every check.
    All,
    /// The settings are valid.
    #[value(skip)]
    Settings,
    /// hactl runs, or its unit can be installed.
    #[value(skip)]
    Service,
    /// A node may configure the network.
    Privileges,
    /// The kernel has the required modules and parameters.
    Kernel,
    /// The cgroup controllers that enforce the limits of pods are on.
    #[value(skip)]
    Cgroups,
    /// The Docker Engine responds and is supported.
    Docker,
    /// nftables accepts NAT rules.
    Nftables,
    /// The host firewall lets other machines connect.
    Firewall,
    /// The ports to listen on are free.
    Ports,
    /// The pod and Service CIDRs overlap no network of this machine.
    Ranges,
    /// This machine's clock agrees with the master's.
    Clock,
    /// The disks have free space and sync quickly.
    #[value(skip)]
    Disk,
    /// The machine's certificates are valid.
    #[value(skip)]
    Certificates,
    /// This machine and the masters can connect to each other.
    Reachability,
    /// UDP packets of the pod network pass between nodes.
    Tunnel,
    /// The node's probe reaches other pods, Services and the API.
    #[value(skip)]
    Network,
    /// Pods can resolve names.
    #[value(skip)]
    Dns,
    /// The cluster has a leader and reports no problem.
    #[value(skip)]
    Cluster,
}

impl Display for PreflightCheck {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(&format!("{self:?}").to_lowercase())
    }
}

/// The outcome of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FindingStatus {
    /// The check found no problem.
    Passed,
    /// The check could not be made.
    Skipped,
    /// The finding is doubtful or limits a feature.
    Warning,
    /// The machine cannot work in its role.
    Failed,
}

impl Display for FindingStatus {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(&format!("{self:?}").to_lowercase())
    }
}

/// One result of a check. A check may have several.
#[derive(Clone, Debug)]
pub struct PreflightFinding {
    /// The check that made the finding.
    pub check: PreflightCheck,
    /// The outcome.
    pub status: FindingStatus,
    /// The observation and, for a problem, its fix.
    pub message: String,
    /// The problem that the running node or the cluster has reported, if the finding shows one.
    pub problem: Option<Problem>,
    /// Whether `--ignore-preflight-errors` applies.
    is_ignorable: bool,
}

/// The findings of all checks.
#[derive(Debug, Default)]
pub struct PreflightFindings {
    ignored: Vec<PreflightCheck>,
    items: Vec<PreflightFinding>,
}

impl PreflightFindings {
    pub(super) fn new(ignored: Vec<PreflightCheck>) -> Self {
        Self { ignored, items: Vec::new() }
    }

    /// Returns all findings, ordered by check.
    pub fn all(&self) -> Vec<&PreflightFinding> {
        let mut all = Vec::from_iter(&self.items);
        all.sort_by_key(|finding| finding.check);
        all
    }

    /// Returns whether `--ignore-preflight-errors` applies to any of the failures.
    pub fn has_ignorable_failure(&self) -> bool {
        self.items.iter().any(|finding| finding.status == FindingStatus::Failed && finding.is_ignorable)
    }

    /// Returns the messages with this status. Those that `--ignore-preflight-errors` applies to start with `[check]`.
    pub fn messages(&self, status: FindingStatus) -> Vec<String> {
        let describe = |finding: &PreflightFinding| match finding.is_ignorable {
            true => format!("[{}] {}", finding.check, finding.message),
            false => finding.message.clone(),
        };
        self.items.iter().filter(|finding| finding.status == status).map(describe).collect()
    }

    /// Records a finding. A failure of an ignored check becomes a warning.
    pub fn add(&mut self, check: PreflightCheck, status: FindingStatus, message: String) {
        let is_ignored = self.ignored.iter().any(|ignored| [check, PreflightCheck::All].contains(ignored));
        let status = if is_ignored && status == FindingStatus::Failed { FindingStatus::Warning } else { status };
        self.items.push(PreflightFinding { check, status, message, problem: None, is_ignorable: true });
    }

    /// Records a problem of the running node or of the cluster, unless both report it and it is recorded already.
    pub fn add_problem(&mut self, check: PreflightCheck, status: FindingStatus, problem: Problem) {
        if self.items.iter().any(|finding| finding.problem.as_ref() == Some(&problem)) {
            return;
        }

        let mut lines = Vec::new();
        for (position, part) in problem.flatten().enumerate() {
            let repeats_remedy = problem.flatten().take(position).any(|earlier| earlier.remedy == part.remedy);
            let text = if repeats_remedy { part.message.clone() } else { part.to_string() };
            lines.push(format!("{} {}: {text}", part.code, part.subject));
        }
        let message = lines.join("\n");
        self.items.push(PreflightFinding { check, status, message, problem: Some(problem), is_ignorable: true });
    }

    pub(super) fn error(&mut self, check: PreflightCheck, message: impl Display) {
        self.add(check, FindingStatus::Failed, message.to_string());
    }

    pub(super) fn warning(&mut self, check: PreflightCheck, message: impl Display) {
        self.add(check, FindingStatus::Warning, message.to_string());
    }

    pub(super) fn skipped(&mut self, check: PreflightCheck, message: impl Display) {
        self.add(check, FindingStatus::Skipped, message.to_string());
    }

    pub(super) fn passed(&mut self, check: PreflightCheck, message: impl Display) {
        self.add(check, FindingStatus::Passed, message.to_string());
    }

    /// Records that a check has passed, unless it has a finding already.
    pub(super) fn otherwise_passed(&mut self, check: PreflightCheck, message: impl Display) {
        if !self.items.iter().any(|finding| finding.check == check) {
            self.passed(check, message);
        }
    }

    /// Records an error that cannot be ignored, because the command would fail on it anyway.
    pub(super) fn fatal(&mut self, check: PreflightCheck, message: String) {
        self.items.push(PreflightFinding {
            check,
            status: FindingStatus::Failed,
            message,
            problem: None,
            is_ignorable: false,
        });
    }

    /// Records the error of `result`, if any, with [`Self::fatal`].
    pub(super) fn require(&mut self, check: PreflightCheck, result: Result<()>) {
        if let Err(error) = result {
            self.fatal(check, base::error::chain(&error));
        }
    }

    pub(super) fn append(&mut self, mut other: Self) {
        self.items.append(&mut other.items);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn errors(ignored: &[PreflightCheck]) -> Vec<String> {
        let mut findings = PreflightFindings::new(ignored.to_vec());
        findings.error(PreflightCheck::Docker, "no engine");
        findings.error(PreflightCheck::Tunnel, "closed");
        findings.warning(PreflightCheck::Clock, "late");
        findings.otherwise_passed(PreflightCheck::Clock, "on time");
        assert_eq!(findings.all().len(), 3);
        findings.messages(FindingStatus::Failed)
    }

    #[test]
    fn a_shared_remedy_is_printed_once() {
        let mut cause = Problem::new(problem::Code::OOMKilled, "Killed", "Add memory");
        cause.consequences.push(Problem::new(problem::Code::NoReadyPod, "Down", "Add memory"));
        let mut findings = PreflightFindings::new(Vec::new());
        findings.add_problem(PreflightCheck::Cluster, FindingStatus::Warning, cause);
        assert_eq!(findings.items[0].message, "OOMKilled cluster: Killed. Add memory\nNoReadyPod cluster: Down");
    }

    #[test]
    fn all_errors_are_reported_unless_they_are_ignored() {
        assert_eq!(errors(&[]), ["[docker] no engine", "[tunnel] closed"]);
        assert_eq!(errors(&[PreflightCheck::Docker]), ["[tunnel] closed"]);
        assert!(errors(&[PreflightCheck::All]).is_empty());
    }
}
