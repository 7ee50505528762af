//! Reading a request body: its limit, its encoding, and the strictness about unknown and duplicate fields.

use std::time::Duration;

use axum::body::Body;
use bytes::BytesMut;
use control::authz::User;
use http::HeaderMap;
use http_body::Body as _;
use http_body_util::BodyExt;
use objects::kinds::unfit;
use serde_json::Value;

use crate::json;
use crate::limits::Seat;
use crate::negotiate::{self, BodyKind};
use crate::protobuf;
use crate::query::FieldValidation;
use crate::server::{Call, Server};
use crate::status::{Failure, Result};
use crate::workers::record_bytes;

/// A body that dribbles in more slowly is given up.
const BODY_TIME_MAX: Duration = Duration::from_secs(60);
/// A larger body takes a seat of its own, so that slow ones do not add up to more memory than there is.
const LARGE_BYTES: usize = 64 * 1024;
/// The size that aliases can add to a small YAML body (see `json`), as bytes of input for the worker pool.
const ALIAS_BYTES: usize = 128 * 1024;
/// More than this many unknown or duplicate fields are not reported one by one.
const WARNINGS_MAX: usize = 20;

/// The whole body of a request, and its place among the large ones if it is one.
pub struct Whole {
    bytes: BytesMut,
    seat: Option<Seat>,
}

impl std::ops::Deref for Whole {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Reads the whole body, and moves the request to the worker pool if the body or the object that it names is large.
///
/// # Errors
/// 413 for a body beyond the setting `api-body`, 429 when too many large requests are in progress.
pub async fn read(call: &Call, body: Body) -> Result<Whole> {
    let whole = read_of(&call.server, &call.user, body).await?;
    let is_named = !call.resource.name.is_empty();
    let stored = is_named.then(|| call.replica().root().get(&call.key()).map(|record| record_bytes(record)));
    call.work.reserve(decoding_cost(&call.headers, &whole) + stored.flatten().unwrap_or(0)).await?;
    Ok(whole)
}

/// Returns the cost of decoding a body, as bytes of input for the worker pool.
pub fn decoding_cost(headers: &HeaderMap, bytes: &[u8]) -> usize {
    let may_have_aliases =
        negotiate::content_type(headers).ends_with("yaml") && bytes.contains(&b'&') && bytes.contains(&b'*');
    bytes.len() + if may_have_aliases { ALIAS_BYTES } else { 0 }
}

/// Reads the whole body of a request that is no [`Call`].
pub async fn read_of(server: &Server, user: &User, body: Body) -> Result<Whole> {
    let read = tokio::time::timeout(BODY_TIME_MAX, collect(server, user, body));
    read.await.unwrap_or_else(|_| {
        Err(Failure::timeout(format!("the request body did not arrive within {} s", BODY_TIME_MAX.as_secs())))
    })
}

async fn collect(server: &Server, user: &User, mut body: Body) -> Result<Whole> {
    let bytes_max = server.config.limits.body_bytes;
    let expected = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX).min(LARGE_BYTES);
    let mut whole = Whole { bytes: BytesMut::with_capacity(expected), seat: None };
    while let Some(frame) = body.frame().await {
        let frame =
            frame.map_err(|error| Failure::bad_request(format!("the request body could not be read: {error}")))?;
        // Trailers say nothing here.
        let Ok(part) = frame.into_data() else { continue };
        let length = whole.bytes.len() + part.len();
        if length > bytes_max {
            let why = format!("Request entity too large: limit is {bytes_max} (setting api-body)");
            return Err(Failure::too_large(why));
        }
        if length > LARGE_BYTES && whole.seat.is_none() {
            whole.seat = Some(server.gates.large_body(user)?);
        }
        whole.bytes.extend_from_slice(&part);
    }
    Ok(whole)
}

/// Decodes an object and the paths of its duplicate fields.
pub fn decode(headers: &HeaderMap, bytes: &[u8]) -> Result<json::Parsed> {
    let parsed = match negotiate::body_kind(headers)? {
        BodyKind::Json => json::parse_json(bytes)
            .map_err(|error| Failure::bad_request(format!("the body of the request is not valid JSON: {error}")))?,
        BodyKind::Yaml => json::parse_yaml(bytes)
            .map_err(|error| Failure::bad_request(format!("the body of the request is not valid YAML: {error}")))?,
        BodyKind::Protobuf => {
            let value = protobuf::decode(bytes).map_err(|error| Failure::bad_request(error.to_string()))?;
            json::Parsed { value, duplicates: Vec::new() }
        }
    };
    if !parsed.value.is_object() {
        return Err(Failure::bad_request("the body of the request is not an object"));
    }
    Ok(parsed)
}

/// What strictness makes of unknown and duplicate fields of an object of this version and kind: a refusal, or warnings.
pub fn judge(
    validation: FieldValidation,
    (api_version, kind): (&str, &str),
    duplicates: &[String],
    unknown: &[String],
) -> Result<Vec<String>> {
    let duplicates = duplicates.iter().map(|path| format!("duplicate field {path:?}"));
    let found: Vec<String> =
        duplicates.chain(unknown.iter().map(|path| format!("unknown field {path:?}"))).take(WARNINGS_MAX).collect();
    match validation {
        FieldValidation::Ignore => Ok(Vec::new()),
        FieldValidation::Warn => Ok(found),
        FieldValidation::Strict if found.is_empty() => Ok(found),
        FieldValidation::Strict => {
            let why = format!("strict decoding error: {}", found.join(", "));
            Err(Failure::bad_request(unfit(api_version, kind, &why)))
        }
    }
}

/// The options of a DELETE: of the body, where there is one, else of the query.
pub fn optional(headers: &HeaderMap, bytes: &[u8]) -> Result<Option<Value>> {
    if bytes.is_empty() {
        return Ok(None);
    }
    decode(headers, bytes).map(|parsed| Some(parsed.value))
}
