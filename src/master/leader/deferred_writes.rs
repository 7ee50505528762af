//! Admits the writes of the loops that have no work queue, so that one that waits for an admission webhook does not
//! hold up its loop. Such a write is finished by a task of its own.
//!
//! **Invariant:** an object has at most one deferred write. Until that has ended, and during the back-off after a
//! rejection, the loop's further writes of the object are dropped; it plans them again in every round.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::limit::{Limiter, Permit, Share};
use base::{backoff, task};
use control::admission::{self, AdmittedBatches};
use control::{ReconcileContext, WriteBatch};
use futures::FutureExt as _;
use parking_lot::{Mutex, MutexGuard};
use replica::{Error, Term};
use state::{Command, CommandOutcome, Key};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::panic_isolation::{block_in_place, poll_in_place};
use super::{LeaderContext, count_rejection};

/// Maximum total size of one loop's deferred writes, in bytes. Those beyond their namespace's share are backed off.
const MAX_DEFERRED_BYTES: usize = 32 << 20;
/// The least that one deferred write counts towards [`MAX_DEFERRED_BYTES`].
const MIN_WRITE_BYTES: usize = 16 << 10;
/// Delay after an object's first rejected write, which doubles up to [`MAX_BACKOFF`], as in kube-scheduler.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(10);
/// Time after its back-off for which an object's delay is remembered.
const BACKOFF_RETENTION: Duration = Duration::from_secs(60);

/// Writes for one loop of one term. Dropping it cancels the deferred writes.
pub struct DeferringWriter {
    leader: LeaderContext,
    term: Term,
    component: &'static str,
    objects: Mutex<HeldObjects>,
    deferred_bytes: Limiter,
    write_ended: Arc<Notify>,
}

#[derive(Default)]
struct HeldObjects {
    deferred: BTreeMap<Key, DeferredWrite>,
    /// The end of each object's back-off, and the number of its failures.
    backoffs: BTreeMap<Key, (Instant, u32)>,
}

struct DeferredWrite {
    _bytes: Permit,
    /// Receives whether admission rejected the write, once its outcome is applied.
    result: tokio::sync::oneshot::Receiver<bool>,
    _task: AbortOnDropHandle<()>,
}

impl HeldObjects {
    fn back_off(&mut self, key: Key, now: Instant) {
        let failures = self.backoffs.get(&key).map_or(1, |(_, failures)| failures.saturating_add(1));
        let delay = backoff::delay_after(failures, INITIAL_BACKOFF, MAX_BACKOFF);
        self.backoffs.insert(key, (now + delay, failures));
    }

    /// Forgets the writes that have ended. One whose task has panicked counts as rejected.
    fn collect_ended(&mut self, now: Instant) {
        let mut rejected = Vec::new();
        self.deferred.retain(|key, write| match write.result.try_recv() {
            Err(tokio::sync::oneshot::error::TryRecvError::Empty) => true,
            Ok(false) => false,
            Ok(true) | Err(_) => {
                rejected.push(key.clone());
                false
            }
        });
        rejected.into_iter().for_each(|key| self.back_off(key, now));
        self.backoffs.retain(|_, (until, _)| now < *until + BACKOFF_RETENTION);
    }

    fn is_held(&self, key: &Key, now: Instant) -> bool {
        self.deferred.contains_key(key) || self.backoffs.get(key).is_some_and(|(until, _)| now < *until)
    }
}

impl DeferringWriter {
    /// Creates the writer of the loop `component`.
    pub fn new(leader: &LeaderContext, term: Term, component: &'static str) -> Self {
        Self {
            leader: leader.clone(),
            term,
            component,
            objects: Mutex::default(),
            deferred_bytes: Limiter::new(MAX_DEFERRED_BYTES, Share::Half),
            write_ended: Arc::default(),
        }
    }

    fn objects(&self) -> MutexGuard<'_, HeldObjects> {
        // A panic ends the loop, which drops this writer.
        self.objects.lock()
    }

    /// Returns the objects that cannot be written now: with `None` if a write is deferred, and otherwise with the end
    /// of the back-off. A state that is read afterwards has the outcomes of all other writes.
    pub fn held(&self) -> BTreeMap<Key, Option<Instant>> {
        let mut objects = self.objects();
        let now = Instant::now();
        objects.collect_ended(now);
        let backoffs = objects.backoffs.iter().filter(|(_, (until, _))| now < *until);
        let backoffs = backoffs.map(|(key, (until, _))| (key.clone(), Some(*until)));
        backoffs.chain(objects.deferred.keys().map(|key| (key.clone(), None))).collect()
    }

    /// Waits until a deferred write has ended.
    pub async fn write_ended(&self) {
        self.write_ended.notified().await;
    }

    /// Returns the commands of the intents that are admitted without waiting, and defers the others. An intent belongs
    /// to the first object that it writes.
    pub fn admit(&self, intents: Vec<WriteBatch>) -> Vec<Command> {
        if intents.is_empty() {
            return Vec::new();
        }
        block_in_place(|| {
            let mut objects = self.objects();
            let now = Instant::now();
            let mut commands = Vec::new();
            objects.collect_ended(now);
            let state = self.leader.replica.local_state();
            let mut context = self.leader.context();
            for intent in intents {
                let Some(key) = intent.keys().next().filter(|key| !objects.is_held(key, now)).cloned() else {
                    continue;
                };
                let bytes = (intent.bytes() as usize).max(MIN_WRITE_BYTES);
                let component = self.component;
                let state = state.clone();
                let services = self.leader.services.clone();
                let mut context = ReconcileContext { seed: context.next_random(), ..context.clone() };
                let mut admitting = async move {
                    let admitted = admission::admit_all(vec![intent], component, &state, &mut context, &services).await;
                    admitted.rejections.iter().for_each(|rejection| count_rejection(component, rejection));
                    admitted
                }
                .boxed();
                match admission::poll_once(&mut admitting) {
                    Some(admitted) => {
                        commands.extend(admitted.commands);
                        if !admitted.rejections.is_empty() {
                            objects.back_off(key, now);
                        }
                    }
                    None => match self.deferred_bytes.try_acquire_many(&key.namespace, bytes) {
                        Ok(bytes) => {
                            objects.deferred.insert(key, self.defer(admitting, bytes));
                        }
                        Err(_) => objects.back_off(key, now),
                    },
                }
            }
            commands
        })
    }

    /// Admits and proposes intents, and returns the outcomes of those that did not have to wait.
    pub async fn write_all(&self, intents: Vec<WriteBatch>) -> Vec<Result<CommandOutcome, Error>> {
        self.leader.propose_all(self.term, self.admit(intents)).await
    }

    fn defer(&self, admitting: impl Future<Output = AdmittedBatches> + Send + 'static, bytes: Permit) -> DeferredWrite {
        let leader = self.leader.clone();
        let term = self.term;
        let component = self.component;
        let ended = self.write_ended.clone();
        let (sender, result) = tokio::sync::oneshot::channel();
        let task = task::spawn("deferred-write", async move {
            // After a lapse of the lease, the loop plans the write again.
            let admitted = leader.while_leading(term, poll_in_place(admitting)).await.unwrap_or_default();
            for error in leader.propose_all(term, admitted.commands).await.into_iter().filter_map(Result::err) {
                tracing::warn!(component, %error, "a write that waited for an admission webhook failed; will retry");
            }
            if sender.send(!admitted.rejections.is_empty()).is_ok() {
                ended.notify_one();
            }
        });
        DeferredWrite { _bytes: bytes, result, _task: AbortOnDropHandle::new(task) }
    }
}

#[cfg(test)]
mod tests {
    use control::object::write;
    use replica::memory;
    use serde_json::json;
    use state::resource::{NAMESPACES, PODS};

    use super::super::tests::leader;
    use super::*;
    use crate::test_webhooks::{self, PodWebhooks};

    #[tokio::test(start_paused = true)]
    async fn a_write_that_waits_holds_up_no_other_and_a_denied_one_backs_off() {
        let replica = memory::start();
        replica.propose(test_webhooks::configurations()).await.expect("applied");
        let services = Arc::new(PodWebhooks { waits: true }.services());
        let leader = LeaderContext { services, ..leader(replica.clone()) };
        let writer = DeferringWriter::new(&leader, 1, "test");
        let mut cx = leader.context();
        let namespace = write::create(NAMESPACES, json!({"metadata": {"name": "a"}}), &mut cx);
        assert_eq!(writer.write_all(vec![namespace]).await.len(), 1, "no webhook matches");

        let names = ["hanging", "forbidden", "web"];
        let pods = names.map(|name| {
            let spec = json!({"containers": [{"name": "c", "image": "i"}]});
            write::create(PODS, json!({"metadata": {"name": name, "namespace": "a"}, "spec": spec}), &mut cx)
        });
        let [hanging, forbidden, web] = names.map(|name| PODS.key("a", name));
        assert!(writer.write_all(pods.to_vec()).await.is_empty());
        while writer.held().values().filter(|until| until.is_none()).count() > 1 {
            writer.write_ended().await;
        }
        let held = writer.held();
        assert_eq!((held.len(), held[&hanging], held[&forbidden].is_some()), (2, None, true));
        assert!(replica.local_state().get(&web).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn the_waiting_writes_of_one_namespace_leave_capacity_for_another() {
        let replica = memory::start();
        replica.propose(test_webhooks::configurations()).await.expect("applied");
        let services = Arc::new(PodWebhooks { waits: true }.services());
        let leader = LeaderContext { services, ..leader(replica.clone()) };
        let writer = DeferringWriter {
            deferred_bytes: Limiter::new(8 * MIN_WRITE_BYTES, Share::Half),
            ..DeferringWriter::new(&leader, 1, "test")
        };
        let mut cx = leader.context();

        for namespace in ["a", "b"] {
            let created = write::create(NAMESPACES, json!({"metadata": {"name": namespace}}), &mut cx);
            writer.write_all(vec![created]).await;
            let pods = (0..10).map(|number| {
                let metadata = json!({"name": format!("hanging-{number}"), "namespace": namespace});
                let spec = json!({"containers": [{"name": "c", "image": "i"}]});
                write::create(PODS, json!({"metadata": metadata, "spec": spec}), &mut cx)
            });
            writer.write_all(pods.collect()).await;
            assert_eq!(writer.held()[&PODS.key(namespace, "hanging-0")], None, "it is not backed off");
        }
    }
}
