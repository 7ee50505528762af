//! The `pods/log` subresource: finds the pod and container, and streams the log from the node over HTTP or a WebSocket.

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use futures::StreamExt;
use http::request::Parts;
use http::{HeaderValue, StatusCode, header};
use objects::{FieldError, FieldErrorType};

use super::target::{TargetPod, stream_error};
use crate::config::PodLogOptions;
use crate::context::RequestContext;
use crate::request::query::{QueryParams, unsupported_option};
use crate::response::status::{Result, StatusError};
use crate::streams::{PendingProtocolUpgrade, UpgradedConnection, messages};

/// Streams the log of a container.
///
/// # Errors
/// 404 for a missing pod, 400 or 422 for invalid options, or an error from the node.
pub async fn log(call: &RequestContext, parts: Parts) -> Result<Response> {
    let upgrade = PendingProtocolUpgrade::negotiate_send_only(call, parts, messages::BYTE_STREAM_PROTOCOLS).await?;
    validate_log_options(&call.query, &call.resource.name)?;
    let target = TargetPod::from_request(call).await?;
    let options = parse_log_options(&call.query, &target, (call.server.config.now)())?;
    if target.pod.node.is_empty() {
        // An unscheduled pod has no log yet.
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    let stream = call
        .server
        .config
        .streams
        .logs(&call.user, target.pod, options)
        .await
        .map_err(|error| stream_error(call, error))?;
    if let Some((pending, protocol)) = upgrade {
        return Ok(pending.accept(|upgraded| async move {
            let UpgradedConnection::WebSocket(socket) = upgraded else { return };
            messages::send(socket, stream.map(|chunk| chunk.map(|chunk| messages::bytes_message(&protocol, chunk))))
                .await;
        }));
    }
    let shutdown = call.server.config.shutdown.clone();
    let mut response = Response::new(Body::from_stream(stream.take_until(shutdown.cancelled_owned())));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
    Ok(response)
}

/// Checks the ranges and combinations of the options. Upstream: `ValidatePodLogOptions`.
fn validate_log_options(query: &QueryParams, pod: &str) -> Result<()> {
    let mut errors = Vec::new();
    for (name, minimum) in [("tailLines", 0), ("limitBytes", 1), ("sinceSeconds", 1)] {
        if let Some(number) = query.number::<i64>(name)?.filter(|number| *number < minimum) {
            let message = if minimum == 0 { "must be greater than or equal to 0" } else { "must be greater than 0" };
            errors.push(FieldError::new(name, FieldErrorType::Invalid, message).with_value(number.into()));
        }
    }
    let is_given = |name: &str| !query.get(name).is_empty();
    let forbidden = |message: &str| FieldError::new("", FieldErrorType::Forbidden, message);
    if is_given("sinceSeconds") && is_given("sinceTime") {
        errors.push(forbidden("at most one of `sinceTime` or `sinceSeconds` may be specified"));
    }
    match query.get("stream") {
        "Stdout" | "Stderr" if is_given("tailLines") => {
            errors.push(forbidden("`tailLines` and specific `stream` are mutually exclusive for now"));
        }
        "" | "All" | "Stdout" | "Stderr" => {}
        other => errors.push(unsupported_option("stream", &other.into(), &["All", "Stderr", "Stdout"])),
    }
    if errors.is_empty() { Ok(()) } else { Err(StatusError::invalid_log_options(pod, &errors)) }
}

fn parse_log_options(query: &QueryParams, target: &TargetPod, now: jiff::Timestamp) -> Result<PodLogOptions> {
    let since = match (query.number::<i64>("sinceSeconds")?, query.get("sinceTime")) {
        (Some(seconds), _) => now.checked_sub(jiff::SignedDuration::from_secs(seconds)).ok(),
        (None, "") => None,
        (None, time) => Some(
            time.parse()
                .map_err(|_| StatusError::bad_request(format!("sinceTime {time:?} is not an RFC 3339 time")))?,
        ),
    };
    let stream = Some(query.get("stream")).filter(|stream| *stream != "All").unwrap_or_default().to_owned();
    Ok(PodLogOptions {
        container: target.container(query.get("container"))?,
        follow: query.flag("follow"),
        previous: query.flag("previous"),
        timestamps: query.flag("timestamps"),
        tail_lines: query.number("tailLines")?,
        limit_bytes: query.number("limitBytes")?,
        since,
        stream,
    })
}
