//! Pulls the plug on machines of a real installation, and measures what the visitors of an application notice.
//!
//! The cluster has three machines on one link, each a master and a node, and floating addresses for the API, the
//! Ingress and a Gateway. Other trials check that a bad network causes no harm, and measure an idle cluster's cost.
//! The application has visitors over IPv4 and IPv6, with the same limits.

mod application;
mod idle;
mod neighbours;
mod trial;
mod visitors;

use std::time::Duration;

use anyhow::Result;
use lab::{Backend, Fault};
use objects::ip::IpFamily::{V4, V6};

use super::trials::Selection;
use super::trials::cluster::Cluster;
pub use application::serve;
use trial::{Failure, Victim};

#[derive(Clone, Copy)]
enum Trial {
    Idle,
    Outage(Failure, Victim),
    FalseAlarm(Fault, Duration),
}

const TRIALS: &[(&str, Trial)] = &[
    ("idle", Trial::Idle),
    ("unplug/m1", Trial::Outage(Failure::Unplug, Victim::Named("m1"))),
    ("unplug/m2", Trial::Outage(Failure::Unplug, Victim::Named("m2"))),
    ("unplug/m3", Trial::Outage(Failure::Unplug, Victim::Named("m3"))),
    ("freeze/ingress", Trial::Outage(Failure::Freeze, Victim::IngressHolder(V4))),
    ("freeze/ingress-ipv6", Trial::Outage(Failure::Freeze, Victim::IngressHolder(V6))),
    ("freeze/gateway", Trial::Outage(Failure::Freeze, Victim::GatewayHolder)),
    ("freeze/api", Trial::Outage(Failure::Freeze, Victim::ApiHolder)),
    ("no-quorum", Trial::Outage(Failure::UnplugWithoutQuorum, Victim::IngressHolder(V4))),
    ("one-survivor", Trial::Outage(Failure::UnplugTwo, Victim::IngressHolder(V4))),
    ("pair", Trial::Outage(Failure::Sever, Victim::IngressHolder(V4))),
    ("hactl-killed", Trial::Outage(Failure::Kill, Victim::IngressHolder(V4))),
    // The delay applies in each direction, so the round-trip time is 200 ms.
    ("false-alarm/delay", Trial::FalseAlarm(Fault::Delay(100), Duration::from_mins(2))),
    ("false-alarm/overload", Trial::FalseAlarm(Fault::Loss(2), Duration::from_mins(10))),
];

/// Returns the names of the trials, in the order in which they run.
pub(super) fn names() -> Vec<String> {
    TRIALS.iter().map(|&(name, _)| name.to_owned()).collect()
}

/// Runs the selected trials and prints a table of their results.
pub(super) async fn run(selection: &Selection) -> Result<()> {
    println!("{}", trial::heading());
    selection.run_each(Backend::Systemd, TRIALS.iter().copied(), application::install, run_trial).await
}

async fn run_trial(cluster: &Cluster, name: &str, trial: Trial) -> Result<()> {
    application::spread(cluster).await?;
    match trial {
        Trial::Idle => idle::run(cluster).await,
        Trial::Outage(failure, victim) => trial::outage(cluster, name, failure, victim).await,
        Trial::FalseAlarm(fault, duration) => trial::false_alarm(cluster, name, fault, duration).await,
    }
}
