//! Decides when to order a certificate, for which hosts, and how long to wait after a failure. Pure.
//!
//! Times are Unix seconds. Those of a ledger follow the cluster's clock, and those of a certificate the authority's.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use control::object::json::fnv32;

use super::requests::Request;
use super::secret::Certificate;
use crate::storage::acme::{Check, Destination, Failure, Ledger, Order, Stage};

pub const MINUTE_S: i64 = 60;
pub const HOUR_S: i64 = 60 * MINUTE_S;
pub const DAY_S: i64 = 24 * HOUR_S;

/// Maximum number of a namespace's orders within [`BUDGET_WINDOW_S`]. Let's Encrypt allows an account 300.
const MAX_ORDERS: usize = 180;
/// From this number of orders on, the rest of the budget is kept for renewals.
pub const MAX_NEW_ORDERS: usize = 150;
/// From this number on, it is kept for hosts that are likely to pass.
const MAX_DOUBTFUL_ORDERS: usize = 40;
/// Number of failures after which a host is doubtful even though its check passes.
const DOUBTFUL_FAILURES: u32 = 3;
/// A host that fails its check is still ordered this long after the check began or an order failed, because the
/// authority may see what the leader cannot. It leaves two of Let's Encrypt's five failures per hour unused.
pub const UNCONFIRMED_DELAY_S: i64 = 20 * MINUTE_S;
/// An unreachable host skips that delay while its namespace has fewer failed hosts and unfinished orders than this.
/// Many networks cannot reach their own public address.
pub const MAX_TRIALS: usize = 5;
/// Interval at which a failing check is repeated.
pub const CHECK_INTERVAL_S: i64 = 10;
/// The time after which a check is replaced, unless its host has failed.
const CHECK_TTL_S: i64 = DAY_S;
pub const BUDGET_WINDOW_S: i64 = 3 * HOUR_S;
/// Maximum number of hosts in a namespace's unfinished orders. With the next three, it limits the size of a ledger.
pub const MAX_PENDING_HOSTS: usize = 300;
const MAX_CHECKS: usize = 1000;
const MAX_FAILURES: usize = 200;
const MAX_REASON_BYTES: usize = 400;
/// Limit of a `Retry-After`, and the time for which an issued certificate waits for its Secret.
const MAX_WAIT_S: i64 = 7 * DAY_S;
/// A stored time that is further in the future comes from a wrong clock.
const MAX_CLOCK_SKEW_S: i64 = 5 * MINUTE_S;

/// The initial and the maximum delay after a failure that costs no order.
const RETRY_DELAYS: Range<Duration> = Duration::from_secs(5)..Duration::from_secs(600);
/// The same after a failed order. It allows five attempts in the first hour, as Let's Encrypt does.
const REORDER_DELAYS: Range<Duration> = Duration::from_secs(120)..Duration::from_secs(6 * 3600);

/// What the authority has said about the current certificate.
#[derive(Clone, Debug, Default)]
pub struct Advice {
    /// The suggested renewal window (RFC 9773).
    pub window: Option<Range<i64>>,
    /// The seconds by which the authority's clock is ahead of the cluster's.
    pub clock_offset_s: i64,
}

/// Everything that the decision about one Secret depends on.
pub struct Inputs<'a> {
    /// The name of the Secret.
    pub name: &'a str,
    pub request: &'a Request,
    pub current: Option<&'a Certificate>,
    pub advice: &'a Advice,
    /// The namespace's ledger, after [`prune`].
    pub ledger: &'a Ledger,
    pub now: i64,
}

/// The next step for one Secret.
pub enum Action<'a> {
    /// Nothing is due before this time.
    WaitUntil(i64),
    /// An order is due, but the namespace has placed too many.
    OverBudget,
    /// Begin an order for these hosts.
    Begin(BTreeSet<String>),
    Continue(&'a Order),
    /// Forget the unfinished order, because the hosts have changed.
    Abandon,
}

impl<'a> Inputs<'a> {
    /// Returns the next step.
    pub fn reconcile(&self) -> Action<'a> {
        let required = self.required_hosts();
        let order = self.ledger.orders.get(self.name);
        if order.is_some_and(|order| !order.hosts.is_subset(&self.request.hosts) || !required.is_subset(&order.hosts)) {
            return Action::Abandon;
        }
        if let Some(failure) = self.ledger.failed_secrets.get(self.name).filter(|one| one.retry_at > self.now) {
            return Action::WaitUntil(failure.retry_at);
        }
        if let Some(order) = order {
            return Action::Continue(order);
        }

        let mut hosts = BTreeSet::from_iter(self.request.reachable.iter().filter(|host| self.may_try(host)).cloned());
        let is_due = self.current.is_some_and(|current| self.now >= self.renewal_time(current));
        let is_renewal = is_due && hosts.iter().any(|host| self.is_issued(host));
        if is_renewal {
            // An added host gets the next order, so that it cannot make this one fail.
            hosts.retain(|host| self.is_issued(host));
        }

        let is_needed = self.current.is_none_or(|current| {
            is_due || current.directory != self.ledger.directory || !hosts.is_subset(&current.hosts)
        });
        if !is_needed || hosts.is_empty() || !required.is_subset(&hosts) {
            return Action::WaitUntil(self.next_change());
        }
        let is_allowed = is_renewal || self.ledger.ordered_at.len() < MAX_NEW_ORDERS;
        if is_allowed && has_budget(self.ledger, hosts.len()) { Action::Begin(hosts) } else { Action::OverBudget }
    }

    /// Returns the hosts whose public names must be checked before [`Self::reconcile`] decides.
    pub fn hosts_to_check(&self) -> BTreeSet<String> {
        let is_waiting = |failure: &Failure| failure.retry_at > self.now;
        if self.ledger.orders.contains_key(self.name)
            || self.ledger.failed_secrets.get(self.name).is_some_and(is_waiting)
        {
            return BTreeSet::new();
        }

        let needs_check = |host: &&String| match self.ledger.failed_hosts.get(*host) {
            Some(failure) => !is_waiting(failure) || self.destination(host) != Some(Destination::Cluster),
            None => !self.is_issued(host),
        };
        self.request.reachable.iter().filter(needs_check).cloned().collect()
    }

    /// Returns the hosts that a new certificate must have, because the current one still serves them.
    fn required_hosts(&self) -> BTreeSet<String> {
        let current = self.current.filter(|current| self.now < self.last_resort_time(current));
        self.request.hosts.iter().filter(|host| current.is_some_and(|current| current.covers(host))).cloned().collect()
    }

    /// Returns whether this authority has validated `host` for the current certificate.
    fn is_issued(&self, host: &str) -> bool {
        self.current.is_some_and(|current| current.directory == self.ledger.directory && current.hosts.contains(host))
    }

    fn destination(&self, host: &str) -> Option<Destination> {
        self.ledger.checks.get(host)?.destination
    }

    /// Hosts that are likely to fail get only a part of the budget, so that they cannot starve the others.
    fn may_try(&self, host: &str) -> bool {
        let is_confirmed = self.destination(host) == Some(Destination::Cluster);
        let max_orders = match self.ledger.failed_hosts.get(host) {
            None if is_confirmed || self.is_issued(host) => return true,
            Some(failure) if is_confirmed && failure.count < DOUBTFUL_FAILURES => MAX_NEW_ORDERS,
            _ => MAX_DOUBTFUL_ORDERS,
        };
        self.attempt_time(host) <= self.now && self.ledger.ordered_at.len() < max_orders
    }

    /// Returns the time before which `host` is not ordered.
    fn attempt_time(&self, host: &str) -> i64 {
        let Ledger { checks, failed_hosts, orders, .. } = self.ledger;
        match (failed_hosts.get(host), self.destination(host)) {
            (Some(failure), Some(Destination::Cluster)) => failure.retry_at,
            (Some(failure), _) => failure.retry_at.max(failure.failed_at + UNCONFIRMED_DELAY_S),
            (None, Some(Destination::Cluster)) => self.now,
            (None, Some(Destination::Unreachable)) if failed_hosts.len() + orders.len() < MAX_TRIALS => self.now,
            (None, Some(Destination::Unreachable)) if failed_hosts.len() < MAX_TRIALS => self.now + CHECK_INTERVAL_S,
            (None, _) => checks.get(host).map_or(self.now, |check| check.started_at + UNCONFIRMED_DELAY_S),
        }
    }

    fn renewal_time(&self, current: &Certificate) -> i64 {
        let lifetime = current.validity.not_after - current.validity.not_before;
        let age = match self.advice.window.as_ref().filter(|window| !window.is_empty()) {
            None => lifetime * 2 / 3,
            Some(window) => {
                // Every leader picks the same point. Wrong advice causes neither a loop nor an expiry.
                let point = window.start + i64::from(fnv32(current.pem.as_bytes())) % (window.end - window.start);
                let min_age = (lifetime / 3).min(6 * HOUR_S);
                (point - current.validity.not_before).max(min_age).min(lifetime * 7 / 10)
            }
        };
        current.validity.not_before + age - self.advice.clock_offset_s
    }

    /// Returns the time from which a renewal gives up the hosts that fail, to save the others.
    fn last_resort_time(&self, current: &Certificate) -> i64 {
        let lifetime = current.validity.not_after - current.validity.not_before;
        current.validity.not_after - (lifetime / 6).min(7 * DAY_S) - self.advice.clock_offset_s
    }

    fn next_change(&self) -> i64 {
        let retries = self.request.hosts.iter().map(|host| self.attempt_time(host));
        let renewals = self.current.into_iter().flat_map(|one| [self.renewal_time(one), self.last_resort_time(one)]);
        // The nodes stop serving an expired check, so it would miss a move.
        let checks = self.request.hosts.iter().filter_map(|host| self.ledger.checks.get(host));
        let expiries = checks.map(|check| check.started_at + CHECK_TTL_S + 1);
        retries.chain(renewals).chain(expiries).filter(|time| *time > self.now).min().unwrap_or(self.now + DAY_S)
    }
}

fn has_budget(ledger: &Ledger, hosts: usize) -> bool {
    let pending: usize = ledger.orders.values().map(|order| order.hosts.len()).sum();
    ledger.ordered_at.len() < MAX_ORDERS && pending + hosts <= MAX_PENDING_HOSTS
}

/// Returns those of `hosts` that have no check, as far as the ledger has room for them.
pub fn missing_checks(ledger: &Ledger, hosts: &BTreeSet<String>) -> Vec<String> {
    let room = MAX_CHECKS.saturating_sub(ledger.checks.len());
    hosts.iter().filter(|host| !ledger.checks.contains_key(*host)).take(room).cloned().collect()
}

/// Adds `check` for each of the [`missing_checks`].
pub fn begin_checks(ledger: &mut Ledger, hosts: &BTreeSet<String>, check: &Check) {
    for host in missing_checks(ledger, hosts) {
        ledger.checks.insert(host, check.clone());
    }
}

/// Records the results of checks. The failures of a host are forgotten when its name moves to the cluster.
pub fn record_checks(ledger: &mut Ledger, results: &BTreeMap<String, Destination>) {
    for (host, &destination) in results {
        let Some(check) = ledger.checks.get_mut(host) else { continue };
        let previous = check.destination.replace(destination);
        if destination == Destination::Cluster && previous.is_some_and(|previous| previous != destination) {
            ledger.failed_hosts.remove(host);
        }
    }
}

/// Charges and records a new order, unless it is recorded already or another one has just used up the budget.
pub fn begin(ledger: &mut Ledger, name: &str, order: &Order) {
    if !ledger.orders.contains_key(name) && has_budget(ledger, order.hosts.len()) {
        ledger.ordered_at.push(order.updated_at);
        ledger.orders.insert(name.into(), order.clone());
    }
}

/// Records that the certificate of an order is stored.
pub fn complete(ledger: &mut Ledger, name: &str) {
    ledger.failed_secrets.remove(name);
    if let Some(order) = ledger.orders.remove(name) {
        ledger.failed_hosts.retain(|host, _| !order.hosts.contains(host));
        ledger.checks.retain(|host, _| !order.hosts.contains(host));
    }
}

/// Removes what has expired, or concerns another directory than the one with this ID.
pub fn prune(ledger: &mut Ledger, directory: &str, now: i64) {
    if ledger.directory != directory {
        *ledger = Ledger { directory: directory.into(), ..Ledger::default() };
    }

    let is_recent = |time: i64, ttl_s: i64| (now - ttl_s..now + MAX_CLOCK_SKEW_S).contains(&time);
    ledger.ordered_at.retain(|time| is_recent(*time, BUDGET_WINDOW_S));
    ledger.orders.retain(|_, order| {
        is_recent(order.updated_at, if order.stage == Stage::Finalizing { MAX_WAIT_S } else { HOUR_S })
    });
    for failures in [&mut ledger.failed_hosts, &mut ledger.failed_secrets] {
        failures.retain(|_, failure| failure.failed_at < now + MAX_CLOCK_SKEW_S && failure.retry_at > now - DAY_S);
    }

    // Only the previous result tells that a failed host has moved.
    let Ledger { checks, failed_hosts, .. } = ledger;
    checks.retain(|host, check| is_recent(check.started_at, CHECK_TTL_S) || failed_hosts.contains_key(host));
}

/// The reason why a step failed, named for what follows.
#[derive(Clone, Debug, thiserror::Error)]
pub enum StepError {
    /// The same order continues later, and not before `retry_after_s` seconds.
    #[error("{reason}")]
    Unavailable { reason: String, retry_after_s: i64 },
    /// The authority no longer accepts the account. It is replaced, and so is the order.
    #[error("{0}")]
    AccountLost(String),
    /// The order has failed.
    #[error("{0}")]
    Rejected(String),
    /// The order has failed because of these hosts, each with its reason. The others can be ordered at once.
    #[error("{0:?}")]
    HostsRejected(BTreeMap<String, String>),
}

impl StepError {
    /// Returns [`Self::Unavailable`] without a minimum delay.
    pub fn unavailable(reason: impl ToString) -> Self {
        Self::Unavailable { reason: reason.to_string(), retry_after_s: 0 }
    }
}

/// Records a failed step of the Secret `name`.
pub fn fail(ledger: &mut Ledger, name: &str, error: &StepError, now: i64) {
    let failures = &mut ledger.failed_secrets;
    match error {
        StepError::Unavailable { reason, retry_after_s } => {
            let failure = back_off(failures, name, reason, RETRY_DELAYS, now);
            failure.retry_at = failure.retry_at.max(now + MAX_WAIT_S.min(*retry_after_s));
            return;
        }
        StepError::AccountLost(reason) => {
            back_off(failures, name, reason, RETRY_DELAYS, now);
        }
        StepError::Rejected(reason) => {
            back_off(failures, name, reason, REORDER_DELAYS, now);
        }
        StepError::HostsRejected(hosts) => {
            failures.remove(name);
            for (host, reason) in hosts {
                back_off(&mut ledger.failed_hosts, host, reason, REORDER_DELAYS, now);
            }
        }
    }
    ledger.orders.remove(name);
}

fn back_off<'a>(
    failures: &'a mut BTreeMap<String, Failure>,
    name: &str,
    reason: &str,
    delays: Range<Duration>,
    now: i64,
) -> &'a mut Failure {
    let count = failures.remove(name).map_or(1, |last| last.count.saturating_add(1));
    if failures.len() >= MAX_FAILURES
        && let Some(oldest) = failures.iter().min_by_key(|(_, one)| one.failed_at).map(|(name, _)| name.clone())
    {
        failures.remove(&oldest);
    }

    let delay = base::backoff::delay_after(count, delays.start, delays.end);
    let retry_at = now.saturating_add_unsigned(delay.as_secs());
    let reason = reason[..reason.floor_char_boundary(MAX_REASON_BYTES)].replace(char::is_control, " ");
    failures.entry(name.into()).or_insert(Failure { count, failed_at: now, retry_at, reason })
}
