//! The services of a master that the write path calls.

use std::sync::Arc;

use jiff::Timestamp;
use state::State;

use crate::admission::dynamic::{AdmissionWebhookMonitor, DynamicAdmission};
use crate::backend::WebhookClient;
use crate::context::{ClientCertificateSigner, ClockStep, Heartbeats, SecretEncryptor, TimerClock};
use crate::registry::KindRegistry;
use crate::{ReconcileContext, Settings};

/// The keys, clients and caches that the write path calls. A master builds them once, and they never change.
#[derive(Clone, Debug, Default)]
pub struct Services {
    /// Encrypts Secrets at rest; `None` in tests and simulations that store nothing.
    pub encryptor: Option<Arc<dyn SecretEncryptor>>,
    /// Signs the client certificates of users; `None` in tests and simulations without users.
    pub certificate_signer: Option<Arc<dyn ClientCertificateSigner>>,
    /// The compiled admission webhooks and policies, shared by all clones.
    pub dynamic_admission: Arc<DynamicAdmission>,
    /// Limits and observes the calls of admission webhooks; `None` in tests and simulations.
    pub webhook_monitor: Option<Arc<dyn AdmissionWebhookMonitor>>,
    /// Calls admission and conversion webhooks; `None` in tests and simulations that have none.
    pub webhook_client: Option<Arc<dyn WebhookClient>>,
    /// The source of the served kinds, shared by all clones.
    pub kind_registry: Arc<KindRegistry>,
}

impl Services {
    /// Creates the context for a decision about `state`, with the keys and the kinds that are served in it. Its
    /// heartbeats are unknown and its timers are stopped, so a caller that runs controllers sets both.
    pub fn context(&self, state: &State, now: Timestamp, seed: u64, settings: Arc<Settings>) -> ReconcileContext {
        ReconcileContext {
            now,
            clock_step: ClockStep::default(),
            seed,
            settings,
            kinds: self.kind_registry.kinds(state),
            encryptor: self.encryptor.clone(),
            certificate_signer: self.certificate_signer.clone(),
            rejection: None,
            index_cache: None,
            timers: TimerClock::Stopped,
            heartbeats: Heartbeats::Unknown,
        }
    }

    /// Returns a copy with which writes skip admission webhooks and policies. It is for the writes on which a node's
    /// session or the recovery of a cluster depends.
    #[must_use]
    pub fn without_dynamic_admission(&self) -> Self {
        Self { dynamic_admission: Arc::new(DynamicAdmission::disabled()), ..self.clone() }
    }
}
