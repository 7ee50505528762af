//! Encodes response bodies in the negotiated format, and compresses large ones.

use std::io::Write as _;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use http::{HeaderMap, HeaderValue, StatusCode, header};

use crate::codec::{protobuf, yaml};
use crate::connection::FiniteResponse;
use crate::request::negotiate::{self, ResponseEncoding};
use crate::response::status::{Result, StatusError};

pub(super) const JSON: &str = "application/json";
pub(super) const YAML: &str = "application/yaml";
/// Minimum size of a response body that is compressed with gzip, in bytes.
pub(super) const MIN_GZIP_BYTES: usize = 128 * 1024;

/// Encodes and compresses the response body of one request.
pub struct ResponseEncoder<'a> {
    /// The request headers, which decide whether gzip is used.
    pub headers: &'a HeaderMap,
    /// The negotiated serialization format.
    pub encoding: ResponseEncoding,
}

impl ResponseEncoder<'_> {
    /// Builds a response from one JSON document, converted to the negotiated encoding.
    ///
    /// # Errors
    /// 500 if the conversion fails.
    pub fn json(self, status: StatusCode, json: Vec<u8>) -> Result<Response> {
        match self.encoding {
            ResponseEncoding::Json => self.buffered_response(status, JSON, json),
            ResponseEncoding::PrettyJson => self.buffered_response(status, JSON, pretty_print(&json)?),
            ResponseEncoding::Yaml => {
                self.buffered_response(status, YAML, yaml::from_json(&json).map_err(StatusError::internal)?)
            }
            ResponseEncoding::Protobuf => self.buffered_response(
                status,
                protobuf::MEDIA_TYPE,
                protobuf::encode(&json).map_err(StatusError::internal)?,
            ),
        }
    }

    pub(super) fn buffered_response(
        self,
        status: StatusCode,
        media: &'static str,
        bytes: impl Into<Bytes>,
    ) -> Result<Response> {
        let bytes: Bytes = bytes.into();
        let gzip = bytes.len() > MIN_GZIP_BYTES && negotiate::accepts_gzip(self.headers);
        let body = if gzip { compress(&bytes)?.into() } else { bytes };
        Ok(self.build_response(status, media, gzip, Body::from(body)))
    }

    pub(super) fn build_response(&self, status: StatusCode, media: &'static str, gzip: bool, body: Body) -> Response {
        let mut response = Response::new(body);
        *response.status_mut() = status;
        response.extensions_mut().insert(FiniteResponse);
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(media));
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
        if gzip {
            headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
            headers.insert(header::VARY, HeaderValue::from_static("Accept-Encoding"));
        }
        response
    }
}

/// Compresses bytes with gzip.
///
/// # Errors
/// 500 if the encoder fails.
pub fn compress(bytes: &[u8]) -> Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::with_capacity(bytes.len() / 4), Compression::fast());
    encoder.write_all(bytes).and_then(|()| encoder.finish()).map_err(StatusError::internal)
}

pub(super) fn pretty_print(json: &[u8]) -> Result<Vec<u8>> {
    let value: serde_json::Value = serde_json::from_slice(json).map_err(StatusError::internal)?;
    serde_json::to_vec_pretty(&value).map_err(StatusError::internal)
}
