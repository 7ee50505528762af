//! The trait through which a master provides the documents of the cluster API.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use control::diagnosis::Entry;
use control::what_if::{FailureTarget, WhatIfReport};
use futures::stream::BoxStream;
use problem::Subject;

/// Successive versions of a JSON document. Each is one line and ends with a line feed.
pub type ClusterDocumentStream = BoxStream<'static, Bytes>;

/// Removes from a set of namespaced objects those whose problems a user may not see at the time of the call.
pub type SubjectFilter = Box<dyn Fn(&mut BTreeSet<Subject>) + Send + Sync>;

/// The reason why the effects of a failure were not predicted.
#[derive(Debug, thiserror::Error)]
pub enum WhatIfError {
    /// The machine or zone does not exist.
    #[error("{0}")]
    UnknownTarget(String),
    /// Other predictions are in progress. The client can try again.
    #[error("too many what-if requests are in progress, please try again later")]
    Busy,
    /// The prediction failed because of a bug.
    #[error("failed to simulate the failure: {0}")]
    Internal(String),
}

/// Makes the documents of the cluster API from a master's local state. The caller has authorized the request.
#[async_trait::async_trait]
pub trait ClusterApiBackend: Send + Sync + 'static {
    /// Returns the status of the cluster, once all members have responded or timed out.
    async fn status(&self, filter: SubjectFilter) -> Bytes;
    /// Streams the status of the cluster. Neither the first document nor a change of leader waits for other members.
    fn watch_status(&self, filter: SubjectFilter) -> ClusterDocumentStream;
    /// Returns the recent write rates, latencies and events that this master has seen.
    fn history(&self) -> Bytes;
    /// Streams the summary of all nodes: the current one, and then each that differs from the one before.
    fn watch_nodes(&self) -> ClusterDocumentStream;
    /// Returns a diagnosis of all applications and its age. The caller must remove what the user may not see.
    async fn diagnosis(&self) -> (Arc<[Entry]>, Duration);
    /// Predicts the effects of the failure of a machine or a zone.
    ///
    /// # Errors
    /// Fails if the target does not exist, or too many predictions are in progress.
    async fn what_if(&self, target: FailureTarget) -> Result<WhatIfReport, WhatIfError>;
}
