//! Benchmark output: a few lines of text, or one JSON object for scripts.

use anyhow::Result;
use hactl::cli::output::pluralize;
use serde::Serialize;
use serde_json::{Map, Value, json};

use super::flags::LoadTestFlags;
use super::results::{LoadTestResults, ops_per_s, quantiles, summary_json};

/// The fsync latency of one server's disk, and the round-trip time to that server.
#[derive(Clone, Debug, Serialize)]
pub struct ServerLatency {
    /// The server that was measured.
    pub endpoint: String,
    /// Median duration of an fsync, in milliseconds.
    pub fsync_p50_ms: f64,
    /// The 99th percentile of the duration of an fsync, in milliseconds.
    pub fsync_p99_ms: f64,
    /// Median round-trip time of an empty gRPC call, in milliseconds.
    pub round_trip_p50_ms: f64,
}

/// The results of one benchmark run, printable as text or JSON.
pub struct BenchReport {
    /// The name of the benchmark, such as `put`.
    pub name: &'static str,
    /// The latencies and errors of the load.
    pub measured: LoadTestResults,
    /// The latencies of the servers' disks; empty if they were not measured.
    pub disks: Vec<ServerLatency>,
    /// The `host:port` of each server under load.
    pub endpoints: Vec<String>,
    /// Additional benchmark-specific results, by JSON key.
    pub extra: Map<String, Value>,
}

impl BenchReport {
    /// Creates a report without disk latencies or additional results.
    pub fn new(name: &'static str, measured: LoadTestResults, endpoints: Vec<String>) -> Self {
        Self { name, measured, disks: Vec::new(), endpoints, extra: Map::new() }
    }

    /// Returns the report as a JSON object, including the load parameters.
    pub fn json(&self, load: &LoadTestFlags) -> Value {
        let mut out = Map::new();
        out.insert("bench".into(), self.name.into());
        out.extend(summary_json(&self.measured));
        out.insert("clients".into(), load.clients.into());
        out.insert("value_size".into(), load.value_size.into());
        out.insert("endpoints".into(), json!(self.endpoints));
        if let Some(disk) = self.median_disk() {
            out.insert("fsync_p50_ms".into(), json!(disk.fsync_p50_ms));
            out.insert("fsync_p99_ms".into(), json!(disk.fsync_p99_ms));
            out.insert("round_trip_p50_ms".into(), json!(disk.round_trip_p50_ms));
            out.insert("disks".into(), json!(self.disks));
        }
        out.extend(self.extra.clone());
        out.into()
    }

    /// Returns the disk with the median fsync latency, which determines how fast a quorum commits.
    fn median_disk(&self) -> Option<&ServerLatency> {
        let mut sorted: Vec<&ServerLatency> = self.disks.iter().collect();
        sorted.sort_by(|a, b| a.fsync_p50_ms.total_cmp(&b.fsync_p50_ms));
        sorted.get(sorted.len() / 2).copied()
    }

    /// Prints the report as text, or as JSON if `--output json` was given.
    pub fn print(&self, load: &LoadTestFlags) -> Result<()> {
        if load.output.is_some() {
            println!("{}", serde_json::to_string_pretty(&self.json(load))?);
            return Ok(());
        }
        let measured = &self.measured;
        println!(
            "{}: {:.0} per second ({} in {:.1} s, {})",
            self.name,
            ops_per_s(measured),
            measured.latencies.len(),
            measured.time.as_secs_f64(),
            pluralize(load.clients, "client")
        );
        if measured.bytes > 0 {
            println!("bytes:   {:.1} MB/s", measured.bytes as f64 / 1e6 / measured.time.as_secs_f64().max(1e-9));
        }
        let times: Vec<String> = quantiles(&measured.latencies)
            .iter()
            .map(|(name, value)| format!("{} {value:.2}", name.trim_end_matches("_ms").replace("p999", "p99.9")))
            .collect();
        println!("latency: {} (ms)", times.join("  "));
        match &measured.first_error {
            Some(error) => println!("errors:  {} (the first: {error})", measured.errors),
            None => println!("errors:  {}", measured.errors),
        }
        for (name, value) in &self.extra {
            println!("{}: {value}", name.replace('_', " "));
        }
        for disk in &self.disks {
            println!(
                "disk:    {} fsync p50 {:.2}  p99 {:.2}, round trip p50 {:.2} (ms)",
                disk.endpoint, disk.fsync_p50_ms, disk.fsync_p99_ms, disk.round_trip_p50_ms
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn json_report_contains_the_documented_fields() {
        let mut measured = LoadTestResults::new();
        (1..=1000).for_each(|ms| measured.record_latency(Duration::from_millis(ms)));
        measured.time = Duration::from_secs(2);
        let disk = |fsync| ServerLatency {
            endpoint: "a:1".into(),
            fsync_p50_ms: fsync,
            fsync_p99_ms: 9.0,
            round_trip_p50_ms: 0.1,
        };
        let mut report = BenchReport::new("put", measured, vec!["a:1".into()]);
        report.disks = vec![disk(3.0), disk(1.0), disk(2.0)];
        let load = LoadTestFlags {
            clients: 4,
            value_size: 256,
            duration: Duration::from_secs(2),
            warm_up: Duration::ZERO,
            endpoints: vec![],
            connections: None,
            output: None,
        };
        let json = report.json(&load);
        assert_eq!((json["ops_per_s"].as_f64(), json["errors"].as_u64()), (Some(500.0), Some(0)));
        assert_eq!(json["fsync_p50_ms"].as_f64(), Some(2.0));
        for (name, about) in
            [("p50_ms", 500.0), ("p90_ms", 900.0), ("p99_ms", 990.0), ("p999_ms", 999.0), ("max_ms", 1000.0)]
        {
            let value = json[name].as_f64().expect("a number");
            assert!((value - about).abs() <= about / 500.0, "{name} {value}");
        }
    }
}
