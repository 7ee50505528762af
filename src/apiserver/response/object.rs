//! Builds the response for a single object: the object, its metadata or a Table, as the client requested.
//!
//! **Invariant:** an `ObjectResponseBuilder` is created before anything is written, so a request that fails content
//! negotiation has no effect.

use std::sync::Arc;

use axum::response::Response;
use control::object::quarantine;
use http::StatusCode;
use serde_json::Value;

use crate::codec::protobuf;
use crate::context::RequestContext;
use crate::request::negotiate::ResponseEncoding;
use crate::response::encodings::RecordEncoder;
use crate::response::render::ObjectJsonRenderer;
use crate::response::status::{Result, StatusError};

/// Builds the response for a single object in the negotiated representation and encoding.
pub struct ObjectResponseBuilder<'a> {
    call: &'a RequestContext,
    encoding: ResponseEncoding,
    renderer: ObjectJsonRenderer,
}

/// The result of a successful write request: the HTTP status and the resulting object.
pub struct ApiWriteResponse {
    /// The HTTP status of the response, such as 201 for a created object.
    pub status: StatusCode,
    /// The JSON of the object as it is now stored, or as it would be stored after a dry run.
    pub json: Vec<u8>,
}

impl<'a> ObjectResponseBuilder<'a> {
    /// Negotiates the representation and encoding of the response.
    ///
    /// # Errors
    /// 406 if the client accepts no supported media type.
    pub fn new(call: &'a RequestContext) -> Result<Self> {
        let accepted = call.negotiate_response()?;
        Ok(Self {
            call,
            encoding: accepted.encoding,
            renderer: ObjectJsonRenderer::new(call, accepted.representation)?,
        })
    }

    /// Responds with 200 and an object, given as its stored JSON.
    ///
    /// # Errors
    /// 500 if the object cannot be encoded.
    pub fn object(&self, stored: Vec<u8>) -> Result<Response> {
        self.write_result(ApiWriteResponse { status: StatusCode::OK, json: stored })
    }

    /// Responds with 200 and a stored object.
    ///
    /// # Errors
    /// 500 if the object cannot be decrypted or encoded.
    pub fn record(self, record: &Arc<state::Record>) -> Result<Response> {
        let response = self.call.encoder(self.encoding);
        let encoder = RecordEncoder::new(self.call, self.renderer, self.encoding);
        if self.encoding == ResponseEncoding::Protobuf {
            let body = encoder.protobuf(record, record.revision)?;
            return response.buffered_response(StatusCode::OK, protobuf::MEDIA_TYPE, body);
        }

        // YAML and indented JSON parse the object again.
        let _scope = quarantine::suspect(record).enter();
        let mut json = Vec::new();
        encoder.write_json(record, record.revision, true, &mut json)?;
        response.json(StatusCode::OK, json)
    }

    /// Responds with the result of a write.
    ///
    /// # Errors
    /// 500 if the object cannot be encoded.
    pub fn write_result(&self, written: ApiWriteResponse) -> Result<Response> {
        let json = if self.renderer.is_verbatim() {
            written.json
        } else {
            let mut json = Vec::with_capacity(written.json.len());
            let object = serde_json::from_slice(&written.json).map_err(StatusError::internal)?;
            self.renderer.write_parsed(object, true, &mut json);
            json
        };
        self.call.encoder(self.encoding).json(written.status, json)
    }

    /// Responds with a `Status` object, which is never converted to a Table or to metadata.
    ///
    /// # Errors
    /// 500 if the status cannot be encoded.
    pub fn status(&self, code: StatusCode, status: &Value) -> Result<Response> {
        self.call.encoder(self.encoding).json(code, status.to_string().into_bytes())
    }
}
