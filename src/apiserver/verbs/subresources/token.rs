//! The `serviceaccounts/token` subresource, which issues ServiceAccount tokens (TokenRequest).

use axum::body::Body;
use axum::response::Response;
use control::auth::tokens::{self, DEFAULT_EXPIRATION_SECONDS, TokenBoundObject, TokenIssueError, TokenRequestParams};
use http::StatusCode;
use objects::kinds::reviews::TOKEN_REQUEST;
use objects::{FieldError, FieldErrorType, meta};
use serde_json::{Value, json};

use crate::context::RequestContext;
use crate::filters::audit::ISSUED_CREDENTIAL_ID;
use crate::request::body;
use crate::request::query::{WriteOptions, WriteVerb};
use crate::response::status::{Result, StatusError};
use crate::reviews;
use crate::verbs::consistency;

/// Issues a token for the named ServiceAccount.
///
/// # Errors
/// Fails for an invalid request, a missing or replaced bound object, or if the token cannot be signed.
pub async fn issue(call: &RequestContext, body: Body) -> Result<Response> {
    let options = WriteOptions::parse(&call.query, &call.headers, WriteVerb::Create)?;
    let bytes = body::read(call, body).await?;
    let parsed = body::decode(&call.headers, &bytes)?;
    let (mut request, unknown) = reviews::decode(&TOKEN_REQUEST, parsed.value)?;
    let of = (TOKEN_REQUEST.api_version(), TOKEN_REQUEST.kind);
    call.warnings.add(body::check_field_validation(
        options.field_validation,
        (&of.0, of.1),
        &parsed.duplicates,
        &unknown,
    )?);
    consistency::catch_up(call).await?;
    super::admission::admit_create(call, &call.resource.name, &mut request, options.dry_run).await?;
    check_name_and_namespace(call, &request)?;
    let keys = call.server.config.tokens.as_ref();
    let keys = keys.ok_or_else(|| StatusError::unavailable("ServiceAccount tokens are not enabled on this server"))?;

    let params = token_params(call, &request);
    let state = call.replica().local_state();
    let mut cx = call.server.context();
    let id = cx.uid();
    let claims =
        tokens::issue(&params, &call.user, &state, cx.now, id).map_err(|rejected| token_error(call, rejected))?;
    let payload = serde_json::to_vec(&claims).map_err(StatusError::internal)?;
    let token = if options.dry_run {
        String::new()
    } else {
        call.audit.annotate(ISSUED_CREDENTIAL_ID, &format!("JTI={}", claims.jti));
        keys.sign(&payload, claims.exp).await.map_err(|error| StatusError::unavailable(error.to_string()))?
    };

    meta::set(
        &mut request,
        &["metadata"],
        json!({
            "name": call.resource.name, "namespace": call.resource.namespace, "creationTimestamp": cx.time(),
        }),
    );
    meta::set(&mut request, &["spec", "audiences"], json!(claims.aud));
    meta::set(&mut request, &["spec", "expirationSeconds"], params.expiration_seconds.into());
    // An extended token must still be renewed after the time that was requested.
    let end = claims.names.warnafter.unwrap_or(claims.exp);
    let end = jiff::Timestamp::from_second(end).map_err(StatusError::internal)?;
    let status = json!({"token": token, "expirationTimestamp": meta::format_time(end)});
    meta::set(&mut request, &["status"], status);
    call.plain_encoder()?.json(StatusCode::CREATED, request.to_string().into_bytes())
}

fn check_name_and_namespace(call: &RequestContext, request: &Value) -> Result<()> {
    let mut errors = Vec::new();
    for (field, what, expected) in
        [("name", "name", call.resource.name.as_str()), ("namespace", "namespace", call.resource.namespace.as_str())]
    {
        let given = meta::text(request, &["metadata", field]);
        if !given.is_empty() && given != expected {
            let reason = format!("must match the service account {what} if specified");
            let error = FieldError::new(format!("metadata.{field}"), FieldErrorType::Invalid, reason);
            errors.push(error.with_value(given.into()));
        }
    }
    if errors.is_empty() {
        Ok(())
    } else {
        Err(StatusError::invalid_review(&TOKEN_REQUEST, &call.resource.name, &errors))
    }
}

fn token_params(call: &RequestContext, request: &Value) -> TokenRequestParams {
    let audiences = meta::list(request, &["spec", "audiences"]);
    let bound = meta::at(request, &["spec", "boundObjectRef"]).map(|bound| {
        let text = |field: &str| meta::text(bound, &[field]).to_owned();
        TokenBoundObject { api_version: text("apiVersion"), kind: text("kind"), name: text("name"), uid: text("uid") }
    });
    TokenRequestParams {
        namespace: call.resource.namespace.clone(),
        service_account: call.resource.name.clone(),
        audiences: audiences.iter().filter_map(|text| text.as_str().map(str::to_owned)).collect(),
        expiration_seconds: meta::int(request, &["spec", "expirationSeconds"]).unwrap_or(DEFAULT_EXPIRATION_SECONDS),
        bound_object: bound,
    }
}

fn token_error(call: &RequestContext, rejected: TokenIssueError) -> StatusError {
    match rejected {
        TokenIssueError::Invalid(errors) => StatusError::invalid_review(&TOKEN_REQUEST, "", &errors),
        TokenIssueError::BadRequest(reason) => StatusError::bad_request(reason),
        TokenIssueError::Forbidden(reason) => StatusError::forbidden(&call.kind, &call.resource.name, reason),
        TokenIssueError::NotFound(key) => StatusError::reference_not_found(&key),
        TokenIssueError::UidMismatch { kind, name, reason } => StatusError::conflict_on(&kind, &name, &reason),
    }
}
