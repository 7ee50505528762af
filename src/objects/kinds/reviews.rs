//! Request-only kinds, which are answered but never stored: access reviews, token reviews, TokenRequest and Binding.

use k8s_openapi::api::authentication::v1::{SelfSubjectReview, TokenRequest, TokenReview};
use k8s_openapi::api::authorization::v1::{
    LocalSubjectAccessReview, SelfSubjectAccessReview, SelfSubjectRulesReview, SubjectAccessReview,
};
use k8s_openapi::api::core::v1::Binding;
use serde_json::Value;

use super::{KindCodec, decode};
use crate::FieldError;
use crate::schemas::generated::SchemaKey;

/// A request-only kind, such as TokenReview or Binding. It is never stored and supports only the `create` verb.
pub struct VirtualKind {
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
    typed: KindCodec,
}

const AUTHENTICATION: &str = "authentication.k8s.io";
const AUTHORIZATION: &str = "authorization.k8s.io";

const BASE: VirtualKind = VirtualKind {
    group: "",
    version: "v1",
    kind: "",
    plural: "",
    singular: "",
    namespaced: false,
    typed: KindCodec::SCHEMALESS,
};

pub(crate) static ALL: &[VirtualKind] = &[
    VirtualKind {
        kind: "Binding",
        plural: "bindings",
        singular: "binding",
        namespaced: true,
        typed: KindCodec::of::<Binding>(),
        ..BASE
    },
    VirtualKind {
        group: AUTHENTICATION,
        kind: "SelfSubjectReview",
        plural: "selfsubjectreviews",
        singular: "selfsubjectreview",
        typed: KindCodec::of::<SelfSubjectReview>(),
        ..BASE
    },
    VirtualKind {
        group: AUTHENTICATION,
        kind: "TokenReview",
        plural: "tokenreviews",
        singular: "tokenreview",
        typed: KindCodec::of::<TokenReview>(),
        ..BASE
    },
    VirtualKind {
        group: AUTHORIZATION,
        kind: "LocalSubjectAccessReview",
        plural: "localsubjectaccessreviews",
        singular: "localsubjectaccessreview",
        namespaced: true,
        typed: KindCodec::of::<LocalSubjectAccessReview>(),
        ..BASE
    },
    VirtualKind {
        group: AUTHORIZATION,
        kind: "SelfSubjectAccessReview",
        plural: "selfsubjectaccessreviews",
        singular: "selfsubjectaccessreview",
        typed: KindCodec::of::<SelfSubjectAccessReview>(),
        ..BASE
    },
    VirtualKind {
        group: AUTHORIZATION,
        kind: "SelfSubjectRulesReview",
        plural: "selfsubjectrulesreviews",
        singular: "selfsubjectrulesreview",
        typed: KindCodec::of::<SelfSubjectRulesReview>(),
        ..BASE
    },
    VirtualKind {
        group: AUTHORIZATION,
        kind: "SubjectAccessReview",
        plural: "subjectaccessreviews",
        singular: "subjectaccessreview",
        typed: KindCodec::of::<SubjectAccessReview>(),
        ..BASE
    },
];

/// The TokenRequest kind, which is the body of `serviceaccounts/token` and has no resource path of its own.
pub static TOKEN_REQUEST: VirtualKind =
    VirtualKind { group: AUTHENTICATION, kind: "TokenRequest", typed: KindCodec::of::<TokenRequest>(), ..BASE };

impl VirtualKind {
    /// Returns the kind's `apiVersion`, such as `authentication.k8s.io/v1`.
    pub fn api_version(&self) -> String {
        if self.group.is_empty() { self.version.to_owned() } else { format!("{}/{}", self.group, self.version) }
    }

    /// Decodes a request body like [`Kind::decode`](crate::Kind::decode) and returns the paths of unknown fields.
    ///
    /// # Errors
    /// Returns the path of a value that has the wrong type.
    pub fn decode(&self, object: &mut Value) -> Result<Vec<String>, FieldError> {
        decode::decode(object, &self.api_version(), self.kind, self.typed)
    }

    /// Returns the key of the kind's generated OpenAPI schema, if there is one.
    pub(crate) fn schema_key(&self) -> Option<SchemaKey> {
        self.typed.schema
    }
}

impl std::fmt::Debug for VirtualKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.kind)
    }
}
