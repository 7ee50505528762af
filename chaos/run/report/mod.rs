//! The report of a chaos run: an HTML page for people, JSON for programs, and one JSON line per operation.

mod chart;
mod html;

use std::fmt::Write as _;
use std::io::Write as _;
use std::path::Path;

use anyhow::{Context, Result};
use serde::Serialize;

use super::checkers::{self, Verdict};
use super::history::{History, LeadershipStatus, Micros, Operation, Outcome, RecordedFault};
use super::sequence;

/// Time without an accepted write above which the cluster counts as unavailable, in microseconds.
const OUTAGE_THRESHOLD_US: Micros = 500_000;
/// Width of the time buckets in the charts, in microseconds.
const BUCKET_US: Micros = 1_000_000;

/// The scenario, target and seed of a run, shown at the top of its report.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ReportHeader {
    pub scenario: String,
    pub about: String,
    pub target: String,
    pub seed: u64,
    pub masters: Vec<String>,
    pub nodes: usize,
    /// Name and description of each nemesis.
    pub nemeses: Vec<(String, String)>,
    pub workloads: Vec<(String, String)>,
    /// The command line that repeats the run.
    pub repeat: String,
}

/// Request counts and latencies during one second of a run.
#[derive(Clone, Debug, Default, Serialize)]
pub struct RequestStats {
    pub answered: usize,
    pub refused: usize,
    pub failed: usize,
    pub unknown: usize,
    /// Median latency of the successful requests, in microseconds, or 0 if there were none.
    pub p50: Micros,
    pub p99: Micros,
}

/// The time without accepted writes around a fault that affected the leader.
#[derive(Clone, Debug, Serialize)]
pub struct WriteUnavailabilityWindow {
    pub nemesis: &'static str,
    pub what: String,
    pub at: Micros,
    /// Time between two consecutive accepted writes, or `None` if no later write was accepted.
    pub gap: Option<Micros>,
}

/// Request counts, latency and availability over a whole run.
#[derive(Clone, Debug, Default, Serialize)]
pub struct RunStatistics {
    pub operations: usize,
    pub acknowledged_writes: usize,
    pub answered_reads: usize,
    pub refused: usize,
    pub failed: usize,
    pub unknown: usize,
    pub writes_per_second: f64,
    pub p50: Micros,
    pub p99: Micros,
    /// The longest time without an accepted write during the fault phase.
    pub longest_gap: Micros,
    /// Percentage of the fault phase that was not part of an outage.
    pub available: f64,
    pub leader_changes: usize,
    pub moves_of_followers: usize,
}

/// The results of a chaos run: checker verdicts, statistics, faults and leadership.
#[derive(Debug, Serialize)]
pub struct Report {
    pub title: ReportHeader,
    pub verdicts: Vec<Verdict>,
    pub figures: RunStatistics,
    pub gaps: Vec<WriteUnavailabilityWindow>,
    pub faults: Vec<RecordedFault>,
    #[serde(rename = "seats")]
    pub leadership: Vec<LeadershipStatus>,
    pub moments: Vec<RequestStats>,
    pub faults_from: Micros,
    pub healed: Micros,
    pub ended: Micros,
    #[serde(skip)]
    operations: Vec<Operation>,
    /// The rest of the recorded data: watch events, pod observations and the final state.
    #[serde(skip)]
    record: History,
}

/// Returns the quantile `part` (0 to 1) of sorted values by the nearest-rank method, or 0 if there are none.
pub fn quantile(sorted: &[Micros], part: f64) -> Micros {
    let rank = (part * sorted.len() as f64).ceil() as usize;
    sorted.get(rank.saturating_sub(1)).copied().unwrap_or_default()
}

/// Returns the end times of the acknowledged writes, sorted.
fn write_ack_times(operations: &[Operation]) -> Vec<Micros> {
    let mut ends: Vec<Micros> =
        operations.iter().filter(|one| one.is_acknowledged_write()).filter_map(|one| one.ended).collect();
    ends.sort_unstable();
    ends
}

/// A write gap is attributed to a fault if it begins within this many microseconds of it.
const GAP_ATTRIBUTION_WINDOW_US: Micros = 2_000_000;

/// Returns the longest gap between consecutive accepted writes that a fault at time `at` may have caused, or `None` if
/// no later write was accepted.
pub fn gap_at(operations: &[Operation], at: Micros) -> Option<Micros> {
    let ends = write_ack_times(operations);
    let near = ends.windows(2).filter(|pair| pair[1] > at && pair[0] < at + GAP_ATTRIBUTION_WINDOW_US);
    near.map(|pair| pair[1] - pair[0]).max()
}

fn per_second_stats(record: &History) -> Vec<RequestStats> {
    let count = usize::try_from(record.ended / BUCKET_US + 1).unwrap_or(1);
    let mut moments = vec![RequestStats::default(); count];
    let mut times: Vec<Vec<Micros>> = vec![Vec::new(); count];
    for one in &record.operations {
        let Some(ended) = one.ended else { continue };
        let at = usize::try_from(ended / BUCKET_US).unwrap_or(usize::MAX);
        let Some(moment) = moments.get_mut(at) else { continue };
        match &one.outcome {
            Outcome::Rejected(_) => moment.refused += 1,
            Outcome::Failed(_) => moment.failed += 1,
            Outcome::Unknown(_) => moment.unknown += 1,
            _ => {
                moment.answered += 1;
                times[at].push(ended - one.begun);
            }
        }
    }
    for (moment, times) in moments.iter_mut().zip(&mut times) {
        times.sort_unstable();
        (moment.p50, moment.p99) = (quantile(times, 0.5), quantile(times, 0.99));
    }
    moments
}

/// Returns the times at which a different master became leader.
pub fn leader_changes(samples: &[LeadershipStatus]) -> Vec<Micros> {
    let mut last: Option<(&str, u64)> = None;
    let mut changes = Vec::new();
    for sample in samples.iter().filter(|sample| sample.leads) {
        if last.is_some_and(|(master, term)| term < sample.term && master != sample.master) {
            changes.push(sample.at);
        }
        if last.is_none_or(|(_, term)| term < sample.term) {
            last = Some((&sample.master, sample.term));
        }
    }
    changes
}

fn compute_statistics(record: &History) -> RunStatistics {
    let operations = &record.operations;
    let ends = write_ack_times(operations);
    let count = |check: &dyn Fn(&Operation) -> bool| operations.iter().filter(|one| check(one)).count();
    let mut times: Vec<Micros> =
        operations.iter().filter(|one| one.outcome.is_ok()).filter_map(|one| Some(one.ended? - one.begun)).collect();
    times.sort_unstable();
    let from = record.faults_from;
    let to = record.healed.max(record.faults_from);
    let inside = ends.iter().copied().filter(|end| (from..to).contains(end));
    let edges: Vec<Micros> = std::iter::once(from).chain(inside).chain(std::iter::once(to)).collect();
    let gaps: Vec<Micros> = edges.windows(2).map(|pair| pair[1] - pair[0]).collect();
    let out: Micros = gaps.iter().filter(|gap| **gap > OUTAGE_THRESHOLD_US).sum();
    let time = (to - from).max(1) as f64;
    RunStatistics {
        operations: operations.len(),
        acknowledged_writes: ends.len(),
        answered_reads: count(&|one| !one.call.is_write() && one.outcome.is_ok()),
        refused: count(&|one| matches!(one.outcome, Outcome::Rejected(_))),
        failed: count(&|one| matches!(one.outcome, Outcome::Failed(_))),
        unknown: count(&Operation::is_unknown),
        writes_per_second: ends.len() as f64 / (record.ended.max(1) as f64 / 1e6),
        p50: quantile(&times, 0.5),
        p99: quantile(&times, 0.99),
        longest_gap: gaps.into_iter().max().unwrap_or_default(),
        available: 100.0 * (1.0 - out as f64 / time),
        leader_changes: leader_changes(&record.leadership).len(),
        moves_of_followers: record.followers.values().map(|one| one.moves).sum(),
    }
}

/// Formats a duration for people, such as `730 ms` or `1.2 s`.
pub fn format_micros(micros: Micros) -> String {
    match micros {
        0..1_000 => format!("{micros} µs"),
        1_000..10_000 => format!("{:.1} ms", micros as f64 / 1e3),
        10_000..1_000_000 => format!("{} ms", micros / 1_000),
        _ => format!("{:.1} s", micros as f64 / 1e6),
    }
}

impl Report {
    /// Runs all checkers on the record and computes the statistics.
    pub fn new(title: ReportHeader, mut record: History) -> Self {
        let verdicts = checkers::check_all(&record);
        let hits = record.faults.iter().filter(|fault| fault.leader);
        let gaps = hits
            .map(|fault| WriteUnavailabilityWindow {
                nemesis: fault.nemesis,
                what: fault.what.clone(),
                at: fault.begun,
                gap: gap_at(&record.operations, fault.begun),
            })
            .collect();
        Self {
            title,
            verdicts,
            figures: compute_statistics(&record),
            gaps,
            moments: per_second_stats(&record),
            faults: record.faults.clone(),
            leadership: record.leadership.clone(),
            faults_from: record.faults_from,
            healed: record.healed,
            ended: record.ended,
            operations: std::mem::take(&mut record.operations),
            record,
        }
    }

    /// Returns whether every checker passed.
    pub fn passed(&self) -> bool {
        self.verdicts.iter().all(Verdict::passed)
    }

    /// Returns whether any checker found a violation.
    pub fn has_violations(&self) -> bool {
        self.verdicts.iter().any(Verdict::has_violations)
    }

    /// Writes `report.json`, `report.html`, `record.json` and `history.jsonl` into `directory`.
    ///
    /// # Errors
    /// Fails if a file cannot be written.
    pub fn write(&self, directory: &Path) -> Result<()> {
        let write = |name: &str, text: &[u8]| {
            let path = directory.join(name);
            std::fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))
        };
        write("report.json", &serde_json::to_vec_pretty(self)?)?;
        write("report.html", html::page(self).as_bytes())?;
        write("record.json", &serde_json::to_vec(&self.record)?)?;
        let path = directory.join("history.jsonl");
        let mut history = std::io::BufWriter::new(std::fs::File::create(&path)?);
        for one in &self.operations {
            serde_json::to_writer(&mut history, one)?;
            history.write_all(b"\n")?;
        }
        history.flush().with_context(|| format!("cannot write {}", path.display()))
    }

    /// Returns a plain-text summary for the terminal, without the checkers that do not apply to the run.
    pub fn summary(&self) -> String {
        let figures = &self.figures;
        let mut text = String::new();
        for verdict in &self.verdicts {
            let word = if verdict.has_violations() {
                "BROKEN"
            } else if !verdict.passed() {
                "UNKNOWN"
            } else if verdict.checked == 0 {
                continue;
            } else {
                "holds"
            };
            let _ = writeln!(text, "{word:<7} {} ({} {})", verdict.checker, verdict.checked, verdict.unit);
            for what in verdict.broken.iter().chain(&verdict.unknown) {
                let _ = writeln!(text, "        {what}");
            }
        }
        let _ = writeln!(
            text,
            "{} faults; {} calls, {} writes acknowledged, {} rejected, {} failed, {} unknown; p50 {}, p99 {}",
            self.faults.len(),
            figures.operations,
            figures.acknowledged_writes,
            figures.refused,
            figures.failed,
            figures.unknown,
            format_micros(figures.p50),
            format_micros(figures.p99)
        );
        let _ = writeln!(
            text,
            "available {:.2} % of the time with faults; longest without an accepted write {}; {} changes of leader",
            figures.available,
            format_micros(figures.longest_gap),
            figures.leader_changes
        );
        if !self.record.steps.is_empty() {
            text.push('\n');
            text.push_str(&sequence::table(&self.record.steps));
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::history::ClientRequest;

    fn write(begun: Micros, ended: Micros, outcome: Outcome) -> Operation {
        Operation {
            workload: "set",
            client: "c".into(),
            on: "m".into(),
            object: "o".into(),
            call: ClientRequest::Create("x".into()),
            begun,
            ended: Some(ended),
            outcome,
        }
    }

    fn record() -> History {
        let done = || Outcome::Done(1);
        let operations = vec![
            write(0, 1_000, done()),
            // In flight when the fault was injected; the response came later.
            write(900_000, 1_100_000, done()),
            write(1_050_000, 1_200_000, Outcome::Failed("no".into())),
            write(1_300_000, 2_100_000, done()),
            write(2_200_000, 2_300_000, Outcome::Unknown("lost".into())),
        ];
        History { operations, faults_from: 500_000, healed: 2_500_000, ended: 3_000_000, ..History::default() }
    }

    #[test]
    fn a_gap_runs_from_one_accepted_write_to_the_next() {
        let mut operations = record().operations;
        assert_eq!(gap_at(&operations, 1_100_000), Some(1_000_000));
        assert_eq!(gap_at(&operations, 2_150_000), None);
        // A write accepted just before the fault took effect does not hide the gap, and a later gap belongs to another
        // fault.
        operations.push(write(1_105_000, 1_110_000, Outcome::Done(1)));
        for ended in [2_600_000, 3_200_000, 9_100_000] {
            operations.push(write(ended - 10_000, ended, Outcome::Done(1)));
        }
        assert_eq!(gap_at(&operations, 1_100_000), Some(990_000));
    }

    #[test]
    fn statistics_and_per_second_counts_are_computed() {
        let record = record();
        let figures = compute_statistics(&record);
        assert_eq!((figures.acknowledged_writes, figures.failed, figures.unknown), (3, 1, 1));
        assert_eq!(figures.longest_gap, 1_000_000);
        // 0.5 to 1.1 s and 1.1 to 2.1 s were outages, 0.4 s was not.
        assert!((figures.available - 20.0).abs() < 0.01, "{}", figures.available);
        let moments = per_second_stats(&record);
        assert_eq!(moments.iter().map(|moment| moment.answered).collect::<Vec<_>>(), [1, 1, 1, 0]);
        assert_eq!((moments[1].failed, moments[2].unknown, moments[2].p50), (1, 1, 800_000));
    }

    #[test]
    fn changes_of_leader_are_counted_by_term() {
        let sample =
            |master: &str, term| LeadershipStatus { at: 0, master: master.into(), reachable: true, leads: true, term };
        assert_eq!(
            leader_changes(&[
                sample("a", 1),
                sample("a", 1),
                sample("b", 2),
                sample("a", 1),
                sample("b", 3),
                sample("a", 4)
            ])
            .len(),
            2
        );
    }

    #[test]
    fn an_inconclusive_check_neither_passes_nor_is_a_violation() {
        let crowd = (0..200).map(|number| Operation {
            workload: "registers",
            object: "r".into(),
            call: ClientRequest::Write(number.to_string()),
            ..write(0, 1_000, Outcome::Done(number))
        });
        let report = Report::new(ReportHeader::default(), History { operations: crowd.collect(), ..record() });
        assert!(!report.passed() && !report.has_violations());
        assert!(report.summary().contains("UNKNOWN registers are linearizable"), "{}", report.summary());
        let page = html::page(&report);
        assert!(page.contains("? unknown") && page.contains("given up") && !page.contains("✗"), "{page}");
        let json = serde_json::to_value(&report).expect("JSON");
        assert_eq!(json["verdicts"][0]["unknown"].as_array().map(Vec::len), Some(1));
    }

    #[test]
    fn all_report_files_are_written() {
        let dir = tempfile::tempdir().expect("dir");
        let report = Report::new(ReportHeader { scenario: "s<1>".into(), ..ReportHeader::default() }, record());
        report.write(dir.path()).expect("written");
        let page = std::fs::read_to_string(dir.path().join("report.html")).expect("page");
        assert!(page.contains("s&lt;1&gt;") && !page.contains("s<1>"), "words are escaped");
        assert!(
            !page.contains("http://") && !page.contains("https://") && !page.contains("src="),
            "nothing is fetched"
        );
        let json = std::fs::read(dir.path().join("report.json")).expect("json");
        let json: serde_json::Value = serde_json::from_slice(&json).expect("JSON");
        assert_eq!(json["figures"]["acknowledged_writes"], 3);
        let history = std::fs::read_to_string(dir.path().join("history.jsonl")).expect("history");
        assert_eq!(history.lines().count(), 5);
    }
}
