//! The reasons for which a write is rejected. The write path returns them, and a controller gets them in its context.

use objects::FieldError;
use objects::typed::DecodeError;
use serde_json::Value;
use state::{Key, QuotaExceeded};

use super::QuotaMessage;

/// The kind of write that an admission request is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdmissionOperation {
    /// An object is created.
    Create,
    /// An existing object or one of its subresources is changed.
    Update,
    /// An object is deleted.
    Delete,
    /// A stream is opened through `exec`, `attach`, `portforward` or `proxy`. Only webhooks and policies see it.
    Connect,
}

impl AdmissionOperation {
    /// Returns the operation's name in rules and AdmissionReviews, such as `CREATE`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Create => "CREATE",
            Self::Update => "UPDATE",
            Self::Delete => "DELETE",
            Self::Connect => "CONNECT",
        }
    }
}

/// The write of an intent that was rejected, and the reason.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error("{key}: {error}")]
pub struct WriteAdmissionRejection {
    /// The key of the object that was to be written.
    pub key: Box<Key>,
    /// Whether the object was to be created, updated or deleted.
    pub operation: AdmissionOperation,
    /// The reason for the rejection.
    pub error: WriteAdmissionError,
}

/// The reason why the write path rejects a write.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum WriteAdmissionError {
    /// An admission plugin or webhook denied the write.
    #[error(transparent)]
    Denied(#[from] AdmissionError),
    /// The object fails validation or cannot be encoded (422).
    #[error("{}", objects::aggregate(.0))]
    Invalid(Vec<FieldError>),
    /// The role that a binding refers to does not exist (404). The text is the complete message.
    #[error("{0}")]
    RoleNotFound(String),
    /// The object exceeds the size limit of this many bytes (413).
    #[error("Request entity too large: limit is {0}")]
    TooLarge(usize),
    /// The write exceeds a budget of its namespace.
    #[error(transparent)]
    OverBudget(#[from] BudgetExceeded),
    /// The write would exceed a ResourceQuota (403).
    #[error("{}", QuotaMessage::new(.0))]
    QuotaExceeded(QuotaExceeded),
    /// The resource is not served.
    #[error("{resource} of {group:?} are not known here")]
    UnknownResource {
        /// The API group of the resource.
        group: String,
        /// The plural name of the resource.
        resource: String,
    },
    /// A webhook must be awaited, but the caller cannot wait.
    #[error("an admission webhook cannot be awaited here")]
    WebhookPending,
}

impl WriteAdmissionError {
    /// Returns the rejection of a write that needs the content of an unreadable record.
    pub fn unreadable(error: DecodeError) -> Self {
        AdmissionError::unreadable(error).into()
    }
}

/// The reason why an admission plugin, policy or webhook rejects a write.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum AdmissionError {
    /// The write is forbidden (403). The text follows `<resource> "<name>" is forbidden: ` in the response.
    #[error("{0}")]
    Forbidden(String),
    /// Like [`Self::Forbidden`], for a check that kube-apiserver makes before it generates the object's name.
    #[error("{0}")]
    ForbiddenBeforeNaming(String),
    /// Fields of the object are invalid (422).
    #[error("{}", objects::aggregate(.0))]
    Invalid(Vec<FieldError>),
    /// The object's namespace does not exist (404).
    #[error("namespaces {0:?} not found")]
    NamespaceNotFound(String),
    /// The object's namespace is being deleted (403 with the cause `NamespaceTerminating`).
    #[error("unable to create new content in namespace {0} because it is being terminated")]
    NamespaceTerminating(String),
    /// A webhook could not be called, or its response could not be used (500).
    #[error("Internal error occurred: {0}")]
    Internal(String),
    /// A webhook or policy has denied the write with a status of its own.
    #[error("{0}")]
    Status(Box<AdmissionStatus>),
}

impl AdmissionError {
    /// Returns the rejection of a write whose admission depends on an unreadable record.
    pub(crate) fn unreadable(error: DecodeError) -> Self {
        Self::Internal(format!("a stored object {error}"))
    }
}

impl From<DecodeError> for AdmissionError {
    fn from(error: DecodeError) -> Self {
        Self::Forbidden(error.to_string())
    }
}

impl From<objects::quarantine::Quarantined> for AdmissionError {
    fn from(error: objects::quarantine::Quarantined) -> Self {
        Self::Internal(error.to_string())
    }
}

/// A rejection by a webhook or policy that is sent to the client as it is. Upstream: `metav1.Status`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct AdmissionStatus {
    /// The HTTP status code, at least 400.
    pub code: u16,
    /// The machine-readable `StatusReason`, which may be empty.
    pub reason: String,
    /// The complete message for the client.
    pub message: String,
    /// The `StatusDetails` object, if there is one.
    pub details: Option<Value>,
}

impl AdmissionStatus {
    /// Returns the rejection with this code, reason and message, and without details.
    pub fn error(code: u16, reason: &str, message: impl Into<String>) -> AdmissionError {
        AdmissionError::Status(Box::new(Self { code, reason: reason.into(), message: message.into(), details: None }))
    }
}

/// The budget that a write exceeds. The messages hold no current figures, so that Events with them are aggregated.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BudgetExceeded {
    /// A controller's command is too large for one Raft entry, whose limit is this many bytes.
    #[error("one change would write more than {0} bytes")]
    CommandTooLarge(u64),
    /// A controller would make an object too large.
    #[error("an object of {resource} would be larger than the limit of {limit} bytes")]
    ObjectTooLarge {
        /// The plural name of the object's resource.
        resource: String,
        /// The limit, in bytes.
        limit: usize,
    },
    /// The namespace must delete objects before it can store more.
    #[error(
        "namespace {namespace} has used up its share of the store: it may take as many bytes as remain free of {quota} \
         (setting store-quota); delete objects, which is always possible. {advice}"
    )]
    ShareUsedUp {
        /// The name of the namespace.
        namespace: String,
        /// The quota of the whole store, in bytes.
        quota: u64,
        /// How the store can become larger.
        advice: Box<str>,
    },
}
