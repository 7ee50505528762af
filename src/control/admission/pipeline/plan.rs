//! Admits the intents of one reconcile, and reports those that are rejected.
//!
//! ```text
//! reconcile ─▶ admit_plan ─ rejection ─▶ propose the intents before it ─▶ reconcile with `cx.rejection` ─▶ admit_plan
//! ```
//!
//! The rest of the first plan is discarded, because its status assumes that the rejected write succeeds. In the second
//! reconcile a controller either reports the rejection itself, or repeats the intent and gets a Warning Event.
//!
//! **Invariant:** a rejection is handed to the second reconcile only. It is not remembered, so a new leader misses
//! nothing.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use state::{Command, CommandRejection, Key, State};

use super::Services;
use super::driver::poll_once;
use super::intent::{WriteBatchAuthor, admit_intent};
use crate::admission::{AdmissionOperation, WriteAdmissionError, WriteAdmissionRejection};
use crate::object::budget::{self, MAX_PLAN_BYTES};
use crate::{ReconcileContext, ReconcilePlan, WriteBatch};

/// The delay before a key whose write was rejected is reconciled again.
const REJECTED_RETRY_DELAY: Duration = Duration::from_secs(10);
/// Maximum number of intents of one plan that wait for webhooks at the same time.
const MAX_CONCURRENT_INTENTS: usize = 16;

/// The result of admitting a [`ReconcilePlan`].
#[derive(Debug, Default)]
pub struct AdmittedPlan {
    /// The commands to propose. Each has its own outcome.
    pub commands: Vec<Command>,
    /// Delay after which the key is reconciled again even if nothing changes.
    pub requeue_after: Option<Duration>,
    /// The rejection with which the key must be reconciled again as soon as the commands are applied.
    pub rejection: Option<WriteAdmissionRejection>,
}

/// Admits the plan that a controller returned for `key` in `state`.
///
/// The plan of a namespaced key is also held to the limits of [`budget`]. A cluster-scoped reconcile, such as that of a
/// failed node, is never held up by a tenant's limits.
pub async fn admit_plan(
    mut plan: ReconcilePlan,
    controller: &str,
    key: &Key,
    state: &State,
    cx: &mut ReconcileContext,
    services: &Services,
) -> AdmittedPlan {
    let mut limits = QuotaChecker { state, is_tenant: !key.namespace.is_empty(), projected: None };
    let mut commands = Vec::new();
    let mut bytes = 0;
    let mut first_rejection = None;
    let mut rejected_resources = BTreeSet::new();
    let mut intents = std::mem::take(&mut plan.writes).into_iter();
    let mut batch_size = 1;

    loop {
        let mut batch = Vec::new();
        let mut created_keys = Vec::new();
        while batch.len() < batch_size
            && let Some(intent) = intents.next()
        {
            let created = intent.created_key().cloned();
            match &created {
                Some(created) if rejected_resources.contains(&created.resource) => {}
                // Admission can make a new object much larger than the controller had estimated.
                Some(_) if bytes >= MAX_PLAN_BYTES => plan.requeue_after(Duration::ZERO),
                _ => {
                    batch.push(intent);
                    created_keys.push(created);
                }
            }
        }
        if batch.is_empty() {
            break;
        }

        let results = admit_batch(batch, controller, &mut batch_size, state, cx, services).await;
        for (admitted, created) in results.into_iter().zip(created_keys) {
            match admitted.and_then(|command| limits.check(&command, created.as_ref()).map(|()| command)) {
                Ok(command) if command.ops.is_empty() => {}
                Ok(command) => {
                    bytes += budget::command_bytes(&command);
                    commands.push(command);
                }
                Err(rejection) if cx.rejection.is_none() => {
                    let requeue_after = plan.requeue_after;
                    let rejection = Some(rejection);
                    return AdmittedPlan { commands, requeue_after, rejection };
                }
                Err(rejection) => {
                    if limits.is_tenant
                        && let Some(created) = created
                    {
                        rejected_resources.insert(created.resource);
                    }
                    first_rejection.get_or_insert(rejection);
                }
            }
        }
    }

    if let Some(rejection) = first_rejection {
        if let Some(event) = report(&rejection, controller, key, state, cx, services).await {
            commands.push(event);
        }
        // The controller may have requested an immediate requeue for the very write that was rejected.
        if plan.requeue_after == Some(Duration::ZERO) {
            plan.requeue_after = None;
        }
        plan.requeue_after(REJECTED_RETRY_DELAY);
    }
    AdmittedPlan { commands, requeue_after: plan.requeue_after, rejection: None }
}

/// Admits intents concurrently. If they had to wait for a webhook, `batch_size` doubles, as in the slow start of
/// Kubernetes' controllers: a webhook that denies every pod is called once, and a large plan does not wait for each
/// call in turn.
async fn admit_batch(
    batch: Vec<WriteBatch>,
    component: &str,
    batch_size: &mut usize,
    state: &State,
    cx: &ReconcileContext,
    services: &Services,
) -> Vec<Result<Command, WriteAdmissionRejection>> {
    let mut admitting = Vec::with_capacity(batch.len());
    for intent in batch {
        admitting.push(admit_intent(intent, WriteBatchAuthor::ControlPlane(component), state, cx, services));
    }

    let mut admitting = std::pin::pin!(join_all(admitting));
    if let Some(results) = poll_once(&mut admitting) {
        return results;
    }

    *batch_size = MAX_CONCURRENT_INTENTS.min(*batch_size * 2);
    admitting.await
}

/// Checks the commands of one plan against the budgets and ResourceQuotas.
struct QuotaChecker<'a> {
    state: &'a State,
    is_tenant: bool,
    /// The state after the plan's creations so far. Kept only for namespaces with a ResourceQuota.
    projected: Option<State>,
}

impl QuotaChecker<'_> {
    fn check(&mut self, command: &Command, created: Option<&Key>) -> Result<(), WriteAdmissionRejection> {
        let state = self.state;
        let reject = |error| {
            let operation = if created.is_some() { AdmissionOperation::Create } else { AdmissionOperation::Update };
            let key = created.or_else(|| budget::puts(command).next().map(|put| &put.key));
            WriteAdmissionRejection { key: key.cloned().unwrap_or_default().into(), operation, error }
        };

        if self.is_tenant {
            budget::check(state, command).map_err(|limit| reject(limit.into()))?;
        }

        if created.is_some_and(|key| state.namespace_quotas(&key.namespace).next().is_some()) {
            let projected = self.projected.get_or_insert_with(|| state.clone());
            budget::puts(command)
                .try_for_each(|put| budget::check_reserved_quota(projected, put))
                .map_err(|exceeded| reject(WriteAdmissionError::QuotaExceeded(exceeded)))?;

            let outcome = projected.apply(state.applied(), command).outcome;
            if let Some(CommandRejection::QuotaExceeded(exceeded)) = outcome.rejection {
                return Err(reject(WriteAdmissionError::QuotaExceeded(exceeded)));
            }
        }
        Ok(())
    }
}

/// The result of admitting independent intents.
#[derive(Debug, Default)]
pub struct AdmittedBatches {
    /// The commands to propose: those of the admitted intents, and the Warning Events about the others.
    pub commands: Vec<Command>,
    /// The intents that were rejected. Their author should try again after a delay.
    pub rejections: Vec<WriteAdmissionRejection>,
}

/// Admits the intents of a control loop that has no work queue, such as the scheduler. A rejection is recorded as a
/// Warning Event of `component` about the object that was to be written.
pub async fn admit_all(
    intents: Vec<WriteBatch>,
    component: &str,
    state: &State,
    cx: &mut ReconcileContext,
    services: &Services,
) -> AdmittedBatches {
    let mut admitted = AdmittedBatches::default();
    let mut intents = intents.into_iter();
    let mut batch_size = 1;
    while !intents.as_slice().is_empty() {
        let batch = Vec::from_iter(intents.by_ref().take(batch_size));
        let results = admit_batch(batch, component, &mut batch_size, state, cx, services).await;
        for result in results {
            match result {
                Ok(command) if command.ops.is_empty() => {}
                Ok(command) => admitted.commands.push(command),
                Err(rejection) => {
                    if let Some(event) = report(&rejection, component, &rejection.key, state, cx, services).await {
                        admitted.commands.push(event);
                    }
                    admitted.rejections.push(rejection);
                }
            }
        }
    }
    admitted
}

/// Returns the command that records the Warning Event for a rejection, unless the Event exists or cannot be stored.
async fn report(
    rejection: &WriteAdmissionRejection,
    component: &str,
    subject: &Key,
    state: &State,
    cx: &mut ReconcileContext,
    services: &Services,
) -> Option<Command> {
    let event = rejection.event(state, component, subject, cx)?;
    // An intent that holds only an Event is never rejected: it becomes empty.
    admit_intent(event, WriteBatchAuthor::ControlPlane(component), state, cx, services)
        .await
        .ok()
        .filter(|command| !command.ops.is_empty())
}
