//! Handlers for `/healthz`, `/livez`, `/readyz`, `/version`, `/metrics` and `/metrics/slis`.

pub mod exposition;
pub mod object_metrics;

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
                let state = server.config.replica.local_state();
                let recorded = object_metrics::OBJECT_METRICS.render(handle);
                metrics_response(exposition::master_metrics(&recorded, &state, &version_labels(server)))
            }
            None => StatusCode::NOT_FOUND.into_response(),
        }),
        ("metrics", Some("slis")) => {
            let current = ["healthz", "livez", "readyz"].map(|endpoint| (endpoint, run_checks(server, endpoint)));
            Some(metrics_response(server.request_metrics.health_checks.render(&current)))
        }
        ("healthz" | "livez" | "readyz", check) => render_checks(server, endpoint, check, query),
        _ => None,
    }
}

/// Updates the gauges of the store's size and revisions. Called only when `/metrics` is scraped.
fn update_store_metrics(state: &State) {
    metrics::gauge!("hactl_store_revision").set(state.revision() as f64);
    metrics::gauge!("hactl_store_compacted_revision").set(state.compacted() as f64);
    metrics::gauge!("hactl_store_objects").set(state.len() as f64);
    metrics::gauge!("hactl_store_quarantined_objects").set(control::object::quarantine::list(state).len() as f64);
    metrics::gauge!("hactl_store_bytes").set(state.bytes() as f64);
    metrics::gauge!("hactl_bound_used", "setting" => "store-quota").set(state.memory_bytes() as f64);
    metrics::gauge!("hactl_store_history_bytes").set(state.history_bytes() as f64);
}

fn metrics_response(page: String) -> Response {
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], page).into_response()
}

/// Returns the fields of `/version` under the names of the labels of `kubernetes_build_info`.
fn version_labels(server: &ApiServer) -> Vec<(&'static str, String)> {
    let info = version_info(server);
    let fields = [
        ("build_date", "buildDate"),
        ("compiler", "compiler"),
        ("git_commit", "gitCommit"),
        ("git_tree_state", "gitTreeState"),
        ("git_version", "gitVersion"),
        ("go_version", "goVersion"),
        ("major", "major"),
        ("minor", "minor"),
        ("platform", "platform"),
    ];
    fields.map(|(label, field)| (label, info[field].as_str().unwrap_or_default().to_owned())).into()
}

fn version(server: &ApiServer) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], version_info(server).to_string()).into_response()
}

fn version_info(server: &ApiServer) -> serde_json::Value {
    let config = &server.config;
    json!({
        "major": KUBERNETES_MAJOR,
        "minor": KUBERNETES_MINOR,
        "gitVersion": format!("v{KUBERNETES_MAJOR}.{KUBERNETES_MINOR}.0+hactl-{}", config.version),
        "gitCommit": config.commit,
        "gitTreeState": "clean",
        "buildDate": "1970-01-01T00:00:00Z",
        "goVersion": "none",
        "compiler": "rustc",
        "platform": format!("{}/{}", std::env::consts::OS, crate::config::architecture()),
    })
}

/// Runs the checks of `healthz`, `livez` or `readyz`.
fn run_checks(server: &ApiServer, endpoint: &str) -> Vec<HealthCheckResult> {
    let health = &server.config.health;
    let checks = if endpoint == "readyz" { health.readiness() } else { health.liveness() };
    std::iter::once(HealthCheckResult { name: "ping", failure: None }).chain(checks).collect()
}

/// Renders health checks in Kubernetes' text format: `[+]ping ok`, `[-]leader failed: reason`.
fn render_checks(server: &ApiServer, endpoint: &str, only: Option<&str>, query: &QueryParams) -> Option<Response> {
    let excluded: Vec<&str> = query.all("exclude").collect();
    let mut all = run_checks(server, endpoint);
    if endpoint == "readyz" && only == Some("shutdown") {
        let failure = server.config.shutdown.is_cancelled().then(|| "the process is shutting down".to_owned());
        all.push(HealthCheckResult { name: "shutdown", failure });
    }
    // The store is part of the master, so all checks together stand for Kubernetes' checks of etcd and its caches.
    if let Some(only) = only.filter(|only| !matches!(*only, "etcd" | "etcd-readiness" | "informer-sync" | "log")) {
        all.retain(|check| check.name == only);
        if all.is_empty() {
            return None;
        }
    }
    server.request_metrics.health_checks.record(endpoint, &all);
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
