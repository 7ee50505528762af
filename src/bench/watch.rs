//! `hactl-bench watch`: many watchers, a steady rate of writes, and how long each event takes to arrive.
//!
//! ```text
//!   writer ──PUT configmap i──▶ master ──event──▶ the `per-event` watchers of configmap i, spread over the connections
//!     └ number and time of sending stand in the object ┘        └▶ time of arrival − time of sending
//! ```
//!
//! Latency is measured from sending the write, so it includes the write itself. `after_ack` is measured from the
//! write's response, which is the closest that a client can get to the commit time.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use futures::StreamExt;
use hactl::cli::client::credentials::KubeconfigFlags;
use hactl::cli::output::Progress;
use http::Method;
use http_body_util::BodyExt;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::flags::LoadTestFlags;
use super::http::{ApiServerConnection, ApiServerEndpoints};
use super::kv::run_name;
use super::load;
use super::report::BenchReport;
use super::results::{self, LoadTestResults, micros, ms};

/// Time to wait for outstanding events after the last write.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Number of watches that are opened concurrently.
const OPEN_CONCURRENCY: usize = 64;
/// Maximum size of a watch event, in bytes. The benchmark's own events are always smaller.
const MAX_EVENT_BYTES: usize = 4 << 20;
/// Number of objects that are written in rotation with `--whole`, where every watcher sees all of them.
const WHOLE_MODE_OBJECTS: usize = 100;
const STAMP: &[u8] = b"\"stamp\":\"";

/// Measure watch event latency through the Kubernetes API while objects change
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Send 100 changes per second to 50 watchers
  hactl-bench watch --watchers 50 --rate 100")]
pub struct WatchBenchArgs {
    /// Number of open watches
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub watchers: u32,
    /// Number of watches that receive each write
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub per_event: u32,
    /// Watch all objects, as an informer does, so that every watcher receives every write
    #[arg(long, conflicts_with = "per_event")]
    pub whole: bool,
    /// Writes per second; --clients limits how many are in flight
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub rate: u32,
    #[command(flatten)]
    pub load: LoadTestFlags,
    #[command(flatten)]
    pub access: KubeconfigFlags,
}

/// Records when writes are acknowledged and when their watch events arrive, in microseconds since the start of the run.
struct LatencyRecorder {
    start: Instant,
    /// Time at which each write was acknowledged, or 0 if it is still in flight.
    acked: Vec<AtomicU64>,
    arrived: AtomicU64,
    latencies: Mutex<WatchLatencies>,
}

struct WatchLatencies {
    from_send: LoadTestResults,
    after_ack: hdrhistogram::Histogram<u64>,
    /// Events that arrived before their write was acknowledged: the write's number and the arrival time.
    early: Vec<(u64, u64)>,
}

impl LatencyRecorder {
    fn now(&self) -> u64 {
        micros(self.start.elapsed())
    }

    /// Records the arrival of the event for write `number`, which was sent at time `sent`.
    fn record_arrival(&self, number: u64, sent: u64) {
        let now = self.now();
        self.arrived.fetch_add(1, Ordering::Relaxed);
        let mut latencies = self.latencies.lock();
        results::record(&mut latencies.from_send.latencies, now.saturating_sub(sent));
        match self.acked.get(number as usize).map(|acked| acked.load(Ordering::Relaxed)) {
            Some(0) => latencies.early.push((number, now)),
            Some(acked) => results::record(&mut latencies.after_ack, now.saturating_sub(acked)),
            None => {}
        }
    }
}

impl WatchBenchArgs {
    fn objects(&self) -> usize {
        if self.whole { WHOLE_MODE_OBJECTS } else { self.watchers.div_ceil(self.per_event) as usize }
    }

    /// Returns the number of watchers that receive a write to an object.
    fn watchers_of(&self, object: usize) -> u64 {
        if self.whole { self.watchers.into() } else { group_size(self.watchers, self.per_event, object) }
    }

    /// Returns the query parameter that restricts a watcher to its object, or an empty string with `--whole`.
    fn selector(&self, watcher: usize) -> String {
        match self.whole {
            true => String::new(),
            false => format!("&fieldSelector=metadata.name%3D{}", name(watcher / self.per_event as usize)),
        }
    }

    /// Runs the watch benchmark in a temporary namespace and prints the report.
    pub async fn run(self) -> Result<()> {
        let masters = ApiServerEndpoints::find(&self.load, &self.access).await?;
        let stop = load::interrupt_token()?;
        let first = masters.connect(0).await?;
        let namespace = format!("bench-{}", run_name());
        first.create_namespace(&namespace).await?;
        let measured = self.measure(&masters, &first, &namespace, &stop).await;
        let cleared = first.delete_namespace(&namespace).await;
        let (measured, more) = measured?;
        let mut report = BenchReport::new("watch", measured, masters.endpoints);
        report.extra = more;
        report.print(&self.load)?;
        cleared
    }

    /// Opens the watches in `namespace` and writes at the configured rate. Returns the event latencies and additional
    /// results by JSON key.
    pub async fn measure(
        &self,
        masters: &ApiServerEndpoints,
        first: &ApiServerConnection,
        namespace: &str,
        stop: &CancellationToken,
    ) -> Result<(LoadTestResults, serde_json::Map<String, Value>)> {
        let path = format!("/api/v1/namespaces/{namespace}/configmaps");
        let payload = "x".repeat(self.load.value_size as usize);
        first.create_all(&path, self.objects(), |number| object(number, "-", &payload)).await?;
        let at = first.json(Method::GET, &format!("{path}?limit=1"), None).await?;
        let revision = at["metadata"]["resourceVersion"].as_str().unwrap_or("0").to_owned();

        let writes = u64::from(self.rate) * (self.load.duration.as_secs() + 1);
        let recorder = Arc::new(LatencyRecorder {
            start: Instant::now(),
            acked: (0..writes).map(|_| AtomicU64::new(0)).collect(),
            arrived: AtomicU64::new(0),
            latencies: Mutex::new(WatchLatencies {
                from_send: LoadTestResults::new(),
                after_ack: results::histogram(),
                early: Vec::new(),
            }),
        });
        let mut connections = Vec::new();
        for number in 0..self.load.connections(masters.endpoints.len()) {
            connections.push(masters.connect(number).await?);
        }
        let ended = CancellationToken::new();
        let watchers = futures::stream::iter(0..self.watchers as usize)
            .map(|number| {
                let connection = connections[number % connections.len()].clone();
                let path = format!("{path}?watch=1&resourceVersion={revision}{}", self.selector(number));
                let recorder = recorder.clone();
                let ended = ended.clone();
                let whole = self.whole;
                async move {
                    let response = connection.request(Method::GET, &path, None).await?;
                    anyhow::Ok(base::task::spawn("bench-watch", follow(response.into_body(), recorder, ended, whole)))
                }
            })
            .buffer_unordered(OPEN_CONCURRENCY);
        let watchers: Vec<_> = watchers.collect().await;
        let watchers: Vec<_> = watchers.into_iter().collect::<Result<_>>().context("cannot open all watches")?;

        let progress = Progress::new();
        progress.update_on_terminal(format!("writing for {:?}", self.load.duration));
        let (written, errors, time) = self.write(first, &path, &payload, &recorder, stop).await;
        let expected: u64 = written.iter().map(|object| self.watchers_of(*object)).sum();
        let drained = Instant::now();
        while recorder.arrived.load(Ordering::Relaxed) < expected && drained.elapsed() < DRAIN_TIMEOUT {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        ended.cancel();
        for watcher in watchers {
            watcher.await?.context("a watch ended early")?;
        }
        let mut latencies = recorder.latencies.lock();
        let mut measured = std::mem::take(&mut latencies.from_send);
        for (number, arrived) in std::mem::take(&mut latencies.early) {
            let acked = recorder.acked[number as usize].load(Ordering::Relaxed);
            results::record(&mut latencies.after_ack, if acked == 0 { 0 } else { arrived.saturating_sub(acked) });
        }
        measured.time = time;
        if let Some(error) = errors.first() {
            errors.iter().for_each(|_| measured.record_error(error));
        }
        let mut more = serde_json::Map::new();
        let after = |part| json!(ms(latencies.after_ack.value_at_quantile(part)));
        more.insert("watchers".into(), self.watchers.into());
        more.insert("connections".into(), connections.len().into());
        more.insert("writes_per_s".into(), json!((written.len() as f64 / time.as_secs_f64()).round()));
        more.insert("events_expected".into(), expected.into());
        more.insert("events_arrived".into(), recorder.arrived.load(Ordering::Relaxed).into());
        more.insert("after_ack_p50_ms".into(), after(0.5));
        more.insert("after_ack_p99_ms".into(), after(0.99));
        more.insert("after_ack_max_ms".into(), json!(ms(latencies.after_ack.max())));
        Ok((measured, more))
    }

    /// Writes at the configured rate. Returns the object of each acknowledged write, the errors and the elapsed time.
    async fn write(
        &self,
        connection: &ApiServerConnection,
        path: &str,
        payload: &str,
        recorder: &Arc<LatencyRecorder>,
        stop: &CancellationToken,
    ) -> (Vec<usize>, Vec<String>, Duration) {
        let started = Instant::now();
        let slots = Arc::new(tokio::sync::Semaphore::new(self.load.clients as usize));
        let mut tasks = tokio::task::JoinSet::new();
        let mut number = 0;
        let mut written = Vec::new();
        let mut errors = Vec::new();
        let mut count = |response: Result<usize>| match response {
            Ok(object) => written.push(object),
            Err(error) => errors.push(format!("{error:#}")),
        };
        while started.elapsed() < self.load.duration && !stop.is_cancelled() && number < recorder.acked.len() as u64 {
            let due = started + Duration::from_secs_f64(number as f64 / f64::from(self.rate));
            tokio::time::sleep_until(due.into()).await;
            let Ok(slot) = slots.clone().acquire_owned().await else { break };
            let which = number as usize % self.objects();
            let connection = connection.clone();
            let recorder = recorder.clone();
            let path = format!("{path}/{}", name(which));
            let object = object(which, &format!("{number}/{}", recorder.now()), payload);
            tasks.spawn(async move {
                let response = connection.json(Method::PUT, &path, Some(&object)).await;
                recorder.acked[number as usize].store(recorder.now(), Ordering::Relaxed);
                drop(slot);
                response.map(|_| which)
            });
            number += 1;
            while let Some(Ok(response)) = tasks.try_join_next() {
                count(response);
            }
        }
        while let Some(Ok(response)) = tasks.join_next().await {
            count(response);
        }
        (written, errors, started.elapsed())
    }
}

/// Returns the size of the group with this index when `total` is split into groups of `size`. The last may be smaller.
fn group_size(total: u32, size: u32, index: usize) -> u64 {
    u64::from(total).saturating_sub(index as u64 * u64::from(size)).min(size.into())
}

fn name(number: usize) -> String {
    format!("bench-{number:07}")
}

fn object(number: usize, stamp: &str, payload: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name(number)},
        "data": {"filling": payload, "stamp": stamp},
    })
}

/// Reads one watch until the run ends. If `whole` is set, events that the benchmark did not cause are ignored.
///
/// # Errors
/// Fails if the server ends the watch early or sends an ERROR event.
async fn follow(
    mut body: hyper::body::Incoming,
    recorder: Arc<LatencyRecorder>,
    ended: CancellationToken,
    whole: bool,
) -> Result<()> {
    let mut line = Vec::new();
    loop {
        let frame = tokio::select! {
            () = ended.cancelled() => return Ok(()),
            frame = body.frame() => frame,
        };
        let frame = frame.context("the server closed the watch")??;
        let Some(data) = frame.data_ref() else { continue };
        line.extend_from_slice(data);
        while let Some(end) = line.iter().position(|byte| *byte == b'\n') {
            match parse_stamp(&line[..end]) {
                Some((number, sent)) => recorder.record_arrival(number, sent),
                None if whole => {}
                None => bail!("unexpected watch event: {}", String::from_utf8_lossy(&line[..end.min(200)])),
            }
            line.drain(..=end);
        }
        anyhow::ensure!(line.len() < MAX_EVENT_BYTES, "an event longer than {MAX_EVENT_BYTES} bytes");
    }
}

/// Extracts the number and send time of a write from its watch event.
fn parse_stamp(line: &[u8]) -> Option<(u64, u64)> {
    let at = line.windows(STAMP.len()).position(|window| window == STAMP)? + STAMP.len();
    let rest = &line[at..];
    let text = std::str::from_utf8(&rest[..rest.iter().position(|byte| *byte == b'"')?]).ok()?;
    let (number, sent) = text.split_once('/')?;
    Some((number.parse().ok()?, sent.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_object_has_the_remaining_watchers() {
        assert_eq!([0, 1, 2].map(|object| group_size(25, 10, object)), [10, 10, 5]);
        assert_eq!(group_size(3, 10, 0), 3);
    }

    #[test]
    fn the_write_stamp_is_parsed_from_an_event() {
        let line = br#"{"type":"MODIFIED","object":{"data":{"filling":"x","stamp":"17/2003"}}}"#;
        assert_eq!(parse_stamp(line), Some((17, 2003)));
        assert_eq!(parse_stamp(br#"{"data":{"stamp":"-"}}"#), None);
        assert_eq!(parse_stamp(b"{}"), None);
    }
}
