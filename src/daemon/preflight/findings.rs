//! The names of the preflight checks, and the list of what they find.

use clap::ValueEnum;

use crate::error::{Result, format_error_chain};

/// The name of a preflight check, as shown in findings and as given to `--ignore-preflight-errors`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum PreflightCheck {
    /// Every check.
    All,
    /// A node may configure the network.
    Privileges,
    /// The Docker Engine responds and is supported.
    Docker,
    /// nftables accepts NAT rules.
    Nftables,
    /// The kernel has the required modules and parameters.
    Kernel,
    /// The ports to listen on are free.
    Ports,
    /// The pod and Service CIDRs overlap no network of this machine.
    Ranges,
    /// The host firewall lets other machines connect.
    Firewall,
    /// This machine and the masters can connect to each other.
    Reachability,
    /// UDP packets of the pod network pass between nodes.
    Tunnel,
    /// This machine's clock agrees with the master's.
    Clock,
}

/// The errors and warnings of all preflight checks. Each message gives the cause and the fix.
#[derive(Debug, Default)]
pub struct PreflightFindings {
    ignored: Vec<PreflightCheck>,
    /// The reasons why the machine cannot work. Those that can be ignored start with `[check]`.
    pub errors: Vec<String>,
    /// The doubtful findings, and the errors of ignored checks.
    pub warnings: Vec<String>,
}

impl PreflightFindings {
    pub(super) fn new(ignored: Vec<PreflightCheck>) -> Self {
        Self { ignored, ..Self::default() }
    }

    pub(super) fn error(&mut self, check: PreflightCheck, message: impl std::fmt::Display) {
        let is_ignored = self.ignored.iter().any(|ignored| [check, PreflightCheck::All].contains(ignored));
        self.add(check, !is_ignored, message);
    }

    pub(super) fn warning(&mut self, check: PreflightCheck, message: impl std::fmt::Display) {
        self.add(check, false, message);
    }

    fn add(&mut self, check: PreflightCheck, is_error: bool, message: impl std::fmt::Display) {
        let list = if is_error { &mut self.errors } else { &mut self.warnings };
        list.push(format!("[{}] {message}", format!("{check:?}").to_lowercase()));
    }

    /// Records an error that cannot be ignored, because the command would fail on it anyway.
    pub(super) fn require(&mut self, result: Result<()>) {
        self.errors.extend(result.err().map(|error| format_error_chain(&error)));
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
        assert_eq!(findings.errors.len() + findings.warnings.len(), 3);
        findings.errors
    }

    #[test]
    fn all_errors_are_reported_unless_they_are_ignored() {
        assert_eq!(errors(&[]), ["[docker] no engine", "[tunnel] closed"]);
        assert_eq!(errors(&[PreflightCheck::Docker]), ["[tunnel] closed"]);
        assert!(errors(&[PreflightCheck::All]).is_empty());
    }
}
