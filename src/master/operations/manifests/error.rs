//! The reasons why a file of the manifests folder is not applied.

use super::api::ApiRequestError;

/// The reason why a file is not applied. The message follows the file's path.
#[derive(Debug, thiserror::Error)]
pub(super) enum ManifestError {
    #[error("cannot read it: {0}")]
    Unreadable(#[from] std::io::Error),
    #[error(transparent)]
    Path(#[from] rpc::trusted_path::Error),
    #[error("it is a symbolic link to a folder, which is not followed; link the files instead")]
    LinkedFolder,
    #[error("it exceeds the limit of {0} {1}")]
    Limit(u64, &'static str),
    #[error("it changed while it was read")]
    StillChanging,
    #[error("it is empty; if it is still being written, it is applied afterwards")]
    Empty,
    #[error("it is not UTF-8 text: {0}")]
    NotText(#[from] std::str::Utf8Error),
    #[error("{location}: {error}")]
    Document {
        /// The position in the file, and the object's kind and name if it has them.
        location: String,
        error: DocumentError,
    },
    #[error(
        "{what} is defined differently in {file} on master {master}, which was modified later and therefore applies, \
         even if it has been removed. Make the two agree, remove this one, or `touch` it to apply it instead"
    )]
    Superseded { what: String, file: String, master: String },
    #[error("cannot record which version applies: {0}")]
    Claim(String),
    #[error("internal error; see the master's log")]
    Panicked,
}

/// The reason why one document of a file is not applied.
#[derive(Debug, thiserror::Error)]
pub(super) enum DocumentError {
    #[error("not valid YAML or JSON: {0}")]
    Syntax(#[from] apiserver::codec::BodyParseError),
    #[error("the field {0} is given twice")]
    DuplicateField(String),
    #[error("the field {0} is missing, or is not a string")]
    MissingField(&'static str),
    #[error("the same object is already defined in {0}")]
    DuplicateObject(String),
    #[error("the cluster serves no kind {kind} in apiVersion {api_version}; correct them, or add its definition")]
    UnknownKind { api_version: String, kind: String },
    #[error("cannot check which version applies: {0}")]
    Store(#[from] replica::Error),
    #[error(transparent)]
    Api(#[from] ApiRequestError),
}
