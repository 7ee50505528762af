//! The input from which the status of a review is computed.

use control::auth::authorizer::UserIdentity;
use objects::VirtualKind;
use serde_json::Value;

use crate::context::ApiServer;

/// A decoded request for a review, such as a SubjectAccessReview or a TokenReview.
pub struct ReviewRequest<'a> {
    /// The API server that evaluates the review.
    pub server: &'a ApiServer,
    /// The kind of the review.
    pub review: &'static VirtualKind,
    /// The namespace in the URL, or empty for a cluster-scoped review.
    pub namespace: &'a str,
    /// The user who requested the review.
    pub user: &'a UserIdentity,
    /// The decoded review, without its status.
    pub object: Value,
}
