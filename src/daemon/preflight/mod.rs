//! The checks that `init` and `join` make before they write anything or register with a cluster, like kubeadm's
//! preflight phase.
//!
//! All checks run, so that one attempt shows everything that must be fixed.
//!
//! **Invariant:** a finding is an error only if the machine cannot work in the role asked for. Everything doubtful is a
//! warning.

mod findings;
mod host;
mod remote;

use futures::future::LocalBoxFuture;

use crate::error::Result;
use crate::prepare::{ClusterInitOptions, MachineJoinOptions};
use crate::{routes, systemd};
pub use findings::{PreflightCheck, PreflightFindings};

/// Checks the first master of a new cluster. The errors of `ignored` checks become warnings.
///
/// # Errors
/// Fails if the checks cannot be run. What they find is in the result.
pub fn check_init(
    options: &ClusterInitOptions,
    foreground: bool,
    ignored: Vec<PreflightCheck>,
) -> LocalBoxFuture<'_, Result<PreflightFindings>> {
    Box::pin(async move {
        let settings = options.flags.resolve(&Default::default())?;
        let mut findings = PreflightFindings::new(ignored);
        findings.require(systemd::check(&options.data_dir, foreground));
        host::check_master_ports(&settings, &mut findings);
        findings.require(routes::check_disjoint(&settings));
        for conflict in routes::conflicts_of_new_cluster(&settings)? {
            findings.error(PreflightCheck::Ranges, conflict);
        }
        let mut ports = host::master_ports(&settings);
        if options.node.is_some() {
            host::node(&settings, &mut findings).await;
            host::tunnel(&settings.pod_network, &mut findings).await;
            ports.extend(proxy::tunnel_port(&settings.pod_network).map(|port| (port, "udp")));
        }
        host::firewall_advice(proxy::firewall::detect().await.as_ref(), &ports, &mut findings);
        Ok(findings)
    })
}

/// Checks a joining machine and its connections to the cluster. The token is verified, but the cluster is not changed.
/// The errors of `ignored` checks become warnings.
///
/// # Errors
/// Fails if the checks cannot be run. What they find is in the result.
pub fn check_join(
    options: &MachineJoinOptions,
    foreground: bool,
    ignored: Vec<PreflightCheck>,
) -> LocalBoxFuture<'_, Result<PreflightFindings>> {
    Box::pin(async move {
        let settings = options.flags.resolve(&Default::default())?;
        let mut findings = PreflightFindings::new(ignored);
        findings.require(systemd::check(&options.data_dir, foreground));
        let ports_are_free = options.master.is_some() && host::check_master_ports(&settings, &mut findings);
        if options.node.is_some() {
            host::node(&settings, &mut findings).await;
        }
        remote::check(options, &settings, ports_are_free, &mut findings).await?;
        Ok(findings)
    })
}
