//! Command-line flags shared by the benchmarks.

use std::time::Duration;

use daemon::settings::units::{self, InvalidSettingValue};

/// Flags for the concurrency, duration and target servers of a benchmark.
#[derive(Clone, Debug, clap::Args)]
pub struct LoadTestFlags {
    /// Number of concurrent requests
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub clients: u32,
    /// Size of each value, in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 256)]
    #[arg(value_parser = clap::value_parser!(u32).range(0..=1_000_000))]
    pub value_size: u32,
    /// Duration of the measurement, in seconds or as 10s, 1m
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = duration)]
    pub duration: Duration,
    /// Duration of the unmeasured load before the measurement
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = duration_or_zero)]
    pub warm_up: Duration,
    /// Servers to use, each as host:port [default: all masters]. A single client uses the leader if it is listed
    #[arg(long, value_name = "ADDRESSES", value_delimiter = ',')]
    pub endpoints: Vec<String>,
    /// Number of connections that the clients share [default: one per endpoint]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub connections: Option<u32>,
    /// Output format: `json`
    #[arg(short, long, value_parser = ["json"])]
    pub output: Option<String>,
}

/// Flags for the set of keys that a benchmark reads or writes.
#[derive(Clone, Debug, clap::Args)]
pub struct KeySpaceFlags {
    /// Number of distinct keys
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=4_000_000))]
    pub keys: u64,
    /// Write every key once before measuring (`get` always does)
    #[arg(long)]
    pub fill: bool,
    /// Keep the objects after the run; they expire an hour later
    #[arg(long)]
    pub keep: bool,
}

/// Parses a positive duration flag: a number of seconds, or a value with a unit such as `10s`.
pub(crate) fn duration(text: &str) -> Result<Duration, InvalidSettingValue> {
    match text.parse::<u32>() {
        Ok(seconds) if seconds > 0 => Ok(Duration::from_secs(u64::from(seconds))),
        Ok(_) => Err(InvalidSettingValue { reason: "it must be above zero".to_owned(), example: "10s" }),
        Err(_) => units::duration(text),
    }
}

/// Parses a duration flag like [`duration`], but also accepts zero (`0`, `0s`).
pub(crate) fn duration_or_zero(text: &str) -> Result<Duration, InvalidSettingValue> {
    match text.trim_end_matches(char::is_alphabetic) {
        "0" => Ok(Duration::ZERO),
        _ => duration(text),
    }
}

impl LoadTestFlags {
    /// Returns the `host:port` of each endpoint, without any URL scheme.
    pub fn addresses(&self) -> Vec<String> {
        let bare = |text: &String| {
            text.trim_start_matches("https://").trim_start_matches("http://").trim_end_matches('/').to_owned()
        };
        self.endpoints.iter().map(bare).collect()
    }

    /// Returns the number of connections to open: `--connections`, or one per endpoint.
    pub fn connections(&self, endpoints: usize) -> usize {
        self.connections.map_or(endpoints.max(1), |connections| connections as usize)
    }
}
