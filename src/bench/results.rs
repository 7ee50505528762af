//! The latencies and errors of a benchmark, and the figures that every benchmark derives from them.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde_json::{Map, Value, json};

/// Significant digits of the latency histograms, which hold microseconds.
const DIGITS: u8 = 3;

/// Latencies, errors and transferred bytes of a benchmark run.
#[derive(Debug)]
pub struct LoadTestResults {
    /// Latencies of the successful requests, in microseconds.
    pub latencies: Histogram<u64>,
    /// Number of failed requests.
    pub errors: u64,
    /// The message of the first failure, which may be from the warm-up.
    pub first_error: Option<String>,
    /// Number of response bytes that the clients counted.
    pub bytes: u64,
    /// Duration of the measurement, without the warm-up.
    pub time: Duration,
}

impl LoadTestResults {
    /// Creates empty results.
    pub fn new() -> Self {
        Self { latencies: histogram(), errors: 0, first_error: None, bytes: 0, time: Duration::ZERO }
    }

    /// Records the latency of a successful request.
    pub fn record_latency(&mut self, latency: Duration) {
        record(&mut self.latencies, micros(latency));
    }

    /// Adds the latencies, errors and bytes of `other`, but not its time.
    pub fn merge(&mut self, other: Self) {
        // Cannot fail: both histograms have the same precision and resize automatically.
        let _ = self.latencies.add(&other.latencies);
        self.errors += other.errors;
        self.bytes += other.bytes;
        self.first_error = self.first_error.take().or(other.first_error);
    }

    /// Counts a failed request, and keeps its message if it is the first.
    pub fn record_error(&mut self, error: impl std::fmt::Display) {
        self.errors += 1;
        self.first_error.get_or_insert_with(|| error.to_string());
    }
}

impl Default for LoadTestResults {
    fn default() -> Self {
        Self::new()
    }
}

/// Creates an empty latency histogram that resizes automatically.
pub fn histogram() -> Histogram<u64> {
    let mut histogram = Histogram::new(DIGITS).expect("3 digits are allowed");
    histogram.auto(true);
    histogram
}

/// Adds a latency in microseconds to a histogram.
pub fn record(latencies: &mut Histogram<u64>, micros: u64) {
    // Cannot fail: the histogram resizes automatically.
    let _ = latencies.record(micros);
}

/// Converts a duration to microseconds, saturating at `u64::MAX`.
pub fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// Converts microseconds to fractional milliseconds.
pub fn ms(micros: u64) -> f64 {
    micros as f64 / 1000.0
}

/// Returns the reported percentiles and the maximum in milliseconds, each with its JSON key.
pub fn quantiles(latencies: &Histogram<u64>) -> [(&'static str, f64); 5] {
    let at = |part: f64| ms(latencies.value_at_quantile(part));
    [
        ("p50_ms", at(0.5)),
        ("p90_ms", at(0.9)),
        ("p99_ms", at(0.99)),
        ("p999_ms", at(0.999)),
        ("max_ms", ms(latencies.max())),
    ]
}

/// Returns the number of successful requests per second, rounded to one decimal place.
pub fn ops_per_s(measured: &LoadTestResults) -> f64 {
    (measured.latencies.len() as f64 / measured.time.as_secs_f64().max(1e-9) * 10.0).round() / 10.0
}

/// Returns the throughput, latency and error results that every benchmark reports, by JSON key.
pub fn summary_json(measured: &LoadTestResults) -> Map<String, Value> {
    let mut out = Map::new();
    out.insert("ops".into(), measured.latencies.len().into());
    out.insert("seconds".into(), json!(measured.time.as_secs_f64()));
    out.insert("ops_per_s".into(), json!(ops_per_s(measured)));
    for (name, value) in quantiles(&measured.latencies) {
        out.insert(name.into(), json!(value));
    }
    out.insert("errors".into(), measured.errors.into());
    if let Some(error) = &measured.first_error {
        out.insert("first_error".into(), error.as_str().into());
    }
    if measured.bytes > 0 {
        let rate = measured.bytes as f64 / measured.time.as_secs_f64().max(1e-9);
        out.insert("bytes".into(), measured.bytes.into());
        out.insert("mb_per_s".into(), json!((rate / 1e5).round() / 10.0));
    }
    out
}
