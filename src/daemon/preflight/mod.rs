//! The checks that `init` and `join` make before they write anything or register with a cluster, like kubeadm's
//! preflight phase. [`doctor`] makes the same checks and further ones, before or after the installation.
//!
//! All checks run, so that one attempt shows everything that must be fixed.
//!
//! **Invariant:** a finding is an error only if the machine cannot work in the role asked for. Everything doubtful is a
//! warning.

pub mod doctor;
mod findings;
mod host;
mod remote;

use futures::future::LocalBoxFuture;

use crate::error::Result;
use crate::prepare::{ClusterInitOptions, MachineJoinOptions};
use crate::{advertise, systemd};
pub use findings::{FindingStatus, PreflightCheck, PreflightFinding, PreflightFindings};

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
        findings.require(PreflightCheck::Service, systemd::check(&options.data_dir, foreground));
        host::check_master_ports(&settings, &mut findings);
        host::ranges_of_new_cluster(&settings, &mut findings)?;
        host::public_pod_range(settings.cluster_cidr, &mut findings);
        let mut ports = host::master_ports(&settings);
        if options.node.is_some() {
            host::node(&settings, &mut findings).await;
            if settings.cluster_cidr.secondary.is_some() {
                host::ipv6(&mut findings).await;
            }
            host::tunnel(&settings.pod_network, &mut findings).await;
            ports.extend(proxy::tunnel_port(&settings.pod_network).map(|port| (port, "udp")));
        }
        host::firewall(advertise::family_of(&options.advertise_api), ports, &mut findings).await;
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
        findings.require(PreflightCheck::Service, systemd::check(&options.data_dir, foreground));
        let ports_are_free = options.master.is_some() && host::check_master_ports(&settings, &mut findings);
        if options.node.is_some() {
            host::node(&settings, &mut findings).await;
        }
        remote::check(options, &settings, ports_are_free, &mut findings).await?;
        Ok(findings)
    })
}
