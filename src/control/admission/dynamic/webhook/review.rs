//! Encodes an AdmissionReview request, and decodes and verifies a webhook's response, in versions v1 and v1beta1.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::Value;

use super::{AdmissionWebhookPhase, WebhookCallError};
use crate::admission::AdmissionStatus;
use crate::admission::dynamic::VersionedAdmissionAttributes;
use crate::object::json;

const KIND: &str = "AdmissionReview";
const JSON_PATCH: &str = "JSONPatch";
/// Maximum length of the message of a denial, in bytes. It can end up in Events and conditions.
const MAX_MESSAGE_BYTES: usize = 16 << 10;

/// A version of the AdmissionReview API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AdmissionReviewVersion {
    V1,
    V1beta1,
}

/// The reason why the body of a webhook's response is not a valid response to the request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdmissionResponseError {
    /// The AdmissionReview has no `response`.
    #[error("webhook response was absent")]
    Absent,
    /// The response is for another request.
    #[error("expected response.uid={expected:?}, got {actual:?}")]
    WrongUid {
        /// The UID of the request.
        expected: String,
        /// The UID in the response.
        actual: String,
    },
    /// The body has this other group, version and kind.
    #[error("expected webhook response of admission.k8s.io/v1, Kind=AdmissionReview, got {0}")]
    WrongKind(String),
    /// Only the first of these two fields is set.
    #[error("webhook returned response.{0} but not response.{1}")]
    IncompletePatch(&'static str, &'static str),
    /// A validating webhook has set this field.
    #[error("validating webhook may not return response.{0}")]
    UnexpectedPatch(&'static str),
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct AdmissionReviewBody {
    api_version: Option<String>,
    kind: Option<String>,
    response: Option<AdmissionResponseBody>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct AdmissionResponseBody {
    uid: Option<String>,
    allowed: Option<bool>,
    status: Option<StatusBody>,
    patch: Option<String>,
    patch_type: Option<String>,
    audit_annotations: Option<BTreeMap<String, String>>,
    warnings: Option<Vec<String>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct StatusBody {
    code: Option<i32>,
    reason: Option<String>,
    message: Option<String>,
    details: Option<serde_json::Map<String, Value>>,
}

/// The verified response of a webhook. Upstream: `request.AdmissionResponse`.
#[derive(Debug)]
pub(super) struct AdmissionResponse {
    /// The rejection for the client, or `None` if the request is allowed.
    pub denial: Option<AdmissionStatus>,
    /// The JSON Patch of a mutating webhook that allows the request, unless it is empty.
    pub patch: Option<Value>,
    pub warnings: Vec<String>,
    pub audit_annotations: BTreeMap<String, String>,
}

impl AdmissionReviewVersion {
    /// Returns the first supported version of a webhook's `admissionReviewVersions`, which validation guarantees.
    pub fn negotiate(accepted: &[String]) -> Self {
        match accepted.iter().map(String::as_str).find(|version| matches!(*version, "v1" | "v1beta1")) {
            Some("v1beta1") => Self::V1beta1,
            _ => Self::V1,
        }
    }

    fn api_version(self) -> &'static str {
        match self {
            Self::V1 => "admission.k8s.io/v1",
            Self::V1beta1 => "admission.k8s.io/v1beta1",
        }
    }

    /// Encodes the AdmissionReview for a request, without copying its objects first. `uid` needs no escaping.
    pub fn encode_request(self, uid: &str, attributes: &VersionedAdmissionAttributes) -> Bytes {
        let VersionedAdmissionAttributes { object, old_object, request, .. } = attributes;
        let mut body = format!(r#"{{"kind":"{KIND}","apiVersion":"{}","request":{{"uid":"{uid}""#, self.api_version());
        let fields = request.as_object().into_iter().flatten().map(|(name, value)| (name.as_str(), value));
        for (name, value) in fields.chain([("object", object), ("oldObject", old_object)]) {
            body.extend([",\"", name, "\":", value.to_string().as_str()]);
        }
        body.push_str("}}");
        body.into()
    }

    /// Decodes the response of the webhook `name` to the request with this UID. Upstream: `VerifyAdmissionResponse`.
    pub fn decode_response(
        self,
        body: &[u8],
        uid: &str,
        name: &str,
        phase: AdmissionWebhookPhase,
    ) -> Result<AdmissionResponse, WebhookCallError> {
        let mut review: AdmissionReviewBody =
            serde_json::from_slice(body).map_err(|error| WebhookCallError::Undecodable(error.to_string()))?;
        let response = review.response.take().ok_or(AdmissionResponseError::Absent)?;
        if self == Self::V1 {
            verify_v1(&review, &response, uid, phase)?;
        }

        let is_allowed = response.allowed == Some(true);
        let patch = match response.patch.as_deref() {
            Some(patch) if is_allowed && phase == AdmissionWebhookPhase::Mutating && !patch.is_empty() => {
                // In v1beta1 the type of a patch is not checked.
                let patch_type = if self == Self::V1 { response.patch_type.as_deref() } else { None };
                decode_patch(patch, patch_type)?
            }
            _ => None,
        };

        Ok(AdmissionResponse {
            denial: if is_allowed { None } else { Some(denial(name, response.status.unwrap_or_default())) },
            patch,
            warnings: response.warnings.unwrap_or_default(),
            audit_annotations: response.audit_annotations.unwrap_or_default(),
        })
    }
}

fn verify_v1(
    review: &AdmissionReviewBody,
    response: &AdmissionResponseBody,
    uid: &str,
    phase: AdmissionWebhookPhase,
) -> Result<(), AdmissionResponseError> {
    let actual = response.uid.as_deref().unwrap_or_default();
    if actual != uid {
        return Err(AdmissionResponseError::WrongUid { expected: uid.to_owned(), actual: actual.to_owned() });
    }

    let api_version = review.api_version.as_deref().unwrap_or("/");
    let kind = review.kind.as_deref().unwrap_or("");
    if (api_version, kind) != (AdmissionReviewVersion::V1.api_version(), KIND) {
        return Err(AdmissionResponseError::WrongKind(format!("{api_version}, Kind={kind}")));
    }

    let has_patch = response.patch.as_ref().is_some_and(|patch| !patch.is_empty());
    match (phase, has_patch, response.patch_type.is_some()) {
        (AdmissionWebhookPhase::Mutating, true, false) => {
            Err(AdmissionResponseError::IncompletePatch("patch", "patchType"))
        }
        (AdmissionWebhookPhase::Mutating, false, true) => {
            Err(AdmissionResponseError::IncompletePatch("patchType", "patch"))
        }
        (AdmissionWebhookPhase::Validating, true, _) => Err(AdmissionResponseError::UnexpectedPatch("patch")),
        (AdmissionWebhookPhase::Validating, _, true) => Err(AdmissionResponseError::UnexpectedPatch("patchType")),
        _ => Ok(()),
    }
}

/// Decodes a base64 JSON Patch. Returns `None` if it has no operations.
fn decode_patch(encoded: &str, patch_type: Option<&str>) -> Result<Option<Value>, WebhookCallError> {
    let bytes = STANDARD.decode(encoded).map_err(|error| WebhookCallError::Undecodable(error.to_string()))?;
    // Webhooks that are written in Go encode an empty patch as `null`.
    let operations: Option<Vec<Value>> =
        serde_json::from_slice(&bytes).map_err(|error| WebhookCallError::UndecodablePatch(error.to_string()))?;
    let Some(mut operations) = operations.filter(|operations| !operations.is_empty()) else { return Ok(None) };
    if let Some(other) = patch_type.filter(|patch_type| *patch_type != JSON_PATCH) {
        return Err(WebhookCallError::UnsupportedPatchType(other.to_owned()));
    }

    // Webhooks that are written in Go omit a value that is null, which Kubernetes accepts.
    for operation in &mut operations {
        if matches!(json::text(operation, "op"), "add" | "replace" | "test") && operation.get("value").is_none() {
            operation["value"] = Value::Null;
        }
    }
    Ok(Some(operations.into()))
}

/// Builds the rejection for the client from the `status` of a denial. Upstream: `ToStatusErr`.
fn denial(name: &str, status: StatusBody) -> AdmissionStatus {
    let reason = status.reason.unwrap_or_default();
    let message = status.message.unwrap_or_default();
    let message = match [&message, &reason].into_iter().find(|text| !text.is_empty()) {
        Some(text) => format!("admission webhook {name:?} denied the request: {text}"),
        None => format!("admission webhook {name:?} denied the request without explanation"),
    };
    let message = problem::truncate(message, MAX_MESSAGE_BYTES);

    let code = status.code.and_then(|code| u16::try_from(code).ok()).filter(|code| (400..1000).contains(code));
    AdmissionStatus { code: code.unwrap_or(400), reason, message, details: status.details.map(Value::Object) }
}
