//! Converts custom objects between the versions of their CustomResourceDefinition, with the strategy `None` or
//! `Webhook`. Upstream: `apiextensions-apiserver/pkg/apiserver/conversion`.
//!
//! **Invariant:** a webhook can change nothing in `metadata` but labels and annotations, and its result is pruned.

use std::hash::Hasher;
use std::time::Duration;

use objects::crd::ConversionWebhook;
use objects::{CustomResource, FieldError, FieldErrors, FieldRef, Kind, meta, names};
use serde_json::{Value, json};
use siphasher::sip128::{Hasher128, SipHasher13};

use crate::backend::{BackendError, Flow, WebhookClient, WebhookClientConfig, WebhookRequest};
use crate::object::json;
use crate::object::record::MAX_OBJECT_BYTES;

/// Time limit for one call of a conversion webhook.
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(30);
/// A response may be this many times as large as its request, plus [`RESPONSE_HEADROOM_BYTES`].
const MAX_RESPONSE_GROWTH: usize = 4;
/// The size that the response to a small request may reach, in bytes.
const RESPONSE_HEADROOM_BYTES: usize = 2 * MAX_OBJECT_BYTES;

/// The reason why custom objects cannot be converted. The API responds with 500, or with 429 to `Overloaded`.
#[derive(Debug, thiserror::Error)]
pub enum ConversionError {
    /// An object has this `apiVersion`, which the definition does not list.
    #[error("request to convert CR from an invalid group/version: {0}")]
    UnknownSourceVersion(String),
    /// The definition does not list this requested `apiVersion`.
    #[error("request to convert CR to an invalid group/version: {0}")]
    UnknownTargetVersion(String),
    /// The conversion webhook of this kind was not called, because too many calls are in progress.
    #[error("conversion webhook for {0} was not called: {reason}", reason = BackendError::Overloaded)]
    Overloaded(String),
    /// The conversion webhook cannot be reached, or its response cannot be used.
    #[error("conversion webhook for {api_version}, Kind={kind} {failure}")]
    Webhook {
        /// The `apiVersion` of the first object that was sent.
        api_version: String,
        /// The kind name of the objects.
        kind: String,
        /// The reason why the call of the conversion webhook failed.
        failure: Box<ConversionWebhookFailure>,
    },
}

/// The way in which a call of a conversion webhook has failed.
#[derive(Debug, thiserror::Error)]
pub enum ConversionWebhookFailure {
    /// The request to this URL has failed.
    #[error("failed: Post {0:?}: {1}")]
    Call(String, BackendError),
    /// The definition lists neither `v1` nor `v1beta1` in `conversionReviewVersions`.
    #[error("failed: no supported conversion review versions")]
    NoReviewVersion,
    /// The response is not JSON.
    #[error("failed: {0}")]
    Malformed(serde_json::Error),
    /// The response is no successful ConversionReview for the request. The text gives the reason.
    #[error("failed: {0}")]
    Unsuccessful(String),
    /// The response has the first number of objects instead of the second.
    #[error("returned {0} objects, expected {1}")]
    WrongCount(usize, usize),
    /// An object is not the converted form of the one that was sent. The text gives the difference.
    #[error("returned invalid object{}: {}", at_index(" at", *.0), .1)]
    InvalidObject(Option<usize>, String),
    /// An object has invalid labels or annotations.
    #[error("returned invalid metadata{}: {}", at_index(" in object at", *.0), objects::aggregate(.1))]
    InvalidMetadata(Option<usize>, Vec<FieldError>),
}

/// Describes the position of an object in a review. `index` is `None` if the review has only one object.
fn at_index(prefix: &str, index: Option<usize>) -> String {
    index.map(|index| format!("{prefix} index {index}")).unwrap_or_default()
}

/// Converts objects, each from its own `apiVersion`, to `version`, with at most one call of the conversion webhook.
/// Objects that have that version already are left alone. The others are pruned, but get no defaults.
///
/// # Errors
/// Fails if a version is unknown or the webhook fails. Some objects may be converted by then.
pub async fn convert(
    client: Option<&dyn WebhookClient>,
    flow: &Flow,
    resource: &CustomResource,
    objects: &mut [Value],
    version: &str,
) -> Result<(), ConversionError> {
    let unknown = || ConversionError::UnknownTargetVersion(format!("{}/{version}", resource.definition.group));
    let target: &Kind = resource.version(version).ok_or_else(unknown)?;
    let api_version = target.api_version();
    let mut pending = Vec::new();
    for object in objects {
        match resource.version_of(object) {
            Some(source) if source.version == version => {}
            Some(_) => pending.push(object),
            None => return Err(ConversionError::UnknownSourceVersion(json::text(object, "apiVersion").to_owned())),
        }
    }
    if let (Some(webhook), Some(first)) = (&resource.definition.conversion_webhook, pending.first()) {
        let source = json::text(first, "apiVersion").to_owned();
        call_webhook(client, flow, webhook, target, &mut pending).await.map_err(|failure| match failure {
            ConversionWebhookFailure::Call(_, BackendError::Overloaded) => {
                ConversionError::Overloaded(target.kind.clone())
            }
            _ => ConversionError::Webhook { api_version: source, kind: target.kind.clone(), failure: failure.into() },
        })?;
    }
    for object in pending {
        json::set(object, "apiVersion", api_version.as_str().into());
        target.coerce(object, false);
    }
    Ok(())
}

async fn call_webhook(
    client: Option<&dyn WebhookClient>,
    flow: &Flow,
    webhook: &ConversionWebhook,
    target: &Kind,
    objects: &mut [&mut Value],
) -> Result<(), ConversionWebhookFailure> {
    let review_version = webhook.review_versions.iter().find(|version| matches!(version.as_str(), "v1" | "v1beta1"));
    let review_version = review_version.ok_or(ConversionWebhookFailure::NoReviewVersion)?;
    let sent = serde_json::to_string(&objects).map_err(ConversionWebhookFailure::Malformed)?;
    let uid = review_uid(&sent);
    let desired = Value::from(target.api_version());
    let request = format!(r#"{{"uid":"{uid}","desiredAPIVersion":{desired},"objects":{sent}}}"#);
    let body = format!(
        r#"{{"kind":"ConversionReview","apiVersion":"{}/{review_version}","request":{request}}}"#,
        objects::crd::GROUP
    );
    let config = WebhookClientConfig::from_json(&webhook.client_config);
    let max_response_bytes = body.len() * MAX_RESPONSE_GROWTH + RESPONSE_HEADROOM_BYTES;
    let request =
        WebhookRequest { config: &config, flow, body: body.into(), timeout: WEBHOOK_TIMEOUT, max_response_bytes };
    let response = match client {
        Some(client) => client.post(request).await,
        None => Err(BackendError::Connection("this process calls no webhooks".to_owned())),
    };
    let response = response.map_err(|error| ConversionWebhookFailure::Call(config.url(WEBHOOK_TIMEOUT), error))?;
    let review: Value = serde_json::from_slice(&response).map_err(ConversionWebhookFailure::Malformed)?;
    let converted = converted_objects(review, review_version, &uid)?;
    if converted.len() != objects.len() {
        return Err(ConversionWebhookFailure::WrongCount(converted.len(), objects.len()));
    }
    let is_list = objects.len() > 1;
    for (index, (object, converted)) in objects.iter_mut().zip(converted).enumerate() {
        **object = accept_converted(is_list.then_some(index), object, converted, target)?;
    }
    Ok(())
}

/// Derives the UID of a review from its objects, because this crate has no randomness.
fn review_uid(objects: &str) -> String {
    let mut hasher = SipHasher13::new();
    hasher.write(objects.as_bytes());
    let (high, low) = hasher.finish128().as_u64();
    meta::uuid(high, low)
}

/// Checks a ConversionReview and takes its `convertedObjects`. For `v1beta1`, Kubernetes checks neither kind nor UID.
fn converted_objects(mut review: Value, version: &str, uid: &str) -> Result<Vec<Value>, ConversionWebhookFailure> {
    check_review(&review, version, uid).map_err(ConversionWebhookFailure::Unsuccessful)?;
    Ok(json::items_mut(&mut review, "response.convertedObjects").iter_mut().map(Value::take).collect())
}

/// Fails with the reason if a ConversionReview is no successful response to the request with this UID.
fn check_review(review: &Value, version: &str, uid: &str) -> Result<(), String> {
    let api_version = json::text(review, "apiVersion");
    let kind = json::text(review, "kind");
    let expected = format!("{}/v1", objects::crd::GROUP);
    if version == "v1" && (api_version != expected || kind != "ConversionReview") {
        return Err(format!(
            "expected webhook response of {expected}, Kind=ConversionReview, got {api_version}, Kind={kind}"
        ));
    }

    let response = json::at(review, "response");
    if !response.is_object() {
        return Err("no response provided".to_owned());
    }
    let received = json::text(response, "uid");
    if version == "v1" && received != uid {
        return Err(format!("expected response.uid={uid:?}, got {received:?}"));
    }

    let status = json::text(response, "result.status");
    if status == "Success" {
        return Ok(());
    }
    match json::text(response, "result.message") {
        "" => Err(format!("response.result.status was '{status}', not 'Success'")),
        message => Err(message.to_owned()),
    }
}

/// Checks that a converted object is the one that was sent, and gives it the original's metadata other than labels and
/// annotations.
fn accept_converted(
    index: Option<usize>,
    original: &Value,
    mut converted: Value,
    target: &Kind,
) -> Result<Value, ConversionWebhookFailure> {
    let expected = target.api_version();
    let received = json::text(&converted, "apiVersion");
    if received != expected {
        let reason = format!("invalid groupVersion (expected {expected}, received {received})");
        return Err(ConversionWebhookFailure::InvalidObject(index, reason));
    }
    let identity =
        [("kind", "kind"), ("name", "metadata.name"), ("namespace", "metadata.namespace"), ("UID", "metadata.uid")];
    for (field, path) in identity {
        let expected = json::text(original, path);
        let received = json::text(&converted, path);
        if received != expected {
            let reason = format!("must have the same {field}: {expected} != {received}");
            return Err(ConversionWebhookFailure::InvalidObject(index, reason));
        }
    }
    let mut metadata = original.get("metadata").cloned().unwrap_or_else(|| json!({}));
    for field in ["labels", "annotations"] {
        if converted["metadata"][field] != metadata[field] {
            let errors = validate_metadata_map(&converted, field);
            if !errors.is_empty() {
                return Err(ConversionWebhookFailure::InvalidMetadata(index, errors));
            }
            json::copy(&mut metadata, &converted["metadata"], field);
        }
    }
    json::set(&mut converted, "metadata", metadata);
    Ok(converted)
}

/// Validates the `labels` or the `annotations` of a converted object.
fn validate_metadata_map(object: &Value, field: &str) -> Vec<FieldError> {
    let root = FieldRef::root(object);
    let mut errors = FieldErrors::default();
    let map = root.fields(&["metadata", field]);
    if map.is_set() && !map.value.as_object().is_some_and(|map| map.values().all(Value::is_string)) {
        errors.push(map.invalid("must be a map of strings"));
    } else if field == "labels" {
        names::check_labels(&map, &mut errors);
    } else {
        names::check_annotations(&map, &mut errors);
    }
    errors.into_vec()
}
