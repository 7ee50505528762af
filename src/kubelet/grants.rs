//! The grants that this node holds for its pods that run at most once.
//!
//! Not here: who gets one (`control::grants`), and what happens when one ends (`guard`). **Invariant:** a grant counts here only
//! once the guard knows it, and no container of such a pod starts before the guard knows its id.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use objects::kinds::annotations::GRANT_SECONDS;
use rpc::pb;
use tokio::sync::{Mutex, Notify, watch};

use crate::blocking;
use crate::guard::{Deadlines, Guard};
use crate::runtime::Container;

/// Containers get SIGTERM when this fraction of their lease is left (1/5), but no earlier than [`MAX_TERMINATION_GRACE`] before its end.
const TERMINATION_GRACE_DIVISOR: u32 = 5;
const MAX_TERMINATION_GRACE: Duration = Duration::from_secs(30);

/// What a pod without one says.
pub const WAITING: (&str, &str) =
    ("WaitingForGrant", "the pod runs at most once, and the masters have not granted it to this node");

pub fn is_needed(pod: &core::Pod) -> bool {
    pod.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(GRANT_SECONDS))
}

pub struct Grants {
    guard: Arc<dyn Guard>,
    /// As the guard knows them.
    held: watch::Sender<Deadlines>,
    turn: Mutex<()>,
    /// A pod waits for its first one.
    pub asked: Notify,
    /// How long a master may take to renew them.
    pub timeout: crate::lease_timeout::LeaseTimeout,
}

impl Grants {
    /// With those that the kubelet before left to the guard.
    pub fn new(guard: Arc<dyn Guard>) -> Self {
        Self {
            held: watch::Sender::new(guard.recall()),
            guard,
            turn: Mutex::default(),
            asked: Notify::new(),
            timeout: Default::default(),
        }
    }

    /// The guard's clock.
    pub fn now(&self) -> Duration {
        self.guard.now()
    }

    pub fn are_wanted(&self) -> bool {
        !self.held.borrow().is_empty()
    }

    pub fn are_held(&self) -> bool {
        self.held.borrow().values().any(|pod| pod.until > self.now())
    }

    /// Whether a lease that was extended for a restart is still in force.
    pub fn are_extended(&self) -> bool {
        self.held.borrow().values().any(|pod| pod.extended && pod.until > self.now())
    }

    /// Whether the guard knows this pod.
    pub fn is_guarded(&self, uid: &str) -> bool {
        self.held.borrow().contains_key(uid)
    }

    /// # Errors
    /// When the guard could not kill what runs beside this sandbox.
    pub async fn check_reach(&self, sandbox: &str) -> Result<(), String> {
        let (guard, sandbox) = (self.guard.clone(), sandbox.to_owned());
        let why = "the pod runs at most once, and its processes are out of this node's reach: hactl must run as root among the host's processes";
        blocking::call(move || guard.reaches(&sandbox))
            .await
            .unwrap_or(false)
            .then_some(())
            .ok_or_else(|| why.to_owned())
    }

    /// The time until the guard begins to terminate the pod. `None` once it has, or if the pod has no lease.
    pub fn left(&self, uid: &str) -> Option<Duration> {
        self.held.borrow().get(uid)?.terminate_at().checked_sub(self.now()).filter(|left| !left.is_zero())
    }

    /// The time until the pod's lease expires and its containers must be killed. `None` once it has.
    pub fn until_expiry(&self, uid: &str) -> Option<Duration> {
        self.held.borrow().get(uid)?.until.checked_sub(self.now()).filter(|left| !left.is_zero())
    }

    /// Waits until the pod has a grant, or has none.
    pub async fn until(&self, uid: &str, granted: bool) {
        let mut held = self.held.subscribe();
        loop {
            match (self.left(uid), granted) {
                (Some(_), true) | (None, false) => return,
                (Some(left), false) => tokio::time::sleep(left).await,
                // The sender lives as long as this does.
                (None, true) => drop(held.changed().await),
            }
        }
    }

    /// Puts a pod under guard with these containers, which are all that it has.
    pub async fn watch(&self, uid: &str, containers: &[Container]) -> Result<(), String> {
        let is_new = !self.is_guarded(uid);
        self.change(|all| {
            let pod = all.entry(uid.to_owned()).or_default();
            pod.containers = containers.iter().map(|one| one.id.clone()).collect();
            let applications = containers.iter().filter(|one| !one.is_sandbox());
            pod.stop_signals = applications.map(|one| (one.id.clone(), one.stop_signal.clone())).collect();
        })
        .await?;
        if is_new {
            self.asked.notify_one();
        }
        Ok(())
    }

    /// Adds a container that was made and is about to start.
    ///
    /// # Errors
    /// When it must not.
    pub async fn admit(&self, uid: &str, id: &str) -> Result<(), String> {
        self.change(|all| all.entry(uid.to_owned()).or_default().containers.extend([id.to_owned()])).await?;
        self.left(uid).map(drop).ok_or_else(|| WAITING.1.to_owned())
    }

    /// Takes the answer to what was asked at this time of the guard's clock. `extension` is added for a planned restart; the
    /// first renewal without one shortens an extended lease again.
    pub async fn renew(&self, asked: Duration, pods: &[pb::PodGrant], extension: Duration) -> Result<(), String> {
        self.change(|all| {
            for pod in pods {
                if let Some(held) = all.get_mut(&pod.uid) {
                    let duration = Duration::from_secs(pod.seconds);
                    let until = asked.saturating_add(duration).saturating_add(extension);
                    held.until = if held.extended { until } else { held.until.max(until) };
                    held.extended = !extension.is_zero();
                    held.termination_grace = (duration / TERMINATION_GRACE_DIVISOR).min(MAX_TERMINATION_GRACE);
                }
            }
        })
        .await
    }

    /// Nothing of the pod runs, or ever will.
    pub async fn forget(&self, uid: &str) -> Result<(), String> {
        self.change(|all| drop(all.remove(uid))).await
    }

    async fn change(&self, change: impl FnOnce(&mut Deadlines)) -> Result<(), String> {
        let _turn = self.turn.lock().await;
        let mut all = self.held.borrow().clone();
        change(&mut all);
        if all != *self.held.borrow() {
            let guard = self.guard.clone();
            let told =
                blocking::call(move || guard.hold(&all).map(|()| all)).await.map_err(std::io::Error::other).flatten();
            self.held.send_replace(told.map_err(|error| format!("the node's guard cannot be told: {error}"))?);
        }
        Ok(())
    }
}
