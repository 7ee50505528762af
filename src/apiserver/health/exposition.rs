//! Assembles `/metrics` and `/metrics/slis` from the process's recorder and from values that are read for each scrape.
//!
//! A master and a kubelet in one process share a recorder. Each omits the series that Kubernetes has only in the
//! other, so that a query over all targets counts nothing twice.

use std::collections::BTreeMap;
use std::fmt::{Display, Write as _};

use control::aggregation::RemoteApiService;
use parking_lot::Mutex;
use state::State;

use crate::config::HealthCheckResult;

/// The prefixes of the Kubernetes metrics that only a kubelet serves.
const KUBELET_PREFIXES: &[&str] = &["csi_", "kubelet_", "rest_client_", "storage_operation_"];
/// The prefixes of the Kubernetes metrics that only a master serves.
const MASTER_PREFIXES: &[&str] = &["aggregator_", "apiserver_", "scheduler_", "workqueue_"];
/// The unit of times in `/proc/self/stat`.
const TICKS_PER_SECOND: f64 = 100.0;

/// Appends a metric with its samples, each given as labels in braces (or nothing) and value.
fn append<V: Display>(
    page: &mut String,
    [name, kind, help]: [&str; 3],
    samples: impl IntoIterator<Item = (String, V)>,
) {
    // Writing to a `String` cannot fail.
    let _ = writeln!(page, "# HELP {name} {help}\n# TYPE {name} {kind}");
    for (labels, value) in samples {
        let _ = writeln!(page, "{name}{labels} {value}");
    }
}

/// Returns the recorder's text without the metrics that have one of these prefixes, followed by those of the process.
fn with_process_metrics(recorded: &str, omitted: &[&str]) -> String {
    let mut page = String::with_capacity(recorded.len());
    for line in recorded.split_inclusive('\n').filter(|line| *line != "\n") {
        let name = line.strip_prefix("# HELP ").or_else(|| line.strip_prefix("# TYPE ")).unwrap_or(line);
        if !omitted.iter().any(|prefix| name.starts_with(prefix)) {
            page.push_str(line);
        }
    }
    append_process_metrics(&mut page);
    page
}

/// Appends the `process_*` metrics of Prometheus' client libraries, and the resident memory without mapped files.
/// What `/proc` does not report is omitted.
fn append_process_metrics(page: &mut String) {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let after = |text: &str, name: &str| -> Option<f64> {
        text.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?.parse().ok()
    };
    let stat = read("/proc/self/stat");
    let status = read("/proc/self/status");
    // The second field is the program's name in parentheses, which may contain spaces.
    let seconds = |field: usize| -> Option<f64> {
        Some(stat.rsplit_once(") ")?.1.split(' ').nth(field - 3)?.parse::<f64>().ok()? / TICKS_PER_SECOND)
    };
    let cpu = seconds(14).zip(seconds(15)).map(|(user, system)| user + system);
    let start = after(&read("/proc/stat"), "btime ").zip(seconds(22)).map(|(boot, since_boot)| boot + since_boot);
    let open = std::fs::read_dir("/proc/self/fd").ok().map(|files| files.count() as f64);
    let bytes = |name: &str| after(&status, name).map(|kib| kib * 1024.0);
    for (metric, value) in [
        (["process_cpu_seconds_total", "counter", "CPU time of this process."], cpu),
        (["process_max_fds", "gauge", "Limit of open files."], after(&read("/proc/self/limits"), "Max open files")),
        (["process_open_fds", "gauge", "Open files."], open),
        (["process_resident_memory_anon_bytes", "gauge", "Resident memory without mapped files."], bytes("RssAnon:")),
        (["process_resident_memory_bytes", "gauge", "Resident memory."], bytes("VmRSS:")),
        (["process_start_time_seconds", "gauge", "Start time, in Unix seconds."], start),
        (["process_virtual_memory_bytes", "gauge", "Virtual memory."], bytes("VmSize:")),
    ] {
        if let Some(value) = value {
            append(page, metric, [(String::new(), value)]);
        }
    }
}

/// Returns the part of a kubelet's `/metrics` that comes from the recorder's text and from the process.
pub fn kubelet_metrics(recorded: &str) -> String {
    with_process_metrics(recorded, MASTER_PREFIXES)
}

/// Returns a master's `/metrics`. `version` has the labels of `kubernetes_build_info` with their values.
pub(super) fn master_metrics(recorded: &str, state: &State, version: &[(&str, String)]) -> String {
    let mut page = with_process_metrics(recorded, KUBELET_PREFIXES);
    let labels = Vec::from_iter(version.iter().map(|(name, value)| format!("{name}={value:?}"))).join(",");
    let build = ["kubernetes_build_info", "gauge", "The API server's version. The value is always 1."];
    append(&mut page, build, [(format!("{{{labels}}}"), 1)]);
    // Validation allows only DNS names here, so nothing needs escaping.
    let sample = |api: RemoteApiService| (format!("{{name=\"{}\"}}", api.key().name), u8::from(!api.is_available));
    let unavailable = ["aggregator_unavailable_apiservice", "gauge", "1 while an APIService is not available."];
    append(&mut page, unavailable, RemoteApiService::all(state).into_iter().map(sample));
    page
}

/// The number of passed and failed health checks, by the labels of `kubernetes_healthchecks_total`.
#[derive(Default)]
pub struct HealthCheckCounters(Mutex<BTreeMap<String, u64>>);

impl HealthCheckCounters {
    /// Counts the checks of one request for `endpoint`, which is `healthz`, `livez` or `readyz`.
    pub(super) fn record(&self, endpoint: &str, checks: &[HealthCheckResult]) {
        let mut counts = self.0.lock();
        for HealthCheckResult { name, failure } in checks {
            let status = if failure.is_some() { "error" } else { "success" };
            *counts.entry(format!("{{name=\"{name}\",status=\"{status}\",type=\"{endpoint}\"}}")).or_default() += 1;
        }
    }

    /// Returns `/metrics/slis` for the current results of each endpoint's checks.
    pub(super) fn render(&self, current: &[(&str, Vec<HealthCheckResult>)]) -> String {
        let mut page = String::new();
        let mut results = Vec::new();
        for (endpoint, checks) in current {
            for HealthCheckResult { name, failure } in checks {
                results.push((format!("{{name=\"{name}\",type=\"{endpoint}\"}}"), u8::from(failure.is_none())));
            }
        }
        append(&mut page, ["kubernetes_healthcheck", "gauge", "1 while a health check passes."], results);
        let counts = self.0.lock().clone();
        append(&mut page, ["kubernetes_healthchecks_total", "counter", "Results of health checks."], counts);
        page
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_master_and_a_kubelet_serve_their_own_series() {
        let recorded = "# TYPE kubelet_evictions counter\nkubelet_evictions 1\n\n\
                        # HELP workqueue_depth Keys\nworkqueue_depth 2\nhactl_tasks 3\n";
        let master = master_metrics(recorded, &State::default(), &[("major", "1".to_owned())]);
        let kubelet = kubelet_metrics(recorded);
        for (text, in_master, in_kubelet) in [
            ("kubelet_evictions", false, true),
            ("workqueue_depth", true, false),
            ("\nkubernetes_build_info{major=\"1\"} 1\n", true, false),
            ("\nhactl_tasks 3\n", true, true),
            ("\nprocess_cpu_seconds_total ", true, true),
            ("\nprocess_start_time_seconds ", true, true),
        ] {
            assert_eq!((master.contains(text), kubelet.contains(text)), (in_master, in_kubelet), "{text}");
        }
    }

    #[test]
    fn health_checks_are_reported_and_counted() {
        let checks = vec![HealthCheckResult { name: "leader", failure: Some("none".to_owned()) }];
        let counters = HealthCheckCounters::default();
        counters.record("readyz", &checks);
        let page = counters.render(&[("readyz", checks)]);
        assert!(page.contains("kubernetes_healthcheck{name=\"leader\",type=\"readyz\"} 0\n"), "{page}");
        assert!(page.contains("_total{name=\"leader\",status=\"error\",type=\"readyz\"} 1\n"), "{page}");
    }
}
