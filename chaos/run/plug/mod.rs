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
use objects::ip::IpFamily::{V4, V6};

use super::trials::cluster::Cluster;
use super::trials::{Selection, run_each};
use crate::parse_duration;
pub use application::serve;
use trial::{Failure, Victim};

#[derive(Clone, Copy)]
enum Trial {
    Idle,
    Outage(Failure, Victim),
    Overload,
    Delay,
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
    ("false-alarm/delay", Trial::Delay),
    ("false-alarm/overload", Trial::Overload),
];

/// Returns the names of the trials, in the order in which they run.
pub fn names() -> impl Iterator<Item = &'static str> {
    TRIALS.iter().map(|(name, _)| *name)
}

/// Arguments of `chaos plug`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    selection: Selection,
    /// How long `false-alarm/overload` lasts
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration)]
    overload_for: Duration,
    /// How long `false-alarm/delay` lasts
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_duration)]
    delay_for: Duration,
    /// The round-trip time between machines in `false-alarm/delay`
    #[arg(long, value_name = "MILLISECONDS", default_value_t = 200)]
    round_trip_ms: u64,
}

impl Args {
    /// Runs the selected trials and prints a table of their results. The process must be in the lab's network.
    ///
    /// # Errors
    /// When a pattern matches nothing, a cluster cannot be installed or a trial fails.
    pub async fn run(self) -> Result<()> {
        let program = self.selection.program()?;
        let all = Vec::from_iter(TRIALS.iter().map(|&(name, trial)| (name.to_owned(), trial)));
        let selected = self.selection.select(all)?;
        println!("{}", trial::heading());

        let install = async || application::install(&program).await;
        let run = async |cluster: &Cluster, name: &str, trial: Trial| self.run_trial(cluster, name, trial).await;
        run_each(&selected, install, run).await
    }

    async fn run_trial(&self, cluster: &Cluster, name: &str, trial: Trial) -> Result<()> {
        application::spread(cluster).await?;
        match trial {
            Trial::Idle => idle::run(cluster).await,
            Trial::Outage(failure, victim) => trial::outage(cluster, name, failure, victim).await,
            Trial::Overload => trial::false_alarm(cluster, name, lab::Fault::Loss(2), self.overload_for).await,
            Trial::Delay => {
                trial::false_alarm(cluster, name, lab::Fault::Delay(self.round_trip_ms / 2), self.delay_for).await
            }
        }
    }
}
