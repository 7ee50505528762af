//! Fuzz targets for URLs, selectors, and the bytes that a client sends on a SPDY connection.

use std::cell::LazyCell;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::{HeaderMap, Method, Uri};
use objects::ServedKindSet;
use objects::selector::{FieldSelector, LabelSelector};

use crate::request::query::{ContinueToken, ListOptions, QueryParams, WriteOptions, WriteVerb};
use crate::request::route::RequestInfo;
use crate::streams::spdy;

/// Fuzzes the parsing of a request's path and query.
pub fn query(bytes: &[u8]) {
    let Ok(uri) = Uri::try_from(bytes) else { return };
    for method in [Method::GET, Method::POST, Method::DELETE] {
        RequestInfo::parse(&method, uri.path(), false);
    }
    let Ok(query) = QueryParams::parse(&uri) else { return };
    for verb in [WriteVerb::Create, WriteVerb::Patch, WriteVerb::Apply] {
        if let Ok(options) = WriteOptions::parse(&query, &HeaderMap::new(), verb) {
            assert!(options.manager.len() <= 128, "{}", options.manager);
        }
    }
    let pods = ServedKindSet::builtin().by_resource("", "pods").expect("built in");
    for watch in [false, true] {
        let Ok(options) = ListOptions::from_query(pods, None, &query, watch) else { continue };
        if let Some(token) = options.continue_token {
            assert_eq!(ContinueToken::decode(&token.encode()).ok(), Some(token));
        }
    }
}

/// Fuzzes the label and field selector parsers, and checks that printing and parsing round-trip.
pub fn selector(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    if let Ok(labels) = LabelSelector::parse(text) {
        assert_eq!(LabelSelector::parse(&labels.to_string()).as_ref(), Ok(&labels), "{labels}");
        labels.matches_with(|_| Some("a"));
    }
    if let Ok(fields) = FieldSelector::parse(text) {
        assert_eq!(FieldSelector::parse(&fields.to_string()).as_ref(), Ok(&fields), "{fields}");
    }
}

thread_local! {
    static RUNTIME: LazyCell<tokio::runtime::Runtime> = LazyCell::new(|| {
        tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime")
    });
}

/// Fuzzes a SPDY connection, with the input as everything that the client sends.
pub fn spdy(bytes: &[u8]) {
    let talk = async {
        let (connection, mut streams) = spdy::open(bytes, tokio::io::sink());
        let taking = async {
            let mut open = FuturesUnordered::new();
            loop {
                tokio::select! {
                    stream = streams.next() => match stream {
                        Some(mut stream) => open.push(async move {
                            while stream.receiver.recv().await.is_some() {}
                            stream.sender.end().await;
                        }),
                        None => break,
                    },
                    Some(()) = open.next() => {}
                }
            }
            while open.next().await.is_some() {}
        };
        // The result does not matter; the connection only has to terminate.
        let (_, ()) = tokio::join!(connection, taking);
    };
    RUNTIME.with(|runtime| runtime.block_on(talk));
}
