//! The system outside the cluster in which applications with [`crate::generator::Storage::Elsewhere`] do their work.
//!
//! It is an HTTP server on the lab's router. A GET of an application's URL returns its journal, and a POST stores one.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use axum::extract::{Path, State};
use axum::routing::get;
use http::StatusCode;
use parking_lot::Mutex;
use tokio::net::TcpListener;

use crate::generator::{Application, Journal};

const ADDRESS: &str = "192.0.2.254:7001";

/// The number of records and the text of each application's journal.
type Journals = Arc<Mutex<BTreeMap<String, (u64, String)>>>;

/// Returns the URL of an application's journal.
pub fn url(application: &Application) -> String {
    format!("http://{ADDRESS}/{}", application.name)
}

/// Serves the journals of one plan, and returns only with an error. The process must be in the lab's network.
pub async fn serve() -> Result<()> {
    let listener = TcpListener::bind(ADDRESS).await.with_context(|| format!("failed to listen on {ADDRESS}"))?;
    let routes = axum::Router::new().route("/{name}", get(load).post(store)).with_state(Journals::default());
    Ok(axum::serve(listener, routes).await?)
}

async fn load(State(journals): State<Journals>, Path(name): Path<String>) -> String {
    journals.lock().get(&name).map(|(_, text)| text.clone()).unwrap_or_default()
}

async fn store(State(journals): State<Journals>, Path(name): Path<String>, text: String) -> StatusCode {
    let Ok(journal) = text.parse::<Journal>() else { return StatusCode::BAD_REQUEST };
    let total = journal.total();
    let mut journals = journals.lock();
    let stored = journals.entry(name).or_default();
    // A request that a fault has delayed must not undo a later one.
    if total >= stored.0 {
        *stored = (total, text);
    }
    StatusCode::NO_CONTENT
}
