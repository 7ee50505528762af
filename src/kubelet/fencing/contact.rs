//! Tells the guard whether this machine still reaches the masters while hactl restarts and renews no lease.
//!
//! It opens TCP connections to their API ports. The kernel of a master's machine accepts or refuses them, and both
//! count as a response, so that stopping or restarting a master does not end the contact.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::host::interfaces::source_towards;

/// Interval between the probes of one master while a lease is extended.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at other times, for a master that has never responded. The others are not probed then.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for one connection. It allows for one retransmission.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);

/// Probes the masters' machines. All times are on the guard's clock.
#[derive(Default)]
pub(super) struct ContactMonitor {
    /// The probes by the master's address.
    probes: BTreeMap<String, Probe>,
}

impl ContactMonitor {
    /// Starts the probes that are due, without blocking. Returns the time of the last contact with a majority of the
    /// `masters`, which are `host:port`, or `None` if none of them has ever responded.
    pub fn poll(&mut self, masters: &[String], is_extended: bool, now: Duration) -> Option<Duration> {
        self.probes.retain(|address, _| masters.contains(address));
        for address in masters {
            let probe = self.probes.entry(address.clone()).or_default();
            probe.collect();
            if probe.is_due(is_extended, now) {
                probe.start(address, now);
            }
        }
        last_contact(&Vec::from_iter(self.probes.values().map(|probe| probe.responded_at)))
    }
}

/// Returns the latest time at which a majority has responded. If fewer have ever done so, as behind a firewall or a
/// load balancer, those are enough.
fn last_contact(responses: &[Option<Duration>]) -> Option<Duration> {
    let majority = responses.len() / 2 + 1;
    let mut times = Vec::from_iter(responses.iter().flatten().copied());
    times.sort_unstable();
    times.into_iter().rev().take(majority).min()
}

/// The connection attempts to one master.
#[derive(Default)]
struct Probe {
    /// The attempt in flight. It has a thread, because resolving a name can block.
    attempt: Option<JoinHandle<bool>>,
    /// When the last attempt started.
    started_at: Option<Duration>,
    /// When the last attempt that got a response started.
    responded_at: Option<Duration>,
}

impl Probe {
    fn collect(&mut self) {
        let Some(attempt) = self.attempt.take_if(|attempt| attempt.is_finished()) else { return };
        if matches!(attempt.join(), Ok(true)) {
            self.responded_at = self.started_at;
        }
    }

    fn is_due(&self, is_extended: bool, now: Duration) -> bool {
        if self.attempt.is_some() || (!is_extended && self.responded_at.is_some()) {
            return false;
        }
        let interval = if is_extended { PROBE_INTERVAL } else { DISCOVERY_INTERVAL };
        self.started_at.is_none_or(|started_at| now.saturating_sub(started_at) >= interval)
    }

    fn start(&mut self, address: &str, now: Duration) {
        let address = address.to_owned();
        self.started_at = Some(now);
        // After a failure, the next interval tries again.
        self.attempt = std::thread::Builder::new().spawn(move || responds(&address)).ok();
    }
}

fn responds(address: &str) -> bool {
    let Ok(mut targets) = address.to_socket_addrs() else { return false };
    // If a new binary hangs on this machine, its accept queue fills up, and the kernel drops further connections.
    targets.any(|target| is_local(target) || accepts_or_refuses(target))
}

/// Returns whether an address is this machine's own. It sends no packet.
fn is_local(target: SocketAddr) -> bool {
    source_towards(target.ip()) == Some(target.ip())
}

fn accepts_or_refuses(target: SocketAddr) -> bool {
    match TcpStream::connect_timeout(&target, CONNECT_TIMEOUT) {
        Ok(_) => true,
        Err(error) => error.kind() == ErrorKind::ConnectionRefused,
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn the_contact_is_that_with_a_majority_or_with_all_that_have_ever_responded() {
        for (responses, expected) in [
            (vec![], None),
            (vec![None, None, None], None),
            (vec![Some(9)], Some(9)),
            (vec![Some(9), Some(2)], Some(2)),
            (vec![Some(9), Some(1), Some(8)], Some(8)),
            (vec![Some(9), Some(1), Some(2)], Some(2)),
            (vec![None, Some(9), Some(2)], Some(2)),
            (vec![None, Some(9), None], Some(9)),
            (vec![Some(9), Some(9), Some(3), Some(2), Some(1)], Some(3)),
        ] {
            let times = Vec::from_iter(responses.iter().map(|second| second.map(Duration::from_secs)));
            assert_eq!(last_contact(&times), expected.map(Duration::from_secs), "{responses:?}");
        }
    }

    #[test]
    fn a_master_that_has_responded_is_probed_only_while_a_lease_is_extended() {
        for (has_responded, is_extended, seconds, expected) in [
            (true, false, 3600, false),
            (true, true, 0, false),
            (true, true, 1, true),
            (false, false, 1, false),
            (false, false, 10, true),
        ] {
            let responded_at = if has_responded { Some(Duration::ZERO) } else { None };
            let probe = Probe { attempt: None, started_at: Some(Duration::ZERO), responded_at };
            assert_eq!(probe.is_due(is_extended, Duration::from_secs(seconds)), expected, "after {seconds} s");
        }
    }

    #[test]
    fn a_machine_responds_even_if_its_master_hangs_or_is_down() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address");
        assert!(accepts_or_refuses(address));
        drop(listener);
        assert!(accepts_or_refuses(address));
        assert!(is_local(address));
        assert!(!responds("no port"));
    }
}
