//! Admission webhooks for the tests of each writer that uses the write path.

use std::sync::Arc;
use std::task::Poll;

use base64::Engine;
use bytes::Bytes;
use control::Services;
use control::backend::{BackendError, WebhookAddress, WebhookClient, WebhookRequest};
use control::object::record;
use objects::kinds::builtin::{MUTATING_WEBHOOK_CONFIGURATION, VALIDATING_WEBHOOK_CONFIGURATION};
use objects::meta;
use serde_json::{Value, json};
use state::{Command, StoreTransactionOp};

const MUTATING_URL: &str = "https://example.com/mutate";

/// Returns the command that stores the two configurations `pods` for [`PodWebhooks`].
pub fn configurations() -> Command {
    let kinds = [
        (&*MUTATING_WEBHOOK_CONFIGURATION, MUTATING_URL),
        (&*VALIDATING_WEBHOOK_CONFIGURATION, "https://example.com/validate"),
    ];
    let puts = kinds.map(|(kind, url)| {
        let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["*"], "resources": ["pods/*"]});
        let webhook = json!({
            "name": "pods.example.com", "clientConfig": {"url": url}, "rules": [rule],
            "sideEffects": "None", "admissionReviewVersions": ["v1"],
        });
        let mut configuration = json!({"metadata": {"name": "pods", "uid": url}, "webhooks": [webhook]});
        kind.default(&mut configuration);
        StoreTransactionOp::put(record::put(kind, &configuration).expect("a record"))
    });
    Command { ops: puts.into(), ..Command::default() }
}

/// Webhooks for pods. The mutating one writes the user's name into the annotation `seen` of a new pod or Binding, and
/// into the `status.message` of an updated pod. The validating one denies a request that contains the text `forbidden`.
/// Neither responds to a request that contains the text `hanging`.
#[derive(Debug)]
pub struct PodWebhooks {
    /// Whether each call waits once, like a call over the network.
    pub waits: bool,
}

impl PodWebhooks {
    /// Returns default services that call these webhooks.
    pub fn services(self) -> Services {
        Services { webhook_client: Some(Arc::new(self)), ..Services::default() }
    }
}

#[async_trait::async_trait]
impl WebhookClient for PodWebhooks {
    async fn post(&self, call: WebhookRequest<'_>) -> Result<Bytes, BackendError> {
        let mut waits = self.waits;
        std::future::poll_fn(|context| {
            context.waker().wake_by_ref();
            if std::mem::take(&mut waits) { Poll::Pending } else { Poll::Ready(()) }
        })
        .await;
        let text = String::from_utf8_lossy(&call.body).into_owned();
        if text.contains("hanging") {
            return std::future::pending().await;
        }
        let mut review: Value = serde_json::from_str(&text).expect("an AdmissionReview");
        let mut request = review["request"].take();
        let mut response = json!({"uid": request["uid"], "allowed": true});
        if call.config.address != WebhookAddress::Url(MUTATING_URL.into()) {
            response["allowed"] = (!text.contains("forbidden")).into();
            response["status"] = json!({"code": 403, "reason": "Forbidden", "message": "not this pod"});
        } else if request["object"]["metadata"].is_object() {
            let is_update = request["operation"] == "UPDATE";
            let path: &[&str] = if is_update { &["status", "message"] } else { &["metadata", "annotations", "seen"] };
            let mut object = request["object"].take();
            meta::set(&mut object, path, request["userInfo"]["username"].take());
            let patch = json!([{"op": "add", "path": format!("/{}", path[0]), "value": object[path[0]]}]);
            response["patch"] = base64::engine::general_purpose::STANDARD.encode(patch.to_string()).into();
            response["patchType"] = "JSONPatch".into();
        }
        review["response"] = response;
        Ok(review.to_string().into())
    }
}
