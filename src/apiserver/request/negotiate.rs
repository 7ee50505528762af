//! Content negotiation: selects the representation and encoding of a response, and detects the encoding of a request
//! body.

use http::{HeaderMap, header};

use crate::codec::protobuf;
use crate::response::status::{Result, StatusError};

/// The representation of objects in a response, selected by the `as` parameter of the `Accept` header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ResponseRepresentation {
    /// The object or list itself.
    Object,
    /// A `meta.k8s.io` Table of this version.
    Table(&'static str),
    /// `PartialObjectMetadata` or `PartialObjectMetadataList` of this `meta.k8s.io` version.
    Metadata(&'static str),
}

/// The serialization format of a response body.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ResponseEncoding {
    /// Compact JSON.
    Json,
    /// Indented JSON, requested with the `pretty` parameter.
    PrettyJson,
    /// YAML (`application/yaml`).
    Yaml,
    /// Kubernetes protobuf (`application/vnd.kubernetes.protobuf`).
    Protobuf,
}

/// The result of content negotiation for a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NegotiatedMediaType {
    /// Whether the response holds the object, a Table or only metadata.
    pub representation: ResponseRepresentation,
    /// The serialization format of the response.
    pub encoding: ResponseEncoding,
}

/// The one form that custom resources lack.
const PROTOBUF_OBJECT: NegotiatedMediaType =
    NegotiatedMediaType { representation: ResponseRepresentation::Object, encoding: ResponseEncoding::Protobuf };

/// Selects the client's most preferred media type that can be served. `printable` allows Tables and metadata-only
/// responses.
///
/// # Errors
/// 406 if no accepted media type is supported.
pub fn negotiate_response(headers: &HeaderMap, printable: bool) -> Result<NegotiatedMediaType> {
    let served =
        || StatusError::not_acceptable("application/json, application/yaml, application/vnd.kubernetes.protobuf");
    first_supported(headers, |clause| clause.to_supported(printable)).ok_or_else(served)
}

/// Selects the media type for objects of a kind that was defined at run time. Only their metadata has a protobuf
/// encoding.
///
/// # Errors
/// 406 if no accepted media type is supported.
pub fn negotiate_custom_response(headers: &HeaderMap) -> Result<NegotiatedMediaType> {
    first_supported(headers, |clause| clause.to_supported(true).filter(|accepted| *accepted != PROTOBUF_OBJECT))
        .ok_or_else(|| StatusError::not_acceptable("application/json, application/yaml"))
}

/// Selects the media type of watch events, which is JSON or protobuf. `is_custom` says whether their kind was defined
/// at run time.
///
/// # Errors
/// 406 if no accepted media type is supported.
pub fn negotiate_watch(headers: &HeaderMap, is_custom: bool) -> Result<NegotiatedMediaType> {
    let is_served = |accepted: &NegotiatedMediaType| {
        accepted.encoding != ResponseEncoding::Yaml && !(is_custom && *accepted == PROTOBUF_OBJECT)
    };
    let served = if is_custom { "application/json" } else { "application/json, application/vnd.kubernetes.protobuf" };
    first_supported(headers, |clause| clause.to_supported(true).filter(is_served))
        .ok_or_else(|| StatusError::not_acceptable(served))
}

fn first_supported(
    headers: &HeaderMap,
    serve: impl Fn(&AcceptHeaderClause<'_>) -> Option<NegotiatedMediaType>,
) -> Option<NegotiatedMediaType> {
    let text: Vec<&str> = headers.get_all(header::ACCEPT).iter().filter_map(|value| value.to_str().ok()).collect();
    let text = text.join(",");
    if text.trim().is_empty() {
        return Some(NegotiatedMediaType {
            representation: ResponseRepresentation::Object,
            encoding: ResponseEncoding::Json,
        });
    }
    let mut clauses: Vec<AcceptHeaderClause<'_>> = text.split(',').map(AcceptHeaderClause::parse).collect();
    clauses.sort_by(|a, b| b.quality.total_cmp(&a.quality));
    clauses.iter().find_map(serve)
}

struct AcceptHeaderClause<'a> {
    media_type: &'a str,
    parameters: Vec<(&'a str, &'a str)>,
    quality: f32,
}

impl<'a> AcceptHeaderClause<'a> {
    fn parse(text: &'a str) -> Self {
        let mut parts = text.split(';').map(str::trim);
        let media = parts.next().unwrap_or("");
        let parameters: Vec<_> = parts.filter_map(|part| part.split_once('=')).collect();
        let quality = parameters.iter().find(|(key, _)| *key == "q").and_then(|(_, q)| q.parse().ok()).unwrap_or(1.0);
        Self { media_type: media, parameters, quality }
    }

    fn parameter(&self, key: &str) -> &'a str {
        self.parameters.iter().find(|(k, _)| *k == key).map_or("", |(_, value)| *value)
    }

    fn to_supported(&self, printable: bool) -> Option<NegotiatedMediaType> {
        let encoding = match self.media_type {
            "application/json" | "*/*" | "application/*" => ResponseEncoding::Json,
            "application/yaml" => ResponseEncoding::Yaml,
            protobuf::MEDIA_TYPE => ResponseEncoding::Protobuf,
            _ => return None,
        };
        let version = match (self.parameter("g"), self.parameter("v")) {
            ("meta.k8s.io", "v1") => Some("v1"),
            ("meta.k8s.io", "v1beta1") => Some("v1beta1"),
            _ => None,
        };
        let form = match (self.parameter("as"), version) {
            ("", _) => ResponseRepresentation::Object,
            // Tables have no protobuf encoding.
            ("Table", Some(version)) if printable && encoding != ResponseEncoding::Protobuf => {
                ResponseRepresentation::Table(version)
            }
            ("PartialObjectMetadata" | "PartialObjectMetadataList", Some(version)) if printable => {
                ResponseRepresentation::Metadata(version)
            }
            _ => return None,
        };
        Some(NegotiatedMediaType { representation: form, encoding })
    }
}

/// The serialization format of a request body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestEncoding {
    /// JSON, which is also assumed if there is no Content-Type.
    Json,
    /// YAML (`application/yaml`).
    Yaml,
    /// Kubernetes protobuf (`application/vnd.kubernetes.protobuf`).
    Protobuf,
}

/// Returns the encoding of a request body from its Content-Type. A missing header means JSON, because `kubectl scale`
/// sends none.
///
/// # Errors
/// 415 for an unsupported media type.
pub fn request_encoding(headers: &HeaderMap) -> Result<RequestEncoding> {
    match content_type(headers) {
        "" | "application/json" => Ok(RequestEncoding::Json),
        "application/yaml" => Ok(RequestEncoding::Yaml),
        protobuf::MEDIA_TYPE => Ok(RequestEncoding::Protobuf),
        other => Err(StatusError::unsupported_media_type(format!(
            "the body of the request was in an unknown format - accepted media types include: application/json, \
             application/yaml, application/vnd.kubernetes.protobuf, not {other:?}"
        ))),
    }
}

/// Returns the media type of the Content-Type header, without parameters.
pub fn content_type(headers: &HeaderMap) -> &str {
    let value = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or("");
    let given = value.split(';').next().unwrap_or("").trim();
    let known = ["application/json", "application/yaml", protobuf::MEDIA_TYPE];
    known.into_iter().find(|known| known.eq_ignore_ascii_case(given)).unwrap_or(given)
}

/// Checks that a client that asks for metadata only has named the list type exactly for a list.
///
/// # Errors
/// 406 if it accepts only the other type.
pub fn check_metadata_type(headers: &HeaderMap, accepted: NegotiatedMediaType, is_list: bool) -> Result<()> {
    let wanted = if is_list { "PartialObjectMetadataList" } else { "PartialObjectMetadata" };
    let values = headers.get_all(header::ACCEPT).iter().filter_map(|value| value.to_str().ok());
    let mut clauses = values.flat_map(|value| value.split(',')).map(AcceptHeaderClause::parse);
    let is_metadata = matches!(accepted.representation, ResponseRepresentation::Metadata(_));
    if is_metadata && !clauses.any(|clause| clause.parameter("as") == wanted) {
        return Err(StatusError::not_acceptable(&format!("application/json;as={wanted};v=v1;g=meta.k8s.io")));
    }
    Ok(())
}

/// Returns whether the client's `Accept-Encoding` header allows gzip.
pub fn accepts_gzip(headers: &HeaderMap) -> bool {
    headers
        .get_all(header::ACCEPT_ENCODING)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .map(AcceptHeaderClause::parse)
        .any(|clause| clause.media_type == "gzip" && clause.quality > 0.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accept_headers_of_real_clients_are_negotiated() {
        const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json;as=Table;v=v1beta1;g=meta.k8s.io,application/json";
        for (accept, printable, want) in [
            ("", true, Some((ResponseRepresentation::Object, ResponseEncoding::Json))),
            ("application/json", true, Some((ResponseRepresentation::Object, ResponseEncoding::Json))),
            ("application/json, */*", true, Some((ResponseRepresentation::Object, ResponseEncoding::Json))),
            (
                "application/vnd.kubernetes.protobuf,application/json",
                true,
                Some((ResponseRepresentation::Object, ResponseEncoding::Protobuf)),
            ),
            (
                "application/json,application/vnd.kubernetes.protobuf",
                true,
                Some((ResponseRepresentation::Object, ResponseEncoding::Json)),
            ),
            (
                "application/vnd.kubernetes.protobuf;as=Table;v=v1;g=meta.k8s.io,application/yaml",
                true,
                Some((ResponseRepresentation::Object, ResponseEncoding::Yaml)),
            ),
            (TABLE, true, Some((ResponseRepresentation::Table("v1"), ResponseEncoding::Json))),
            (TABLE, false, Some((ResponseRepresentation::Object, ResponseEncoding::Json))),
            ("application/json;as=Table;v=v1;g=meta.k8s.io", false, None),
            ("application/json;as=Table;v=v2;g=meta.k8s.io", true, None),
            (
                "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io",
                true,
                Some((ResponseRepresentation::Metadata("v1"), ResponseEncoding::Json)),
            ),
            ("application/yaml", true, Some((ResponseRepresentation::Object, ResponseEncoding::Yaml))),
            (
                "application/yaml;q=0.5, application/json",
                true,
                Some((ResponseRepresentation::Object, ResponseEncoding::Json)),
            ),
            ("text/html", true, None),
        ] {
            let mut headers = HeaderMap::new();
            if let (false, Ok(value)) = (accept.is_empty(), accept.parse()) {
                headers.insert(header::ACCEPT, value);
            }
            let got = negotiate_response(&headers, printable).ok().map(|a| (a.representation, a.encoding));
            assert_eq!(got, want, "{accept}");
        }
    }

    #[test]
    fn watches_are_json_or_protobuf() {
        let json = Some(ResponseEncoding::Json);
        let protobuf = Some(ResponseEncoding::Protobuf);
        for (accept, builtin, custom) in [
            ("application/vnd.kubernetes.protobuf;stream=watch,application/json", protobuf, json),
            ("application/vnd.kubernetes.protobuf", protobuf, None),
            ("application/vnd.kubernetes.protobuf;as=PartialObjectMetadata;g=meta.k8s.io;v=v1", protobuf, protobuf),
            ("application/yaml, */*", json, json),
            ("application/yaml", None, None),
        ] {
            let headers = HeaderMap::from_iter([(header::ACCEPT, http::HeaderValue::from_static(accept))]);
            let encoding = |is_custom| negotiate_watch(&headers, is_custom).ok().map(|accepted| accepted.encoding);
            assert_eq!([encoding(false), encoding(true)], [builtin, custom], "{accept}");
        }
    }
}
