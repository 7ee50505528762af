//! The checks against the masters: this node's clock, and its connection to each of them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use problem::{Code, Problem};
use rpc::client::FailoverClient;
use rpc::clock::{self, ClockOffset, now_ms};
use rpc::node_problems::NodeCheck;
use rpc::pb::{self, cluster_client::ClusterClient, network_client::NetworkClient};
use tokio::time::Instant;
use tonic::Status;
use tonic::transport::Channel;

use super::{Channels, FAILING_INTERVAL, count_failure, probes};

/// Timeout of one request to a master, including the time to connect.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);
/// Interval between clock measurements. Each costs a master one TLS handshake.
const CLOCK_INTERVAL: Duration = Duration::from_secs(20);
const CONNECTION_INTERVAL: Duration = Duration::from_secs(10);
/// Another master is asked about a master after this many failed connections.
const FAILURES_BEFORE_CONFIRMATION: u32 = 3;

fn masters(channels: &Channels) -> Result<FailoverClient, Status> {
    let masters = channels.link.registration.borrow().as_ref().map(|site| site.masters.clone());
    masters.ok_or_else(|| Status::unavailable("the masters are not known yet"))
}

async fn within_timeout<T>(request: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let result = tokio::time::timeout(REQUEST_TIMEOUT, request).await;
    result
        .unwrap_or_else(|_| Err(Status::deadline_exceeded("no response")))
        .inspect_err(|status| tracing::debug!(%status, "a master did not respond to a health check"))
}

/// Sends a request to any master.
///
/// # Errors
/// When no master responds, or it is of a build without these checks.
pub async fn check(channels: &Channels, request: pb::CheckRequest) -> Result<pb::CheckResponse, Status> {
    within_timeout(async {
        let masters = masters(channels)?;
        let mut client = NetworkClient::new(connect(&masters, None).await?);
        client.check(request).await.map(tonic::Response::into_inner)
    })
    .await
}

async fn connect(masters: &FailoverClient, address: Option<&str>) -> Result<Channel, Status> {
    let connected = match address {
        Some(address) => masters.connect_to(address).await.map_err(|error| error.to_string()),
        None => masters.connect().await.map(|(_, channel)| channel).map_err(|error| error.to_string()),
    };
    connected.map_err(Status::unavailable)
}

/// A comparison of this node's clock with that of one master.
#[derive(Clone, Copy, Debug)]
struct Measurement {
    offset: ClockOffset,
    /// The master rejected this node's certificate. It then states its own time, even if the majority contradicts it.
    is_rejected: bool,
}

/// Returns the smallest offset, preferably from a master that has accepted this node. A master on the same machine
/// would otherwise confirm a wrong clock.
fn best_offset(all: impl IntoIterator<Item = Measurement>) -> Option<ClockOffset> {
    all.into_iter().min_by_key(|one| (one.is_rejected, one.offset.0.unsigned_abs())).map(|one| one.offset)
}

/// Returns by how much this node's clock is ahead of that of the master at `address`, or of any master. Tells the
/// master the `known` offset.
async fn measure_offset(channels: &Channels, address: Option<&str>, known: Option<ClockOffset>) -> Option<Measurement> {
    let measured = within_timeout(async {
        let masters = masters(channels)?;
        let channel = match connect(&masters, address).await {
            // With a large offset no master can be verified. The result only ever becomes a message.
            Err(status) if clock::is_validity_error(status.message()) => {
                connect(&masters.unverified(), address).await?
            }
            connected => connected?,
        };

        let request = pb::CheckRequest { clock_offset_ms: known.map_or(0, |offset| offset.0), ..Default::default() };
        let sent_ms = now_ms();
        let (time_ms, is_rejected) = match NetworkClient::new(channel.clone()).check(request).await {
            // By the master's clock, this node's certificate may not be valid.
            Err(status) if status.code() == tonic::Code::PermissionDenied => {
                (ClusterClient::new(channel).issuers(pb::IssuersRequest::default()).await?.into_inner().unix_ms, true)
            }
            response => (response?.into_inner().time_ms, false),
        };
        let offset = (time_ms != 0).then(|| ClockOffset::of_local(sent_ms, time_ms, now_ms()));
        Ok::<_, Status>(offset.map(|offset| Measurement { offset, is_rejected }))
    });
    measured.await.ok().flatten()
}

/// Calls [`measure_offset`] for each master, and returns the [`best_offset`].
async fn measure_all(channels: &Channels, known: Option<ClockOffset>) -> Option<ClockOffset> {
    let addresses = masters(channels).ok()?.addresses();
    let all = join_all(addresses.iter().map(|address| measure_offset(channels, Some(address.as_str()), known))).await;
    best_offset(all.into_iter().flatten())
}

/// Returns the offset that the condition should state, given the one that it states now. It changes only when the clock
/// has changed much, because every new message is a write.
fn offset_to_report(reported: Option<ClockOffset>, measured: ClockOffset) -> Option<ClockOffset> {
    match reported {
        Some(old) if measured.0.abs_diff(old.0) <= old.0.unsigned_abs() / 2 => Some(old),
        _ => Some(measured).filter(|offset| offset.is_excessive()),
    }
}

/// Reports a clock that differs from those of all masters. The masters compare their own clocks. Never returns.
pub async fn check_clock(channels: &Channels) {
    let mut reported = None;
    loop {
        let started = Instant::now();
        let first = measure_offset(channels, None, None).await;
        let mut offset = first.filter(|first| !first.is_rejected).map(|first| first.offset);
        // A master that does not respond can hide that the others were rejected for their dates.
        if offset.is_none_or(ClockOffset::is_excessive) {
            offset = measure_all(channels, None).await;
        }
        if let Some(offset) = offset {
            metrics::gauge!("hactl_node_clock_offset_seconds").set(offset.0 as f64 / 1000.0);
            reported = offset_to_report(reported, offset);
            match reported {
                Some(offset) => {
                    count_failure("clock");
                    let message = format!("its clock is {offset} the masters' clocks");
                    let problem = Problem::new(Code::ClockSkew, message, clock::ADVICE);
                    channels.link.problems.raise(NodeCheck::Clock, problem);
                    // The condition needs a session, which a large offset prevents.
                    measure_all(channels, reported).await;
                }
                None => channels.link.problems.clear(NodeCheck::Clock),
            }
        }
        // The jitter spreads nodes that have started together.
        let interval = CLOCK_INTERVAL.mul_f32(rand::random_range(0.75..1.0));
        base::clock_step::sleep_or_step(interval.saturating_sub(started.elapsed()), now_ms).await;
    }
}

/// The state of the check of one master's API port.
#[derive(Debug, Default)]
struct MasterCheck {
    /// Failed connections since the last success or confirmation.
    failures: u32,
    /// The masters reached this one when they were last asked, and no connection has succeeded since.
    is_confirmed: bool,
    is_blocked: bool,
}

impl MasterCheck {
    fn record(&mut self, connected: bool) {
        if connected {
            *self = Self::default();
        } else {
            self.failures = self.failures.saturating_add(1);
            // Only a failure after the confirmation counts, because the master may have just started.
            self.is_blocked = self.is_confirmed;
        }
    }

    fn confirm(&mut self, is_alive: bool) {
        *self = Self { failures: 0, is_confirmed: is_alive, is_blocked: self.is_blocked && is_alive };
    }
}

/// Reports masters that are alive but that this node cannot connect to. Never returns.
pub async fn check_connections(channels: &Channels) {
    let mut checks = BTreeMap::<SocketAddr, MasterCheck>::new();
    loop {
        let started = Instant::now();
        let addresses = channels.view.borrow().masters();
        checks.retain(|address, _| addresses.contains(address));
        let results = join_all(addresses.iter().map(|address| probes::connect(*address))).await;
        for (address, connected) in addresses.into_iter().zip(results) {
            checks.entry(address).or_default().record(connected);
            if !connected {
                count_failure("master");
            }
        }
        if checks.values().any(|check| check.failures >= FAILURES_BEFORE_CONFIRMATION)
            && let Ok(response) = check(channels, pb::CheckRequest { live_masters: true, ..Default::default() }).await
        {
            for (address, check) in checks.iter_mut().filter(|(_, check)| check.failures > 0) {
                check.confirm(response.live_masters.contains(&address.to_string()));
            }
        }
        let blocked = Vec::from_iter(checks.iter().filter(|(_, check)| check.is_blocked).map(|(address, _)| *address));
        match blocked.first() {
            None => channels.link.problems.clear(NodeCheck::MasterConnection),
            Some(first) => {
                let message = format!(
                    "it cannot connect to the API of a running master at {}, so its pods cannot use that master and it \
                     cannot fail over to it",
                    Vec::from_iter(blocked.iter().map(ToString::to_string)).join(", "),
                );
                let remedy = format!(
                    "Open TCP port {} on that master, on the network in between, and outgoing on this node",
                    first.port()
                );
                let problem = Problem::new(Code::MasterConnectionBlocked, message, remedy);
                channels.link.problems.raise(NodeCheck::MasterConnection, problem);
            }
        }
        // A master that is known to be down or blocked needs no quick attempts.
        let is_undecided = checks.values().any(|check| (check.failures > 0 || check.is_confirmed) && !check.is_blocked);
        tokio::time::sleep_until(started + if is_undecided { FAILING_INTERVAL } else { CONNECTION_INTERVAL }).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reported_offset_is_stable() {
        let report =
            |old: Option<i64>, new| offset_to_report(old.map(ClockOffset), ClockOffset(new)).map(|offset| offset.0);
        assert_eq!(report(None, 4_000), None);
        assert_eq!(report(None, -6_000), Some(-6_000));
        assert_eq!(report(Some(6_000), 4_900), Some(6_000), "it does not flap at the limit");
        assert_eq!(report(Some(60_000), 61_000), Some(60_000));
        assert_eq!(report(Some(60_000), -60_000), Some(-60_000));
        assert_eq!(report(Some(60_000), 100), None);
    }

    #[test]
    fn a_master_that_rejects_the_node_does_not_confirm_its_clock() {
        let best = |all: [(i64, bool); 2]| {
            let all = all.map(|(offset_ms, is_rejected)| Measurement { offset: ClockOffset(offset_ms), is_rejected });
            best_offset(all).map(|offset| offset.0)
        };
        assert_eq!(best([(0, true), (-7_200_000, false)]), Some(-7_200_000));
        assert_eq!(best([(0, false), (-7_200_000, false)]), Some(0));
        assert_eq!(best([(9_000_000, true), (7_200_000, true)]), Some(7_200_000));
    }

    #[test]
    fn only_a_live_master_counts_as_blocked() {
        let mut check = MasterCheck::default();
        check.record(false);
        check.confirm(false);
        check.record(false);
        assert!(!check.is_blocked, "the master is down");
        check.confirm(true);
        assert!(!check.is_blocked, "the master may have just started");
        check.record(false);
        assert!(check.is_blocked);
        check.record(true);
        check.record(false);
        assert!(!check.is_blocked, "an old confirmation does not count");
    }
}
