//! Serves the files of `assets/`, which `build.rs` compresses into the binary.
//!
//! **Invariant:** all responses for a file share one copy of it, so that anonymous clients cannot fill the memory.

use std::io::Read;
use std::sync::OnceLock;

use bytes::Bytes;
use flate2::read::GzDecoder;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};

use crate::request::negotiate;

/// One file of the console.
struct EmbeddedAsset {
    /// The path below `/ui/`.
    name: &'static str,
    etag: &'static str,
    gzip: &'static [u8],
}

const ASSETS: &[EmbeddedAsset] = include!(concat!(env!("OUT_DIR"), "/assets.rs"));

/// The decompressed files, in the order of `ASSETS`. They stay empty unless a client does not accept gzip.
static DECOMPRESSED: [OnceLock<Vec<u8>>; ASSETS.len()] = [const { OnceLock::new() }; ASSETS.len()];

/// The page can load and contact only its own origin, cannot be framed, and cannot turn text into markup or script.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

impl EmbeddedAsset {
    fn decompress(&self) -> Vec<u8> {
        let mut content = Vec::new();
        GzDecoder::new(self.gzip).read_to_end(&mut content).expect("the build script wrote valid gzip");
        content
    }
}

/// Returns the response to a GET of `path`, which includes `/ui/`, or `None` if the console has no such file. `/ui`
/// redirects to `/ui/`.
pub fn serve_asset(path: &str, request_headers: &HeaderMap) -> Option<Response<Bytes>> {
    let mut response = Response::new(Bytes::new());
    security_headers(response.headers_mut());
    if path == "/ui" {
        *response.status_mut() = StatusCode::FOUND;
        response.headers_mut().insert(header::LOCATION, HeaderValue::from_static("/ui/"));
        return Some(response);
    }
    let name = Some(path.strip_prefix("/ui/")?).filter(|name| !name.is_empty()).unwrap_or("index.html");
    let (asset, decompressed) = ASSETS.iter().zip(&DECOMPRESSED).find(|(asset, _)| asset.name == name)?;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type(name)));
    headers.insert(header::ETAG, HeaderValue::from_static(asset.etag));
    // The names have no version, so a browser must ask whether an upgrade has changed a file.
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    headers.insert(header::VARY, HeaderValue::from_static("Accept-Encoding"));
    let cached = request_headers.get(header::IF_NONE_MATCH).and_then(|tags| tags.to_str().ok()).unwrap_or_default();
    if cached.split(',').any(|tag| tag.trim() == asset.etag) {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
    } else if negotiate::accepts_gzip(request_headers) {
        headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        *response.body_mut() = Bytes::from_static(asset.gzip);
    } else {
        *response.body_mut() = Bytes::from_static(decompressed.get_or_init(|| asset.decompress()));
    }
    Some(response)
}

/// Sets the content security policy and the other headers that isolate the console's page from other sites.
pub fn security_headers(headers: &mut HeaderMap) {
    for (name, value) in [
        ("content-security-policy", CONTENT_SECURITY_POLICY),
        ("cross-origin-opener-policy", "same-origin"),
        ("cross-origin-resource-policy", "same-origin"),
        // With `no-referrer`, browsers would send `Origin: null` on some of the page's own requests.
        ("referrer-policy", "same-origin"),
        ("x-content-type-options", "nosniff"),
        ("x-frame-options", "DENY"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
}

/// Returns the media type of a console file by its extension. A file of an unknown type is plain text.
pub fn content_type(path: &str) -> &'static str {
    match path.rsplit_once('.').map_or("", |(_, extension)| extension) {
        "html" => "text/html; charset=utf-8",
        "js" | "mjs" => "text/javascript; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "json" => "application/json",
        "svg" => "image/svg+xml",
        "png" => "image/png",
        _ => "text/plain; charset=utf-8",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_console_is_small_and_refers_to_no_other_origin() {
        let compressed_bytes: usize = ASSETS.iter().map(|asset| asset.gzip.len()).sum();
        assert!(compressed_bytes <= 300_000, "the console has {compressed_bytes} bytes compressed");
        // Plain text, such as a license, is never loaded by the page.
        let loaded = Vec::from_iter(ASSETS.iter().filter(|asset| !content_type(asset.name).starts_with("text/plain")));
        // A master serves 96 files on an anonymous HTTP/2 connection before it sends GOAWAY, and as many afterwards.
        assert!((1..=90).contains(&loaded.len()), "the page loads {} files", loaded.len());
        for asset in loaded {
            // XML namespaces are names, which a browser does not fetch.
            let text = String::from_utf8_lossy(&asset.decompress()).replace("http://www.w3.org/", "");
            for scheme in ["http://", "https://", "ws://", "wss://", "\"//", "'//", "(//"] {
                let mut rests = text.split(scheme).skip(1);
                let url = rests.find(|rest| rest.starts_with(|first: char| first.is_ascii_alphanumeric()));
                assert!(url.is_none(), "{} refers to {scheme}{:.60}", asset.name, url.unwrap_or_default());
            }
        }
    }
}
