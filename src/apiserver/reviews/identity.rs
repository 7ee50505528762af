//! Authentication reviews: SelfSubjectReview and TokenReview.

use objects::meta;
use serde_json::{Value, json};

use super::request::ReviewRequest;
use crate::filters::audit::user_info;
use crate::filters::authn;
use crate::response::status::{Result, StatusError};

/// Computes the status of a SelfSubjectReview, which describes the requesting user.
pub fn self_subject_review(request: &ReviewRequest<'_>) -> Value {
    json!({"userInfo": user_info(request.user)})
}

/// Computes the status of a TokenReview, with the same code that authenticates requests.
///
/// # Errors
/// 400 if the token is empty. Also fails if the token cannot be checked now.
pub async fn token_review(request: &ReviewRequest<'_>) -> Result<Value> {
    let spec = &request.object["spec"];
    let token = meta::text(spec, &["token"]);
    if token.is_empty() {
        return Err(StatusError::bad_request("token is required for TokenReview in authentication"));
    }
    let requested = meta::list(spec, &["audiences"]);
    let audiences: Vec<String> = requested.iter().filter_map(|text| text.as_str().map(str::to_owned)).collect();
    Ok(match authn::verify_token(request.server, token, &audiences).await? {
        Ok(holder) => json!({
            "authenticated": true, "user": user_info(&holder.user), "audiences": holder.audiences,
        }),
        Err(reason) => json!({"user": {}, "error": format!("[invalid bearer token, {reason}]")}),
    })
}
