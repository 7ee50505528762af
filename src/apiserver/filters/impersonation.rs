//! Parses the `Impersonate-*` headers (`kubectl --as`). `control::auth::rbac::impersonation` authorizes the
//! impersonation and builds the resulting user.

use control::auth::rbac::impersonation::ImpersonationRequest;
use http::{HeaderMap, HeaderValue};

use crate::request::route;
use crate::response::status::{Result, StatusError};

const USER_HEADER: &str = "impersonate-user";
const UID_HEADER: &str = "impersonate-uid";
const GROUP_HEADER: &str = "impersonate-group";
const EXTRA_HEADER_PREFIX: &str = "impersonate-extra-";

/// Returns the identity that a request wants to impersonate. It is empty if there are no impersonation headers.
///
/// # Errors
/// 400 if a header is not valid UTF-8.
pub fn parse_headers(headers: &HeaderMap) -> Result<ImpersonationRequest> {
    let mut requested = ImpersonationRequest::default();
    for (name, value) in headers {
        match name.as_str() {
            USER_HEADER => requested.user = text(value)?,
            UID_HEADER => requested.uid = text(value)?,
            GROUP_HEADER => requested.groups.push(text(value)?),
            other => {
                let Some(key) = other.strip_prefix(EXTRA_HEADER_PREFIX) else { continue };
                let key = route::percent_decode(key).ok_or_else(malformed)?.to_lowercase();
                requested.extra.entry(key).or_default().push(text(value)?);
            }
        }
    }
    Ok(requested)
}

fn text(value: &HeaderValue) -> Result<String> {
    std::str::from_utf8(value.as_bytes()).map(str::to_owned).map_err(|_| malformed())
}

fn malformed() -> StatusError {
    StatusError::bad_request("the Impersonate-* headers must be valid UTF-8")
}
