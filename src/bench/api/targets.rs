//! The performance targets of `hactl-bench api`. Each result is marked `good` or `MISSED`, or left
//! unmarked if the load was smaller than the target assumes.

use std::collections::BTreeMap;

use hactl::cli::output::table;
use serde::Serialize;

use super::informer::SyncDurations;
use super::list_forms::ListTime;
use super::requests::READ_OBJECTS;
use crate::memory::{ResidentMemory, mebibytes};
use crate::results::{LoadTestResults, ms};

const STORE_FACTOR: f64 = 1.5;
const MIN_CREATES_PER_S: f64 = 5_000.0;
const MIN_READS_PER_S: f64 = 20_000.0;
const CONNECTIONS: u32 = 64;
const MAX_INFORMER_SYNC_S: f64 = 1.0;
const PODS: u32 = 10_000;
const MAX_WATCH_LATENCY_MS: f64 = 50.0;
const EVENTS_PER_S: u32 = 1000;
/// Minimum fraction of the requested event rate that the load generator must reach for the watch target to be met.
const MIN_LOAD_FRACTION: f64 = 0.95;
const MAX_RESIDENT_BYTES: u64 = 250 << 20;
const DEFINITIONS: u32 = 500;
const MAX_DEFINITIONS_MIB: f64 = 150.0;
const MAX_SERVED_MS: f64 = 200.0;
/// Minimum fraction of the create rate that must remain with the CRDs installed. The rest allows for noise.
const MIN_REMAINING_FRACTION: f64 = 0.9;
/// How many times as fast as on kube-apiserver custom objects must be created.
const REFERENCE_FACTOR: f64 = 3.0;

/// Throughput and latency quantiles of one type of request.
#[derive(Clone, Copy, Debug)]
pub struct BenchRequestStats {
    per_s: f64,
    p50_ms: f64,
    p99_ms: f64,
}

impl BenchRequestStats {
    /// Computes throughput and latency quantiles from the results of a run.
    pub fn from_results(measured: &LoadTestResults) -> Self {
        Self {
            per_s: measured.latencies.len() as f64 / measured.time.as_secs_f64().max(1e-9),
            p50_ms: ms(measured.latencies.value_at_quantile(0.5)),
            p99_ms: ms(measured.latencies.value_at_quantile(0.99)),
        }
    }
}

/// Event rate and latencies of the watch benchmark. Latencies are measured from the write's response, except
/// `from_send_p99_ms`.
#[derive(Clone, Copy, Debug)]
pub struct WatchBenchStats {
    pub requested_per_s: u32,
    pub per_s: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    pub from_send_p99_ms: f64,
}

/// The results of the measurements with CustomResourceDefinitions installed.
#[derive(Clone, Copy, Debug)]
pub struct CustomResourceStats {
    pub definitions: u32,
    /// Median time from sending a definition until every server lists its objects.
    pub served_p50_ms: f64,
    pub served_p99_ms: f64,
    /// The most that the definitions added to the resident memory of any server.
    pub resident_growth: ResidentMemory,
    /// Creates of ConfigMaps.
    pub builtin_creates: BenchRequestStats,
    /// Creates of custom objects with a schema and five CEL rules.
    pub custom_creates: BenchRequestStats,
}

/// All results of one `hactl-bench api` run.
#[derive(Debug, Default)]
pub struct ApiBenchResults {
    pub connections: u32,
    pub creates: Option<BenchRequestStats>,
    /// Creates of ConfigMaps from one connection.
    pub serial_creates: Option<BenchRequestStats>,
    pub pod_creates: Option<BenchRequestStats>,
    pub reads: Option<BenchRequestStats>,
    pub lists: Option<BenchRequestStats>,
    /// LISTs as protobuf, metadata and Table.
    pub list_times: Vec<ListTime>,
    pub store: Option<BenchRequestStats>,
    pub watch: Option<WatchBenchStats>,
    /// Informer sync times, with the resource and the number of objects.
    pub informer: Option<(SyncDurations, String, usize)>,
    /// The highest resident memory of any server, and the number of pods stored.
    pub resident: Option<(ResidentMemory, u32)>,
    pub custom_resources: Option<CustomResourceStats>,
    /// Requests per second of kube-apiserver under the same loads, by their key in the JSON results.
    pub reference_rates: BTreeMap<String, f64>,
}

/// One row of the benchmark's result table: a measured value and its target.
#[derive(Debug, Serialize)]
pub struct BenchResultRow {
    name: String,
    figure: String,
    value: f64,
    aim: String,
    /// Whether the target was met. `None` if the target does not apply to this load.
    #[serde(skip_serializing_if = "Option::is_none")]
    good: Option<bool>,
    note: String,
}

impl BenchResultRow {
    fn new(name: &str, value: f64, figure: String) -> Self {
        Self { name: name.to_owned(), figure, value, aim: String::new(), good: None, note: String::new() }
    }

    fn at_least(mut self, aim: f64, unit: &str, counts: bool) -> Self {
        self.aim = format!(">= {aim:.0}{unit}");
        self.good = counts.then_some(self.value >= aim);
        self
    }

    fn at_most(mut self, aim: f64, unit: &str, counts: bool) -> Self {
        self.aim = format!("<= {}{unit}", (aim * 10.0).round() / 10.0);
        self.good = counts.then_some(self.value <= aim);
        self
    }

    fn note(mut self, note: String) -> Self {
        self.note = note;
        self
    }
}

impl ApiBenchResults {
    /// Compares each result with its target and returns the rows of the result table.
    pub fn rows(&self) -> Vec<BenchResultRow> {
        let full = self.connections >= CONNECTIONS;
        let mut rows = Vec::new();
        if let Some(creates) = self.creates {
            rows.push(self.rate_row("creates", "creates", creates).at_least(MIN_CREATES_PER_S, "/s", full));
            let mut row = BenchResultRow::new("create p99", creates.p99_ms, format!("{:.1} ms", creates.p99_ms));
            if let Some(store) = self.store {
                let own = format!("the store's own: {:.1} ms at {:.0}/s", store.p99_ms, store.per_s);
                row = row.at_most(STORE_FACTOR * store.p99_ms, " ms", true).note(own);
            }
            rows.push(row);
        }
        rows.extend(self.serial_creates.map(|stats| self.rate_row("creates, 1 connection", "serial_creates", stats)));
        rows.extend(self.pod_creates.map(|stats| self.rate_row("pod creates", "pod_creates", stats)));
        if let Some(reads) = self.reads {
            rows.push(self.rate_row("GETs", "reads", reads).at_least(MIN_READS_PER_S, "/s", full));
        }
        rows.extend(self.lists.map(|stats| self.rate_row(&format!("LISTs of {READ_OBJECTS}"), "lists", stats)));
        rows.extend(self.list_times.iter().map(|time| self.list_time_row(time)));
        if let Some((followed, resource, count)) = &self.informer {
            let counts = *count >= PODS as usize && resource == "pods";
            for (name, seconds) in [("informer, list", Some(followed.list_s)), ("informer, watch", followed.watch_s)] {
                let note = format!("{count} {resource}");
                match seconds {
                    Some(seconds) => {
                        let row = BenchResultRow::new(name, seconds, format!("{seconds:.2} s"));
                        rows.push(row.at_most(MAX_INFORMER_SYNC_S, " s", counts).note(note));
                    }
                    None => rows.push(
                        BenchResultRow::new(name, f64::NAN, "-".into()).note("not supported by the server".into()),
                    ),
                }
            }
        }
        if let Some(watch) = self.watch {
            let row = BenchResultRow::new("watch p99", watch.p99_ms, format!("{:.1} ms", watch.p99_ms));
            let mut row =
                row.at_most(MAX_WATCH_LATENCY_MS, " ms", watch.requested_per_s >= EVENTS_PER_S).note(format!(
                    "from the write's response; p50 {:.1} ms; p99 from its request {:.1} ms; {:.0} of {} events/s",
                    watch.p50_ms, watch.from_send_p99_ms, watch.per_s, watch.requested_per_s
                ));
            // The target is missed if the event rate was too low.
            row.good = row.good.map(|good| good && watch.per_s >= MIN_LOAD_FRACTION * f64::from(watch.requested_per_s));
            rows.push(row);
        }
        if let Some((memory, pods)) = self.resident {
            let row = BenchResultRow::new("resident", mebibytes(memory.bytes), memory.to_string());
            let aim = mebibytes(MAX_RESIDENT_BYTES);
            rows.push(row.at_most(aim, " MiB", pods >= PODS).note(format!("with {pods} pods")));
        }
        rows.extend(self.custom_resources.iter().flat_map(|stats| self.custom_resource_rows(stats)));
        rows
    }

    /// Returns the row of a request rate, compared with the reference's result `key` if there is one.
    fn rate_row(&self, name: &str, key: &str, stats: BenchRequestStats) -> BenchResultRow {
        let mut note = format!("p50 {:.1} ms, p99 {:.1} ms", stats.p50_ms, stats.p99_ms);
        if let Some(reference) = self.reference_rates.get(key) {
            note += &format!("; {:.1} times the reference", stats.per_s / reference);
        }
        BenchResultRow::new(name, stats.per_s, format!("{:.0}/s", stats.per_s)).note(note)
    }

    fn list_time_row(&self, time: &ListTime) -> BenchResultRow {
        let millis = time.seconds * 1000.0;
        let row = BenchResultRow::new(&time.name, millis, format!("{millis:.1} ms"));
        match self.reference_rates.get(&time.key) {
            Some(per_s) => row.note(format!("{:.1} times as fast as the reference", time.seconds.recip() / per_s)),
            None => row,
        }
    }

    fn custom_resource_rows(&self, stats: &CustomResourceStats) -> [BenchResultRow; 4] {
        let full = stats.definitions >= DEFINITIONS;
        let count = format!("with {} CRDs", stats.definitions);
        let rate = |name, key, creates: BenchRequestStats, aim: Option<f64>| {
            let mut row = self.rate_row(name, key, creates);
            row.note = format!("{count}; {}", row.note);
            match aim {
                Some(aim) => row.at_least(aim, "/s", full),
                None => row,
            }
        };
        let megabytes = mebibytes(stats.resident_growth.bytes);
        let remaining = self.creates.map(|creates| MIN_REMAINING_FRACTION * creates.per_s);
        let faster = self.reference_rates.get("custom_creates").map(|per_s| REFERENCE_FACTOR * per_s);
        [
            BenchResultRow::new("CRD served p99", stats.served_p99_ms, format!("{:.1} ms", stats.served_p99_ms))
                .at_most(MAX_SERVED_MS, " ms", full)
                .note(format!("from sending its create; p50 {:.1} ms", stats.served_p50_ms)),
            BenchResultRow::new("CRD memory", megabytes, stats.resident_growth.to_string())
                .at_most(MAX_DEFINITIONS_MIB, " MiB", full)
                .note(count.clone()),
            rate("built-in creates", "creates_with_crds", stats.builtin_creates, remaining),
            rate("custom creates", "custom_creates", stats.custom_creates, faster),
        ]
    }
}

/// Formats the result rows as a table with aligned columns.
pub fn format_table(rows: &[BenchResultRow]) -> String {
    let verdict = |row: &BenchResultRow| match row.good {
        Some(true) => "good",
        Some(false) => "MISSED",
        None => "",
    };
    let cells = |row: &BenchResultRow| {
        vec![row.name.clone(), row.figure.clone(), row.aim.clone(), verdict(row).to_owned(), row.note.clone()]
    };
    table(&rows.iter().map(cells).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rate(per_s: f64, p99_ms: f64) -> Option<BenchRequestStats> {
        Some(BenchRequestStats { per_s, p50_ms: 1.0, p99_ms })
    }

    fn watched(asked_per_s: u32, per_s: f64, p99_ms: f64) -> Option<WatchBenchStats> {
        Some(WatchBenchStats { requested_per_s: asked_per_s, per_s, p50_ms: 1.0, p99_ms, from_send_p99_ms: 60.0 })
    }

    fn resident(bytes: u64) -> ResidentMemory {
        ResidentMemory { bytes, anon_bytes: None }
    }

    fn installed(definitions: u32, served_ms: f64, mib: u64, per_s: f64) -> Option<CustomResourceStats> {
        Some(CustomResourceStats {
            definitions,
            served_p50_ms: 1.0,
            served_p99_ms: served_ms,
            resident_growth: resident(mib << 20),
            builtin_creates: rate(per_s, 1.0)?,
            custom_creates: rate(per_s, 1.0)?,
        })
    }

    fn verdicts(found: &ApiBenchResults) -> Vec<(String, Option<bool>)> {
        found.rows().into_iter().map(|row| (row.name, row.good)).collect()
    }

    #[test]
    fn targets_are_met_missed_or_not_applicable() {
        let good = ApiBenchResults {
            connections: 64,
            creates: rate(5_000.0, 15.0),
            reads: rate(20_000.0, 1.0),
            store: rate(9_000.0, 10.0),
            watch: watched(1000, 990.0, 50.0),
            informer: Some((SyncDurations { list_s: 1.0, watch_s: Some(0.5) }, "pods".into(), 10_000)),
            resident: Some((resident(250 << 20), 10_000)),
            custom_resources: installed(500, 200.0, 150, 4_500.0),
            reference_rates: [("custom_creates".to_owned(), 1_500.0)].into(),
            ..ApiBenchResults::default()
        };
        assert!(verdicts(&good).iter().all(|(_, verdict)| *verdict == Some(true)), "{:?}", good.rows());
        let missed = ApiBenchResults {
            connections: 64,
            creates: rate(4_999.0, 15.1),
            reads: rate(19_999.0, 1.0),
            store: rate(9_000.0, 10.0),
            watch: watched(1000, 900.0, 1.0),
            informer: Some((SyncDurations { list_s: 1.01, watch_s: Some(1.5) }, "pods".into(), 10_000)),
            resident: Some((resident((250 << 20) + 1), 10_000)),
            custom_resources: installed(500, 200.1, 151, 4_499.0),
            reference_rates: [("custom_creates".to_owned(), 1_500.0), ("creates".to_owned(), 625.0)].into(),
            ..ApiBenchResults::default()
        };
        assert!(verdicts(&missed).iter().all(|(_, verdict)| *verdict == Some(false)), "{:?}", missed.rows());
        let small = ApiBenchResults {
            connections: 4,
            creates: rate(9_000.0, 1.0),
            reads: rate(90_000.0, 1.0),
            store: None,
            watch: watched(10, 10.0, 1.0),
            informer: Some((SyncDurations { list_s: 0.1, watch_s: None }, "pods".into(), 10)),
            resident: Some((resident(1), 10)),
            custom_resources: installed(3, 1.0, 1, 9_000.0),
            ..ApiBenchResults::default()
        };
        assert!(verdicts(&small).iter().all(|(_, verdict)| verdict.is_none()), "{:?}", small.rows());
        let text = format_table(&missed.rows());
        let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(words.starts_with("creates 4999/s >= 5000/s MISSED p50"), "{text}");
        assert!(words.contains("p99 15.1 ms; 8.0 times the reference create p99"), "{text}");
        assert!(words.contains(" create p99 15.1 ms <= 15 ms MISSED the store's own"), "{text}");
    }
}
