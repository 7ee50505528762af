//! Decides when to order a certificate, for which hosts, and how long to wait after a failure. Pure.
//!
//! Times are Unix seconds. Those of a ledger follow the cluster's clock, and those of a certificate the authority's.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use control::object::json::fnv32;

use super::requests::Request;
use super::secret::Certificate;
use crate::storage::acme::{Failure, Ledger, Order, Stage};

pub const MINUTE_S: i64 = 60;
pub const HOUR_S: i64 = 60 * MINUTE_S;
pub const DAY_S: i64 = 24 * HOUR_S;

/// Maximum number of a namespace's orders within [`BUDGET_WINDOW_S`]: a tenth of Let's Encrypt's limit for an account.
pub const MAX_ORDERS: usize = 30;
pub const BUDGET_WINDOW_S: i64 = 3 * HOUR_S;
/// Maximum number of hosts in a namespace's unfinished orders. With the next two, it limits the size of a ledger.
pub const MAX_PENDING_HOSTS: usize = 300;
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

        let hosts = BTreeSet::from_iter(self.request.reachable.iter().filter(|host| self.may_try(host)).cloned());
        let is_needed = self.current.is_none_or(|current| {
            self.now >= self.renewal_time(current)
                || current.directory != self.ledger.directory
                || !hosts.is_subset(&current.hosts)
        });
        if !is_needed || hosts.is_empty() || !required.is_subset(&hosts) {
            return Action::WaitUntil(self.next_change());
        }
        if has_budget(self.ledger, hosts.len()) { Action::Begin(hosts) } else { Action::OverBudget }
    }

    /// Returns the hosts that a new certificate must have, because the current one still serves them.
    fn required_hosts(&self) -> BTreeSet<String> {
        let current = self.current.filter(|current| self.now < self.last_resort_time(current));
        current.map(|current| &current.hosts & &self.request.hosts).unwrap_or_default()
    }

    /// Hosts that have never worked get only half of the budget, so that they cannot starve the others.
    fn may_try(&self, host: &str) -> bool {
        let Some(failure) = self.ledger.failed_hosts.get(host) else { return true };
        let is_served = self.current.is_some_and(|current| current.hosts.contains(host));
        failure.retry_at <= self.now && (is_served || self.ledger.ordered_at.len() < MAX_ORDERS / 2)
    }

    fn renewal_time(&self, current: &Certificate) -> i64 {
        let lifetime = current.validity.not_after - current.validity.not_before;
        let age = match self.advice.window.as_ref().filter(|window| !window.is_empty()) {
            None => lifetime * 2 / 3,
            Some(window) => {
                // Every leader picks the same point. Wrong advice causes neither a loop nor an expiry.
                let point = window.start + i64::from(fnv32(current.pem.as_bytes())) % (window.end - window.start);
                let min_age = (lifetime / 3).min(6 * HOUR_S);
                (point - current.validity.not_before).max(min_age).min(lifetime * 4 / 5)
            }
        };
        current.validity.not_before + age - self.advice.clock_offset_s
    }

    /// Returns the time from which a renewal gives up the hosts that fail, to save the others.
    fn last_resort_time(&self, current: &Certificate) -> i64 {
        let lifetime = current.validity.not_after - current.validity.not_before;
        current.validity.not_after - (lifetime / 10).min(DAY_S) - self.advice.clock_offset_s
    }

    fn next_change(&self) -> i64 {
        let retries = self.request.hosts.iter().filter_map(|host| Some(self.ledger.failed_hosts.get(host)?.retry_at));
        let renewals = self.current.into_iter().flat_map(|one| [self.renewal_time(one), self.last_resort_time(one)]);
        retries.chain(renewals).filter(|time| *time > self.now).min().unwrap_or(self.now + DAY_S)
    }
}

fn has_budget(ledger: &Ledger, hosts: usize) -> bool {
    let pending: usize = ledger.orders.values().map(|order| order.hosts.len()).sum();
    ledger.ordered_at.len() < MAX_ORDERS && pending + hosts <= MAX_PENDING_HOSTS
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
