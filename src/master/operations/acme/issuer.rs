//! Keeps the certificate of one Secret current, in short steps. No step waits for the authority to validate or sign.
//!
//! | Step | If the leader dies before its result is stored, the next one |
//! |---|---|
//! | Store checks for new hosts, which publishes them, and request them by name | requests them again |
//! | Store the hosts and a new key, and charge the budget | begins the order |
//! | Place the order, and store its URL | repeats the request, without another charge |
//! | Store the challenges, which publishes them | reads the same ones |
//! | Probe the nodes, and ask for validation | asks only for the challenges that are still pending |
//! | Finalize | finds the order finalized for the stored key |
//! | Store the certificate, and end the order | downloads it again |
//!
//! ACME has no idempotency key for a new order. Let's Encrypt returns the pending one. Another authority may keep a
//! second order, which is never finalized.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use control::object::event::EventType;
use instant_acme::OrderStatus;
use jiff::Timestamp;
use rpc::pki::{CertifiedKeyPem, PkiError};
use rpc::tls::ReloadableCertificate;
use state::Key;
use tokio::sync::{Semaphore, watch};

use super::client::{Authorizations, Client, Session};
use super::plan::{self, Action, Advice, DAY_S, HOUR_S, Inputs, MINUTE_S, StepError};
use super::probe::{Outcome, Prober};
use super::requests::Request;
use super::secret::{self, Certificate};
use super::store::{Observed, Store, StoreError};
use super::transport;
use crate::storage::acme::{Check, Destination, Ledger, Order, Stage};

/// The reason of the Events that say why no order is placed.
pub const NOT_ORDERED: &str = "CertificateNotOrdered";

/// Timeout for a step, which makes up to two requests for each host.
const STEP_TIMEOUT: Duration = Duration::from_secs(180);
/// Timeout for deactivating the authorizations of a finished order.
const DEACTIVATION_TIMEOUT: Duration = Duration::from_secs(90);
/// Timeout for publishing the challenges of an order, and then for their validation.
const VALIDATION_TIMEOUT_S: i64 = 10 * MINUTE_S;
/// Time that the nodes get to receive a challenge if the master cannot probe them.
const PROPAGATION_S: i64 = 30;
/// Interval at which the renewal information is fetched, unless the authority names another.
const ADVICE_TTL_S: i64 = 6 * HOUR_S;
/// Maximum number of failed hosts of one certificate that get an Event.
const MAX_REPORTED_HOSTS: usize = 5;

/// What the issuers of all Secrets share.
pub struct Shared {
    pub store: Store,
    pub client: Client,
    pub prober: Prober,
}

/// The authority's advice, with the chain that it is about and the time in which it is used.
#[derive(Default)]
struct CachedAdvice {
    advice: Advice,
    pem: String,
    fresh: Range<i64>,
}

/// The issuer of one Secret.
pub struct Issuer {
    shared: Arc<Shared>,
    key: Key,
    /// Notified whenever the request or the Secret changes.
    pub requests: watch::Receiver<Request>,
    /// The request of the current step.
    request: Request,
    cached: CachedAdvice,
    /// The checks that failed in the last step, by host.
    failed_checks: BTreeMap<String, Check>,
}

impl Issuer {
    /// Creates the issuer of the Secret `key`.
    pub fn new(shared: Arc<Shared>, key: Key, requests: watch::Receiver<Request>) -> Self {
        Self {
            shared,
            key,
            requests,
            request: Request::default(),
            cached: CachedAdvice::default(),
            failed_checks: BTreeMap::new(),
        }
    }

    /// Takes one step, and returns the seconds until the next one is due.
    ///
    /// # Errors
    /// Fails if the ledger cannot be read or written. All other failures are recorded in it.
    pub async fn step(&mut self) -> Result<i64, StoreError> {
        self.request = self.requests.borrow_and_update().clone();
        self.failed_checks.clear();
        let observed = self.shared.store.observe(&self.key).await?;
        let current = match observed.secret.as_ref().map(secret::certificate).transpose() {
            Ok(current) => current,
            Err(reason) => {
                self.warn(NOT_ORDERED, &reason.to_string()).await;
                self.abandon().await?;
                return Ok(DAY_S);
            }
        };
        self.report_failures(&observed.ledger).await;

        let result = tokio::time::timeout(STEP_TIMEOUT, Box::pin(self.act(&observed, current.as_ref()))).await;
        let error = match result {
            Ok(Ok(delay_s)) => return Ok(delay_s),
            Ok(Err(error)) => error,
            Err(_) => StepError::unavailable("the CA responds too slowly"),
        };
        tracing::warn!(secret = %self.key, %error, "failed to obtain an ACME certificate; will retry");
        let now = self.shared.store.now();
        self.update(|ledger| plan::fail(ledger, &self.key.name, &error, now)).await?;
        Ok(0)
    }

    async fn act(&mut self, observed: &Observed, current: Option<&Certificate>) -> Result<i64, StepError> {
        if let Some(current) = current {
            self.refresh_advice(current).await;
        }

        let mut ledger = observed.ledger.clone();
        let hosts = self.inputs(current, &ledger).hosts_to_check();
        if !plan::missing_checks(&ledger, &hosts).is_empty() {
            let response = format!("{:032x}.check", rand::random::<u128>());
            let check = Check { response, started_at: self.shared.store.now(), destination: None };
            self.update(|ledger| plan::begin_checks(ledger, &hosts, &check)).await?;
            return Ok(0);
        }
        self.check_names(&hosts, &mut ledger).await?;

        let inputs = self.inputs(current, &ledger);
        let now = inputs.now;
        let action = inputs.reconcile();
        if matches!(action, Action::WaitUntil(_)) {
            self.report_checks().await;
        }
        match action {
            Action::WaitUntil(time) if current.is_some() => Ok(time.min(self.cached.fresh.end) - now),
            Action::WaitUntil(time) => Ok(time - now),
            Action::OverBudget => {
                let message = format!(
                    "the namespace has reached its limit of {} orders in {} hours, or of {} hosts in unfinished orders",
                    plan::MAX_NEW_ORDERS,
                    plan::BUDGET_WINDOW_S / HOUR_S,
                    plan::MAX_PENDING_HOSTS
                );
                self.warn(NOT_ORDERED, &message).await;
                Ok(MINUTE_S)
            }
            Action::Begin(hosts) => self.begin(hosts).await.map(|()| 0),
            Action::Abandon => Ok(self.abandon().await.map(|()| 0)?),
            Action::Continue(order) => {
                let session = self.shared.client.connect(&order.hosts).await?;
                let result = match order.url.is_empty() {
                    true => self.place(&session, order, current).await,
                    false => self.advance(&session, order, observed).await,
                };
                if let Err(StepError::AccountLost(_)) = result {
                    self.shared.client.forget_account(&session).await?;
                }
                result
            }
        }
    }

    fn inputs<'a>(&'a self, current: Option<&'a Certificate>, ledger: &'a Ledger) -> Inputs<'a> {
        let now = self.shared.store.now();
        Inputs { name: &self.key.name, request: &self.request, current, advice: &self.cached.advice, ledger, now }
    }

    /// Runs the checks of `hosts`, and records the results in the store and in `ledger`.
    async fn check_names(&mut self, hosts: &BTreeSet<String>, ledger: &mut Ledger) -> Result<(), StoreError> {
        let changes = self.shared.prober.changes(&checks_of(ledger, hosts)).await;
        if !changes.is_empty() {
            self.update(|stored| plan::record_checks(stored, &changes)).await?;
            plan::record_checks(ledger, &changes);
        }

        self.failed_checks = checks_of(ledger, hosts);
        self.failed_checks.retain(|_, check| check.destination != Some(Destination::Cluster));
        Ok(())
    }

    /// Waits until the request or the Secret changes, or a check that failed in the last step has another result.
    /// Each round of checks holds one of `slots`.
    pub async fn changed(&mut self, slots: &Semaphore) {
        let Self { shared, failed_checks, requests, .. } = self;
        let has_checks = !failed_checks.is_empty();
        let moved = async {
            loop {
                tokio::time::sleep(Duration::from_secs(plan::CHECK_INTERVAL_S.unsigned_abs())).await;
                // The semaphore is never closed.
                let _slot = slots.acquire().await;
                if !shared.prober.changes(failed_checks).await.is_empty() {
                    break;
                }
            }
        };
        tokio::select! {
            () = moved, if has_checks => {}
            _ = requests.changed() => {}
        }
    }

    async fn report_checks(&self) {
        for (host, check) in self.failed_checks.iter().take(MAX_REPORTED_HOSTS) {
            let finding = match check.destination {
                Some(Destination::Elsewhere) => "another server responds",
                _ => "the name does not resolve, or nothing responds",
            };
            self.warn(NOT_ORDERED, &format!("waiting for http://{host} to lead to this cluster: {finding}")).await;
        }
    }

    /// Fetches the authority's time and renewal window when they are due. After a failure, the last ones stay in use.
    async fn refresh_advice(&mut self, current: &Certificate) {
        if self.cached.pem != current.pem {
            self.cached.pem.clone_from(&current.pem);
            self.cached.advice.window = None;
        } else if self.cached.fresh.contains(&self.shared.store.now()) {
            return;
        }

        let now = self.shared.store.now();
        self.cached.fresh = now..now + HOUR_S;
        match self.fetch_advice(current).await {
            Ok(ttl_s) => self.cached.fresh.end = now + ttl_s.clamp(MINUTE_S, DAY_S),
            Err(error) => tracing::warn!(secret = %self.key, %error, "failed to fetch ACME renewal information"),
        }
    }

    /// Returns the seconds for which the advice holds.
    async fn fetch_advice(&mut self, current: &Certificate) -> Result<i64, StepError> {
        let Shared { client, store, .. } = &*self.shared;
        let session = client.connect(&current.hosts).await?;
        self.cached.advice.clock_offset_s = session.last().date.map_or(0, |date| date - store.now());
        if current.directory == store.directory {
            self.cached.advice.window = session.renewal_window(current).await?;
        }
        Ok(session.last().retry_after_s.unwrap_or(ADVICE_TTL_S))
    }

    async fn begin(&self, hosts: BTreeSet<String>) -> Result<(), StepError> {
        // Neither a quota nor an unreachable authority may use up the budget.
        self.shared.store.check_quota(&self.key)?;
        self.shared.client.connect(&hosts).await?;

        let key_pem = rcgen::KeyPair::generate().map_err(StepError::unavailable)?.serialize_pem();
        let order = Order { hosts, key_pem, updated_at: self.shared.store.now(), ..Order::default() };
        Ok(self.update(|ledger| plan::begin(ledger, &self.key.name, &order)).await?)
    }

    async fn place(&self, session: &Session, order: &Order, current: Option<&Certificate>) -> Result<i64, StepError> {
        let directory = &self.shared.store.directory;
        let replaces = current.filter(|old| old.directory == *directory && !old.hosts.is_disjoint(&order.hosts));
        let url = session.place(replaces).await?;
        self.store_order(Order { url, ..order.clone() }).await?;
        tracing::info!(secret = %self.key, hosts = ?order.hosts, "placed an ACME order");
        Ok(0)
    }

    async fn advance(&self, session: &Session, order: &Order, observed: &Observed) -> Result<i64, StepError> {
        let mut remote = session.order(&order.url).await?;
        match remote.state().status {
            OrderStatus::Pending | OrderStatus::Invalid => return self.authorize(session, order, &mut remote).await,
            _ if order.stage != Stage::Finalizing => {
                let order = Order { stage: Stage::Finalizing, challenges: Default::default(), ..order.clone() };
                self.store_order(order).await?;
            }
            _ => {}
        }

        if remote.state().status == OrderStatus::Ready {
            self.check_request(order)?;
            session.finalize(&mut remote, &order.key_pem).await?;
        } else if remote.state().status == OrderStatus::Valid
            && let Some(certificate_pem) = session.certificate(&mut remote).await?
        {
            self.save(order, observed, CertifiedKeyPem { certificate_pem, key_pem: order.key_pem.clone() }).await?;
            match tokio::time::timeout(DEACTIVATION_TIMEOUT, self.deactivate(session, &mut remote)).await {
                Ok(Ok(())) => {}
                failure => tracing::warn!(secret = %self.key, ?failure, "failed to deactivate ACME authorizations"),
            }
            return Ok(0);
        }
        Ok(self.poll_delay_s(session, order))
    }

    async fn authorize(
        &self,
        session: &Session,
        order: &Order,
        remote: &mut instant_acme::Order,
    ) -> Result<i64, StepError> {
        let order_delay_s = self.poll_delay_s(session, order);
        let Authorizations { pending, mut failed } = session.authorizations(remote).await?;
        let is_validating = order.stage == Stage::Validating;
        let is_late = self.age_s(order) > VALIDATION_TIMEOUT_S;

        // Waiting for all hosts finds every failing one with a single order.
        if is_validating && !pending.is_empty() && !is_late {
            return Ok(self.poll_delay_s(session, order).max(order_delay_s));
        }
        if is_validating {
            failed.extend(pending.keys().map(|host| (host.clone(), "the CA did not validate it in time".into())));
        }
        if !failed.is_empty() {
            return Err(StepError::HostsRejected(failed));
        }
        if remote.state().status == OrderStatus::Invalid {
            let rejection = remote.state().error.as_ref().map(|problem| transport::rejection(problem, &order.hosts));
            return Err(rejection.unwrap_or_else(|| StepError::Rejected("the CA has invalidated the order".into())));
        }

        if pending.iter().any(|(host, response)| order.challenges.get(host) != Some(response)) {
            self.store_order(Order { challenges: pending, ..order.clone() }).await?;
        } else if !is_validating && self.is_published(order).await? {
            session.validate(remote).await?;
            self.store_order(Order { stage: Stage::Validating, ..order.clone() }).await?;
        } else {
            return Ok(order_delay_s);
        }
        Ok(session.last().retry_after_s.unwrap_or(0))
    }

    /// Returns whether the nodes serve the challenges. They receive all of an order at once, so one is probed.
    async fn is_published(&self, order: &Order) -> Result<bool, StepError> {
        let Some((host, response)) = order.challenges.first_key_value() else { return Ok(true) };
        if !order.hosts.is_subset(&self.request.reachable) {
            return Ok(false);
        }

        match self.shared.prober.probe(&self.request.addresses, host, response).await {
            Outcome::Served => Ok(true),
            _ if self.age_s(order) < PROPAGATION_S => Ok(false),
            Outcome::Unreachable(address) => {
                tracing::info!(secret = %self.key, address, "cannot probe the ACME challenge; validating it anyway");
                Ok(true)
            }
            Outcome::NotServed(address) => {
                let reason = format!("port 80 of {address} responds, but does not serve the challenge for {host}");
                if self.age_s(order) > VALIDATION_TIMEOUT_S {
                    return Err(StepError::Rejected(reason));
                }
                self.warn("ChallengeNotServed", &reason).await;
                Ok(false)
            }
        }
    }

    async fn save(&self, order: &Order, observed: &Observed, issued: CertifiedKeyPem) -> Result<(), StepError> {
        let store = &self.shared.store;
        let unusable = |error: PkiError| StepError::Rejected(format!("the CA sent an unusable certificate: {error}"));
        ReloadableCertificate::new(&issued, "issued").map_err(unusable)?;
        let certificate = Certificate::parse(&issued.certificate_pem, &store.directory).map_err(unusable)?;
        if !order.hosts.is_subset(&certificate.hosts) {
            return Err(StepError::Rejected("the CA sent a certificate for other hosts".into()));
        }

        self.check_request(order)?;
        store.save(&self.key, observed, &issued).await?;

        let expires = Timestamp::from_second(certificate.validity.not_after).unwrap_or(Timestamp::MAX);
        let hosts = Vec::from_iter(order.hosts.iter().map(String::as_str)).join(", ");
        tracing::info!(secret = %self.key, %expires, "stored an ACME certificate");
        self.record(EventType::Normal, "CertificateIssued", &format!("valid until {expires} for {hosts}")).await;
        Ok(())
    }

    /// Makes the authority forget the validations of a finished order. All namespaces share the account, so the next
    /// one to claim a host would otherwise get a certificate for it even after its DNS has moved elsewhere.
    async fn deactivate(&self, session: &Session, remote: &mut instant_acme::Order) -> Result<(), StepError> {
        // An unfinished order for the same host may have the same authorization.
        let ledger = self.shared.store.observe(&self.key).await?.ledger;
        let keep = BTreeSet::from_iter(ledger.orders.into_values().flat_map(|order| order.hosts));
        session.deactivate(remote, &keep).await
    }

    /// Checks that the namespace has not lost a host during this step.
    fn check_request(&self, order: &Order) -> Result<(), StepError> {
        let is_requested = self.requests.has_changed().is_ok() && order.hosts.is_subset(&self.requests.borrow().hosts);
        if is_requested { Ok(()) } else { Err(StepError::unavailable("the hosts changed during the order")) }
    }

    fn age_s(&self, order: &Order) -> i64 {
        self.shared.store.now() - order.updated_at
    }

    fn poll_delay_s(&self, session: &Session, order: &Order) -> i64 {
        session.last().retry_after_s.unwrap_or(0).max(self.age_s(order) / 4)
    }

    async fn update(&self, change: impl Fn(&mut Ledger)) -> Result<(), StoreError> {
        self.shared.store.update(&self.key.namespace, change).await
    }

    async fn store_order(&self, order: Order) -> Result<(), StoreError> {
        let order = Order { updated_at: self.shared.store.now(), ..order };
        self.update(|ledger| drop(ledger.orders.insert(self.key.name.clone(), order.clone()))).await
    }

    async fn abandon(&self) -> Result<(), StoreError> {
        self.update(|ledger| drop(ledger.orders.remove(&self.key.name))).await
    }

    /// Failures are reported from the ledger, so their Events return after they expire or their object is recreated.
    async fn report_failures(&self, ledger: &Ledger) {
        let hosts = ledger.failed_hosts.iter().filter(|(host, _)| self.request.hosts.contains(*host));
        let hosts = hosts.take(MAX_REPORTED_HOSTS).map(|(host, failure)| format!("{host}: {}", failure.reason));
        let mut messages = Vec::from_iter(hosts);
        messages.extend(ledger.failed_secrets.get(&self.key.name).map(|failure| failure.reason.clone()));
        for message in messages {
            self.warn("CertificateFailed", &message).await;
        }
    }

    /// Records a Warning Event about the objects that use the Secret.
    pub async fn warn(&self, reason: &'static str, message: &str) {
        self.record(EventType::Warning, reason, message).await;
    }

    async fn record(&self, event_type: EventType, reason: &'static str, message: &str) {
        for subject in &self.request.subjects {
            let message = format!("Secret {}: {message}", self.key.name);
            self.shared.store.record_event(subject, event_type, reason, message).await;
        }
    }
}

fn checks_of(ledger: &Ledger, hosts: &BTreeSet<String>) -> BTreeMap<String, Check> {
    hosts.iter().filter_map(|host| Some((host.clone(), ledger.checks.get(host)?.clone()))).collect()
}
