//! Request-only kinds, which are answered but never stored: access reviews, token reviews, TokenRequest and Binding.

use k8s_openapi::api::authentication::v1::{SelfSubjectReview, TokenRequest, TokenReview};
use k8s_openapi::api::authorization::v1::{
    LocalSubjectAccessReview, SelfSubjectAccessReview, SelfSubjectRulesReview, SubjectAccessReview,
};
use k8s_openapi::api::core::v1::Binding;
use serde_json::Value;

use super::{TypedCodec, decode};
use crate::FieldError;

/// A request-only kind, such as TokenReview or Binding. It is never stored and supports only the `create` verb.
pub struct RequestOnlyApiKind {
    /// API group of the kind; empty for the core group.
    pub group: &'static str,
    /// API version of the kind, always `v1`.
    pub version: &'static str,
    /// Kind name, such as `TokenReview`.
    pub kind: &'static str,
    /// Plural resource name used in URLs, such as `tokenreviews`.
    pub plural: &'static str,
    /// Singular resource name, such as `tokenreview`.
    pub singular: &'static str,
    /// Whether the request's URL includes a namespace.
    pub namespaced: bool,
    typed: TypedCodec,
}

const AUTHENTICATION: &str = "authentication.k8s.io";
const AUTHORIZATION: &str = "authorization.k8s.io";

const BASE: RequestOnlyApiKind = RequestOnlyApiKind {
    group: "",
    version: "v1",
    kind: "",
    plural: "",
    singular: "",
    namespaced: false,
    typed: TypedCodec::SCHEMALESS,
};

pub(crate) static ALL: &[RequestOnlyApiKind] = &[
    RequestOnlyApiKind {
        kind: "Binding",
        plural: "bindings",
        singular: "binding",
        namespaced: true,
        typed: TypedCodec::of::<Binding>(),
        ..BASE
    },
    RequestOnlyApiKind {
        group: AUTHENTICATION,
        kind: "SelfSubjectReview",
        plural: "selfsubjectreviews",
        singular: "selfsubjectreview",
        typed: TypedCodec::of::<SelfSubjectReview>(),
        ..BASE
    },
    RequestOnlyApiKind {
        group: AUTHENTICATION,
        kind: "TokenReview",
        plural: "tokenreviews",
        singular: "tokenreview",
        typed: TypedCodec::of::<TokenReview>(),
        ..BASE
    },
    RequestOnlyApiKind {
        group: AUTHORIZATION,
        kind: "LocalSubjectAccessReview",
        plural: "localsubjectaccessreviews",
        singular: "localsubjectaccessreview",
        namespaced: true,
        typed: TypedCodec::of::<LocalSubjectAccessReview>(),
        ..BASE
    },
    RequestOnlyApiKind {
        group: AUTHORIZATION,
        kind: "SelfSubjectAccessReview",
        plural: "selfsubjectaccessreviews",
        singular: "selfsubjectaccessreview",
        typed: TypedCodec::of::<SelfSubjectAccessReview>(),
        ..BASE
    },
    RequestOnlyApiKind {
        group: AUTHORIZATION,
        kind: "SelfSubjectRulesReview",
        plural: "selfsubjectrulesreviews",
        singular: "selfsubjectrulesreview",
        typed: TypedCodec::of::<SelfSubjectRulesReview>(),
        ..BASE
    },
    RequestOnlyApiKind {
        group: AUTHORIZATION,
        kind: "SubjectAccessReview",
        plural: "subjectaccessreviews",
        singular: "subjectaccessreview",
        typed: TypedCodec::of::<SubjectAccessReview>(),
        ..BASE
    },
];

/// The TokenRequest kind, which is the body of `serviceaccounts/token` and has no resource path of its own.
pub static TOKEN_REQUEST: RequestOnlyApiKind =
    RequestOnlyApiKind { group: AUTHENTICATION, kind: "TokenRequest", typed: TypedCodec::of::<TokenRequest>(), ..BASE };

impl RequestOnlyApiKind {
    /// Returns the kind's `apiVersion`, such as `authentication.k8s.io/v1`.
    pub fn api_version(&self) -> String {
        if self.group.is_empty() { self.version.to_owned() } else { format!("{}/{}", self.group, self.version) }
    }

    /// Decodes a request body like [`Kind::decode`](crate::Kind::decode) and returns the paths of unknown fields.
    ///
    /// # Errors
    /// Returns the path of a value that has the wrong type.
    pub fn decode(&self, object: &mut Value) -> Result<Vec<String>, FieldError> {
        decode(object, &self.api_version(), self.kind, self.typed)
    }

    /// Adds the kind's OpenAPI schema to `generator` and returns the schema's name.
    pub(crate) fn register_schema(&self, generator: &mut schemars::SchemaGenerator) -> Option<String> {
        (self.typed.schema)(generator)
    }
}

impl std::fmt::Debug for RequestOnlyApiKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.kind)
    }
}
