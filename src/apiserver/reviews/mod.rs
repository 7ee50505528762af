//! Review resources, which are evaluated but never stored: authorization reviews (`access`) and authentication reviews
//! (`identity`).
//!
//! A review is decoded like an object that is created, and is returned with its `status` filled in.

mod access;
mod identity;
mod request;

use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use control::auth::authorizer::UserIdentity;
use http::{Request, StatusCode};
use objects::{VirtualKind, meta};
use serde_json::{Value, json};

use crate::context::ApiServer;
use crate::request::query::{QueryParams, WriteOptions, WriteVerb};
use crate::request::route::ResourceRequestInfo;
use crate::request::{body, negotiate};
use crate::response::encode::ResponseEncoder;
use crate::response::status::{Result, StatusError};
use crate::response::warnings::ApiWarningRecorder;
use crate::verbs::write;
use crate::workers::WorkerHandle;
use request::ReviewRequest;

/// Evaluates a review and responds with the review object and its status.
///
/// # Errors
/// 405 for a verb other than create, 404 for the wrong scope, 400 or 422 for an invalid review.
pub async fn serve(
    server: &Arc<ApiServer>,
    review: &'static VirtualKind,
    resource: &ResourceRequestInfo,
    query: &QueryParams,
    (user, warnings): (&UserIdentity, &ApiWarningRecorder),
    work: &WorkerHandle,
    request: Request<Body>,
) -> Result<Response> {
    if review.namespaced == resource.namespace.is_empty() {
        return Err(StatusError::no_such_path());
    }
    if !resource.name.is_empty() || resource.verb != "create" {
        return Err(StatusError::method_not_allowed());
    }
    let (parts, body) = request.into_parts();
    let headers = parts.headers;
    let options = WriteOptions::parse(query, &headers, WriteVerb::Create)?;
    let bytes = body::read_for_user(server, user, body).await?;
    work.reserve(body::decoding_cost(&headers, &bytes)).await?;
    let parsed = body::decode(&headers, &bytes)?;
    let (mut object, unknown) = decode(review, parsed.value)?;
    let of = (review.api_version(), review.kind);
    warnings.add(body::check_field_validation(options.field_validation, (&of.0, of.1), &parsed.duplicates, &unknown)?);
    meta::remove(&mut object, &["status"]);
    let review_request = ReviewRequest { server, review, namespace: &resource.namespace, user, object };
    let status = match review.kind {
        "SelfSubjectReview" => identity::self_subject_review(&review_request),
        "TokenReview" => identity::token_review(&review_request).await?,
        "SelfSubjectRulesReview" => access::self_subject_rules_review(&review_request)?,
        _ => access::subject_access_review(&review_request)?,
    };
    let mut object = review_request.object;
    meta::set(&mut object, &["status"], status);
    match review.kind {
        "SelfSubjectReview" => object["metadata"] = json!({"creationTimestamp": server.context().time()}),
        "SelfSubjectRulesReview" => object["spec"] = json!({}),
        _ if review.namespaced => {
            meta::set(&mut object, &["metadata", "namespace"], resource.namespace.as_str().into())
        }
        _ => {}
    }
    let encoding = negotiate::negotiate_response(&headers, false)?.encoding;
    let encoder = ResponseEncoder { headers: &headers, encoding };
    encoder.json(StatusCode::CREATED, object.to_string().into_bytes())
}

/// Decodes a review like an object, and returns it with the paths of its unknown fields.
///
/// # Errors
/// 400 if the kind does not match or a value has the wrong type.
pub fn decode(review: &'static VirtualKind, mut object: Value) -> Result<(Value, Vec<String>)> {
    write::check_kind(&review.api_version(), review.kind, &object)?;
    let unknown = review.decode(&mut object).map_err(|error| StatusError::bad_request(error.message))?;
    Ok((object, unknown))
}
