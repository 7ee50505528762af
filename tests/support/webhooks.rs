//! Admission webhooks for the tests of each writer that uses the write path.

use std::sync::Arc;
use std::task::Poll;

use control::ControllerAndAdmissionConfig;
use control::admission::{
    AdmissionError, AdmissionOperation, AdmissionRequest, AdmissionWebhookPhase, AdmissionWebhooks,
};
use objects::{Kind, meta};
use serde_json::Value;
use state::State;

/// Webhooks for pods. The mutating one writes the user's name into the annotation `seen` of a new pod, and into the
/// `status.message` of an updated one. The validating one denies a pod that contains the text `forbidden`.
#[derive(Debug)]
pub struct FakePodAdmissionWebhooks {
    /// Whether each call waits once, like a call over the network.
    pub waits: bool,
}

impl FakePodAdmissionWebhooks {
    /// Returns default settings with these webhooks.
    pub fn settings(self) -> ControllerAndAdmissionConfig {
        ControllerAndAdmissionConfig { webhooks: Some(Arc::new(self)), ..ControllerAndAdmissionConfig::default() }
    }
}

#[async_trait::async_trait]
impl AdmissionWebhooks for FakePodAdmissionWebhooks {
    fn matches(&self, kind: &Kind, _: &str, _: AdmissionOperation, _: &State) -> bool {
        kind.plural == "pods"
    }

    async fn call(
        &self,
        phase: AdmissionWebhookPhase,
        request: &AdmissionRequest<'_>,
        _: &State,
    ) -> Result<Option<Value>, AdmissionError> {
        let mut waits = self.waits;
        std::future::poll_fn(|context| {
            context.waker().wake_by_ref();
            if std::mem::take(&mut waits) { Poll::Pending } else { Poll::Ready(()) }
        })
        .await;
        let mut pod = request.object.clone();
        if phase == AdmissionWebhookPhase::Validating {
            let is_denied = pod.to_string().contains("forbidden");
            return if is_denied { Err(AdmissionError::Forbidden("denied by the webhook".into())) } else { Ok(None) };
        }
        let path: &[&str] =
            if request.old.is_some() { &["status", "message"] } else { &["metadata", "annotations", "seen"] };
        meta::set(&mut pod, path, request.user.name.as_str().into());
        Ok(Some(pod))
    }
}
