//! Moves clients away from a master that cannot serve.
//!
//! ```text
//! /readyz of each master ─▶ probes by every master ─┬─ this one fails ─▶ it closes connections and node sessions
//!                                                   └─ two masters agree ─▶ not ready in the Service `kubernetes`
//! ```
//!
//! A frozen master, or one whose API port is blocked, cannot say so itself. A single observer may be the one with the
//! fault, so two must agree. Every master keeps the result, so that a new leader continues without a gap.
//!
//! **Invariant:** nothing is shed unless another master is ready; see [`rpc::readiness`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use apiserver::HealthChecker as _;
use parking_lot::Mutex;
use rpc::pb;
use rpc::peer::TrafficClass;
use rpc::pki::PkiError;
use rpc::readiness::{Prober, ROUND};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::health::HealthChecks;
use crate::peers::members::Members;
use crate::sessions::SessionManager;

const PUBLISH_INTERVAL: Duration = Duration::from_millis(200);
/// Checks that fail for less than this, as in an election, do not change the published readiness.
const UNREADY_DELAY: Duration = Duration::from_secs(1);
/// The time for which another master's report counts. It repeats the report in every round.
const REPORT_TTL: Duration = Duration::from_secs(5);
/// Nodes that return to a shedding master are disconnected again after this many rounds.
const DISCONNECT_ROUNDS: u64 = 5;

/// API addresses of masters, as `host:port`.
pub type Addresses = BTreeSet<String>;

/// What this master knows about its own and the others' ability to serve.
#[derive(Default)]
pub struct State {
    /// Whether this master sends its clients away.
    pub is_shedding: watch::Sender<bool>,
    /// The masters that are not ready endpoints of the Service `kubernetes`. They are never all.
    pub unready: watch::Sender<Addresses>,
    /// The masters that each member avoids, with the time of its report.
    reports: Mutex<BTreeMap<u64, (Instant, Addresses)>>,
    /// The API addresses of all masters.
    masters: Mutex<Vec<String>>,
}

impl State {
    /// Replaces the report of the member `observer`, and updates [`Self::unready`].
    pub fn record(&self, observer: u64, avoided: Addresses) {
        let mut reports = self.reports.lock();
        reports.retain(|_, (received, _)| received.elapsed() < REPORT_TTL);
        reports.insert(observer, (Instant::now(), avoided));

        let masters = self.masters.lock();
        let needed = if masters.len() > 2 { 2 } else { 1 };
        let votes = |master: &str| reports.values().filter(|(_, avoided)| avoided.contains(master)).count();
        let mut unready: Addresses =
            masters.iter().filter(|master| votes(master.as_str()) >= needed).cloned().collect();
        if unready.len() == masters.len() {
            unready.clear();
        }
        self.unready.send_if_modified(|current| std::mem::replace(current, unready) != *current);
    }
}

impl HealthChecks {
    /// Publishes this master's readiness to [`crate::Config::ready`] until the future is dropped.
    pub async fn publish(self) {
        let mut last_passed: Option<Instant> = None;
        loop {
            if self.unready_reason().is_none() {
                last_passed = Some(Instant::now());
            }

            let is_avoided = self.own_api_address().is_some_and(|own| self.shedding.unready.borrow().contains(&own));
            let is_ready = !is_avoided && last_passed.is_some_and(|passed| passed.elapsed() < UNREADY_DELAY);
            self.config.ready.send_if_modified(|current| std::mem::replace(current, is_ready) != is_ready);
            tokio::time::sleep(PUBLISH_INTERVAL).await;
        }
    }

    /// Returns the failures of all readiness checks, or `None` if this master is ready.
    pub(super) fn unready_reason(&self) -> Option<String> {
        let failures: Vec<String> = self.readiness().into_iter().filter_map(|check| check.failure).collect();
        (!failures.is_empty()).then(|| failures.join("; "))
    }

    fn own_api_address(&self) -> Option<String> {
        let own = self.consensus.members().into_iter().find(|known| known.member.id == self.config.member_id)?;
        Some(own.member.api_address)
    }
}

/// Probes the other masters, tells them the result, and sheds this master's clients.
#[derive(Clone)]
pub struct Monitor {
    pub checks: HealthChecks,
    pub members: Members,
    pub sessions: SessionManager,
}

impl Monitor {
    /// Runs until the future is dropped.
    ///
    /// # Errors
    /// Fails if TLS cannot be set up.
    pub async fn run(self) -> Result<(), PkiError> {
        let state = &self.checks.shedding;
        let mut prober = Prober::new()?;
        let mut reported = Addresses::new();
        let mut shedding_rounds: u64 = 0;
        loop {
            let masters: Vec<String> = self.members.cached().into_iter().map(|member| member.api_address).collect();
            let own = self.checks.own_api_address();
            let is_ready = self.checks.unready_reason().is_none();
            let local = own.clone().map(|own| (own, is_ready));
            let health = prober.round(&masters, local).await;

            let avoided = health.iter().filter(|(_, health)| health.is_avoided());
            let avoided: Addresses = avoided.map(|(address, _)| address.clone()).collect();
            *state.masters.lock() = masters;
            state.record(self.members.own_id(), avoided.clone());
            if avoided != reported {
                tracing::info!(?avoided, "the set of masters that cannot serve has changed");
            }
            if !avoided.is_empty() || !reported.is_empty() {
                self.report(&avoided);
            }

            let is_shedding = own.is_some_and(|own| avoided.contains(&own))
                && health.values().any(|health| health.is_ready())
                && self.checks.unready_reason().is_some();
            state.is_shedding.send_if_modified(|current| std::mem::replace(current, is_shedding) != is_shedding);
            shedding_rounds = if is_shedding { shedding_rounds + 1 } else { 0 };
            if shedding_rounds % DISCONNECT_ROUNDS == 1 {
                self.sessions.disconnect_all();
            }
            reported = avoided;
        }
    }

    /// Sends `avoided` to the other masters, without waiting for them.
    fn report(&self, avoided: &Addresses) {
        for member in self.members.cached().into_iter().filter(|member| member.id != self.members.own_id()) {
            let mut client = self.members.client(&member, TrafficClass::Heartbeat);
            let request = pb::ReportUnreadyRequest { api_addresses: avoided.iter().cloned().collect() };
            base::task::spawn("report-unready", async move {
                let response = timeout(2 * ROUND, client.report_unready(request)).await;
                if !matches!(response, Ok(Ok(_))) {
                    tracing::debug!(member = member.name, "failed to report the masters that cannot serve");
                }
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns one master for each letter.
    fn addresses(letters: &str) -> Addresses {
        letters.chars().map(String::from).collect()
    }

    fn state_after(masters: &str, reports: &[&str]) -> State {
        let state = State::default();
        state.masters.lock().extend(addresses(masters));
        for (observer, avoided) in (1..).zip(reports) {
            state.record(observer, addresses(avoided));
        }
        state
    }

    #[test]
    fn two_masters_must_agree_and_one_endpoint_remains() {
        for (case, masters, reports, expected) in [
            ("c is frozen", "abc", ["c", "c", ""], "c"),
            ("c knows it", "abc", ["c", "", "c"], "c"),
            ("a cannot connect", "abc", ["bc", "", ""], ""),
            ("a is blocked in both directions", "abc", ["bc", "a", "a"], "a"),
            ("the port is closed between all", "abc", ["bc", "ac", "ab"], ""),
            ("there is only one observer", "ab", ["b", "", ""], "b"),
            ("d was removed", "abc", ["d", "d", ""], ""),
        ] {
            let state = state_after(masters, &reports);
            assert_eq!(*state.unready.borrow(), addresses(expected), "{case}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_report_of_a_silent_master_expires() {
        let state = state_after("abc", &["c", "c"]);
        tokio::time::sleep(REPORT_TTL).await;
        state.record(1, addresses("c"));
        assert!(state.unready.borrow().is_empty());
    }
}
