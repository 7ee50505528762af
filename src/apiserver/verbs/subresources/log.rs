//! The `pods/log` subresource: finds the pod and container, and streams the log from the node over HTTP or a WebSocket.

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use futures::StreamExt;
use http::request::Parts;
use http::{HeaderValue, StatusCode, header};

use super::target::{ResolvedStreamTargetPod, stream_error};
use crate::config::PodLogOptions;
use crate::context::RequestContext;
use crate::request::query::QueryParams;
use crate::response::status::{Result, StatusError};
use crate::streams::{PendingProtocolUpgrade, UpgradedConnection, messages};

/// Streams the log of a container.
///
/// # Errors
/// 404 for a missing pod, 400 for invalid options, or an error from the node.
pub async fn log(call: &RequestContext, parts: Parts) -> Result<Response> {
    let upgrade = PendingProtocolUpgrade::negotiate_send_only(call, parts, messages::BYTE_STREAM_PROTOCOLS).await?;
    let target = ResolvedStreamTargetPod::from_request(call).await?;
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
    let mut response = Response::new(Body::from_stream(stream.take_until(call.cancelled())));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
    Ok(response)
}

fn parse_log_options(
    query: &QueryParams,
    target: &ResolvedStreamTargetPod,
    now: jiff::Timestamp,
) -> Result<PodLogOptions> {
    let since = match (query.number::<i64>("sinceSeconds")?, query.get("sinceTime")) {
        (Some(_), time) if !time.is_empty() => {
            return Err(StatusError::bad_request("at most one of `sinceTime` or `sinceSeconds` may be specified"));
        }
        (Some(seconds), _) if seconds < 1 => {
            return Err(StatusError::bad_request("sinceSeconds must be greater than 0"));
        }
        (Some(seconds), _) => now.checked_sub(jiff::SignedDuration::from_secs(seconds)).ok(),
        (None, "") => None,
        (None, time) => Some(
            time.parse()
                .map_err(|_| StatusError::bad_request(format!("sinceTime {time:?} is not an RFC 3339 time")))?,
        ),
    };
    let stream = match query.get("stream") {
        "" | "All" => String::new(),
        "Stdout" | "Stderr" if !query.get("tailLines").is_empty() => {
            return Err(StatusError::bad_request("`tailLines` and specific `stream` are mutually exclusive for now"));
        }
        stream @ ("Stdout" | "Stderr") => stream.to_owned(),
        other => return Err(StatusError::bad_request(format!("stream {other:?} must be one of All, Stdout, Stderr"))),
    };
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
