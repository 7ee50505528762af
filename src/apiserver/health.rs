//! Handlers for `/healthz`, `/livez`, `/readyz`, `/version` and `/metrics`.

use std::fmt::Write as _;

use axum::response::{IntoResponse, Response};
use http::{StatusCode, header};
use serde_json::json;
use state::State;

use crate::config::{HealthCheckResult, KUBERNETES_MAJOR, KUBERNETES_MINOR};
use crate::context::ApiServer;
use crate::request::query::QueryParams;

/// Serves the health, version and metrics endpoints. Returns `None` for any other path.
pub fn serve(server: &ApiServer, path: &str, query: &QueryParams) -> Option<Response> {
    let (endpoint, check) = match path.trim_matches('/').split_once('/') {
        Some((endpoint, check)) => (endpoint, Some(check)),
        None => (path.trim_matches('/'), None),
    };
    match (endpoint, check) {
        ("version", None) => Some(version(server)),
        ("metrics", None) => Some(match &server.config.metrics {
            Some(handle) => {
                update_store_metrics(&server.config.replica.local_state());
                let tasks = tokio::runtime::Handle::current().metrics().num_alive_tasks();
                metrics::gauge!("hactl_tasks").set(tasks as f64);
                if let Some(bytes) = resident_bytes() {
                    metrics::gauge!("process_resident_memory_bytes").set(bytes as f64);
                }
                ([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], handle.render()).into_response()
            }
            None => StatusCode::NOT_FOUND.into_response(),
        }),
        ("healthz" | "livez", check) => render_checks(endpoint, server.config.health.liveness(), check, query),
        ("readyz", check) => render_checks(endpoint, server.config.health.readiness(), check, query),
        _ => None,
    }
}

/// Updates the gauges of the store's size and revisions. Called only when `/metrics` is scraped.
fn update_store_metrics(state: &State) {
    metrics::gauge!("hactl_store_revision").set(state.revision() as f64);
    metrics::gauge!("hactl_store_compacted_revision").set(state.compacted() as f64);
    metrics::gauge!("hactl_store_objects").set(state.len() as f64);
    metrics::gauge!("hactl_store_bytes").set(state.bytes() as f64);
    metrics::gauge!("hactl_bound_used", "setting" => "store-quota").set(state.bytes() as f64);
    metrics::gauge!("hactl_store_history_bytes").set(state.history_bytes() as f64);
}

/// Returns the resident memory of this process in bytes, or `None` if `/proc` does not report it.
fn resident_bytes() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()? << 10)
}

fn version(server: &ApiServer) -> Response {
    let config = &server.config;
    let body = json!({
        "major": KUBERNETES_MAJOR,
        "minor": KUBERNETES_MINOR,
        "gitVersion": format!("v{KUBERNETES_MAJOR}.{KUBERNETES_MINOR}.0+hactl-{}", config.version),
        "gitCommit": config.commit,
        "gitTreeState": "clean",
        "buildDate": "1970-01-01T00:00:00Z",
        "goVersion": "none",
        "compiler": "rustc",
        "platform": format!("{}/{}", std::env::consts::OS, crate::config::architecture()),
    });
    ([(header::CONTENT_TYPE, "application/json")], body.to_string()).into_response()
}

/// Renders health checks in Kubernetes' text format: `[+]ping ok`, `[-]leader failed: reason`.
fn render_checks(
    endpoint: &str,
    checks: Vec<HealthCheckResult>,
    only: Option<&str>,
    query: &QueryParams,
) -> Option<Response> {
    let excluded: Vec<&str> = query.all("exclude").collect();
    let ping = HealthCheckResult { name: "ping", failure: None };
    let mut all: Vec<HealthCheckResult> = std::iter::once(ping).chain(checks).collect();
    if let Some(only) = only {
        all.retain(|check| check.name == only);
        if all.is_empty() {
            return None;
        }
    }
    let mut text = String::new();
    let mut failed = false;
    for check in &all {
        // Writing into a String cannot fail.
        let _ = match &check.failure {
            _ if excluded.contains(&check.name) => writeln!(text, "[+]{} excluded: ok", check.name),
            None => writeln!(text, "[+]{} ok", check.name),
            Some(reason) => {
                failed = true;
                writeln!(text, "[-]{} failed: {reason}", check.name)
            }
        };
    }
    let (status, body) = match (failed, query.flag("verbose")) {
        (true, _) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{text}{endpoint} check failed\n")),
        (false, true) => (StatusCode::OK, format!("{text}{endpoint} check passed\n")),
        (false, false) => (StatusCode::OK, "ok".to_owned()),
    };
    Some((status, [(header::CONTENT_TYPE, "text/plain; charset=utf-8")], body).into_response())
}
