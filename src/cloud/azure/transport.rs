//! Lets Azure's credential library send its requests through [`rpc::web`]. Its own client would send the requests for
//! the machine's identity to `HTTP_PROXY`.

use azure_core::error::{Error, ErrorKind};
use azure_core::http::headers::Headers;
use azure_core::http::{AsyncRawResponse, Body, HttpClient, Request};
use rpc::web;

#[derive(Debug)]
pub(super) struct WebTransport(pub web::Client);

#[async_trait::async_trait]
impl HttpClient for WebTransport {
    async fn execute_request(&self, request: &Request) -> azure_core::Result<AsyncRawResponse> {
        let Body::Bytes(body) = request.body() else {
            return Err(Error::new(ErrorKind::Other, "a token request must not be a stream"));
        };
        let mut head = http::Request::builder().method(request.method().as_str()).uri(request.url().as_str());
        for (name, value) in request.headers().iter() {
            head = head.header(name.as_str(), value.as_str());
        }
        let request = head.body(web::body(body.clone())).map_err(|error| Error::new(ErrorKind::Other, error))?;

        let response = self.0.fetch(request).await.map_err(|error| Error::new(error_kind(&error), error))?;

        let mut headers = Headers::new();
        for (name, value) in response.headers() {
            headers.insert(name.to_string(), String::from_utf8_lossy(value.as_bytes()).into_owned());
        }
        Ok(AsyncRawResponse::from_bytes(response.status().as_u16().into(), headers, response.into_body()))
    }
}

/// Returns the kind by which the library decides whether to retry.
fn error_kind(error: &web::Error) -> ErrorKind {
    match error {
        web::Error::Invalid(_) => ErrorKind::Other,
        web::Error::Connect { .. } => ErrorKind::Connection,
        web::Error::Interrupted(_) | web::Error::Timeout(_) => ErrorKind::Io,
    }
}
