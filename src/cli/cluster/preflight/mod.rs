//! The checks that `init` and `join` make before they write anything or register with a cluster, like kubeadm's preflight phase.
//!
//! All checks run, so that one attempt shows everything that must be fixed.
//!
//! **Invariant:** a finding is an error only if the machine cannot work in the role asked for. Everything doubtful is a warning.

mod host;
mod remote;
pub mod routes;

use anyhow::{Result, bail};
use clap::ValueEnum;

use super::super::installation::MachineInstallation;
use super::super::progress::{ProgressLine, note};
use super::super::settings::ResolvedSettings;
use super::prepare;

/// The name of a preflight check, as shown in findings and as given to `--ignore-preflight-errors`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum PreflightCheck {
    All,
    Privileges,
    Docker,
    Nftables,
    Kernel,
    Ports,
    Ranges,
    Firewall,
    Reachability,
    Tunnel,
    Clock,
}

/// The flags of the preflight checks.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct PreflightFlags {
    /// Checks whose errors are only shown as warnings
    #[arg(
        long,
        value_name = "CHECKS",
        value_delimiter = ',',
        ignore_case = true,
        env = "HACTL_IGNORE_PREFLIGHT_ERRORS",
        hide_env = true
    )]
    ignore_preflight_errors: Vec<PreflightCheck>,
}

/// The errors and warnings of all preflight checks. Each message gives the cause and the fix.
#[derive(Debug, Default)]
struct PreflightFindings {
    ignored: Vec<PreflightCheck>,
    errors: Vec<String>,
    warnings: Vec<String>,
}

impl PreflightFindings {
    fn error(&mut self, check: PreflightCheck, message: impl std::fmt::Display) {
        let is_ignored = self.ignored.iter().any(|ignored| [check, PreflightCheck::All].contains(ignored));
        self.add(check, !is_ignored, message);
    }

    fn warning(&mut self, check: PreflightCheck, message: impl std::fmt::Display) {
        self.add(check, false, message);
    }

    fn add(&mut self, check: PreflightCheck, is_error: bool, message: impl std::fmt::Display) {
        let list = if is_error { &mut self.errors } else { &mut self.warnings };
        list.push(format!("[{}] {message}", format!("{check:?}").to_lowercase()));
    }

    /// Records an error that cannot be ignored, because the command would fail on it anyway.
    fn require(&mut self, result: Result<()>) {
        self.errors.extend(result.err().map(|error| super::super::format_error_chain(&error)));
    }

    /// Prints the warnings and returns the errors as one.
    fn finish(self, progress: ProgressLine) -> Result<()> {
        progress.done(if self.errors.is_empty() { "passed" } else { "failed" });
        for warning in &self.warnings {
            note(format!("warning: {warning}"));
        }
        if self.errors.is_empty() {
            return Ok(());
        }
        let can_be_ignored = self.errors.iter().any(|error| error.starts_with('['));
        bail!(
            "the preflight checks failed, and nothing was changed:\n  - {}{}",
            self.errors.join("\n  - "),
            if can_be_ignored {
                "\nIf a [check] is wrong about this machine, add --ignore-preflight-errors=CHECK"
            } else {
                ""
            }
        )
    }
}

impl PreflightFlags {
    fn findings(&self) -> PreflightFindings {
        PreflightFindings { ignored: self.ignore_preflight_errors.clone(), ..PreflightFindings::default() }
    }

    /// Runs the preflight checks for the first master of a new cluster.
    ///
    /// # Errors
    /// Fails with a list of all findings that are errors.
    pub async fn init(&self, options: &prepare::InitOptions, foreground: bool) -> Result<()> {
        MachineInstallation::reject_existing(&options.data_dir)?;
        let settings = options.flags.resolve(&Default::default())?;
        let (progress, mut findings) = (ProgressLine::start("checking this machine"), self.findings());
        findings.require(super::init::check_can_install(&options.data_dir, foreground));
        host::master_ports(&settings, &mut findings);
        findings.require(routes::check_disjoint(&settings));
        for conflict in routes::conflicts_of_new_cluster(&settings)? {
            findings.error(PreflightCheck::Ranges, conflict);
        }
        let mut ports = master_ports(&settings);
        if options.node.is_some() {
            let pod_network = settings.text("pod-network").unwrap_or_default();
            host::node(&settings, &mut findings).await;
            host::tunnel(pod_network, &mut findings).await;
            ports.extend(proxy::tunnel_port(pod_network).map(|port| (port, "udp")));
        }
        host::firewall_advice(proxy::firewall::detect().await.as_ref(), &ports, &mut findings);
        findings.finish(progress)
    }

    /// Checks a joining machine and its connections to the cluster. The token is verified, but the cluster is not changed.
    ///
    /// # Errors
    /// Fails with a list of all findings that are errors.
    pub async fn join(&self, options: &prepare::JoinOptions, foreground: bool) -> Result<()> {
        MachineInstallation::reject_existing(&options.data_dir)?;
        let settings = options.flags.resolve(&Default::default())?;
        let (progress, mut findings) = (ProgressLine::start("checking this machine"), self.findings());
        findings.require(super::init::check_can_install(&options.data_dir, foreground));
        let ports_are_free = options.master.is_some() && host::master_ports(&settings, &mut findings);
        if options.node.is_some() {
            host::node(&settings, &mut findings).await;
        }
        remote::check(options, &settings, ports_are_free, &mut findings).await?;
        findings.finish(progress)
    }
}

/// A port number and `tcp` or `udp`.
type PortAndProtocol = (u16, &'static str);

/// Returns the port of the setting `listen-api` or `listen-peer`, if other machines connect to it.
fn public_port(settings: &ResolvedSettings, name: &str) -> Option<u16> {
    let address: std::net::SocketAddr = settings.parsed(name)?;
    Some(address.port()).filter(|port| *port != 0 && !address.ip().is_loopback())
}

fn master_ports(settings: &ResolvedSettings) -> Vec<PortAndProtocol> {
    ["listen-api", "listen-peer"].into_iter().filter_map(|name| Some((public_port(settings, name)?, "tcp"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(ignored: &[PreflightCheck]) -> Result<(), String> {
        let mut findings = PreflightFlags { ignore_preflight_errors: ignored.to_vec() }.findings();
        findings.error(PreflightCheck::Docker, "no engine");
        findings.error(PreflightCheck::Tunnel, "closed");
        findings.warning(PreflightCheck::Clock, "late");
        findings.finish(ProgressLine::start("test")).map_err(|error| error.to_string())
    }

    #[test]
    fn all_errors_are_reported_unless_they_are_ignored() {
        let error = outcome(&[]).expect_err("two errors");
        assert!(
            error.contains("[docker] no engine") && error.contains("[tunnel] closed") && !error.contains("late"),
            "{error}"
        );
        let error = outcome(&[PreflightCheck::Docker]).expect_err("one error");
        assert!(!error.contains("no engine") && error.contains("--ignore-preflight-errors"), "{error}");
        assert_eq!(outcome(&[PreflightCheck::All]), Ok(()));
    }
}
