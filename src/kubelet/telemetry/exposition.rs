//! Writes the Prometheus text format, for series that end with their pod and so cannot live in the process's recorder.

use std::collections::BTreeSet;
use std::fmt::Write as _;

/// The Prometheus type of a metric that only rises.
pub const COUNTER: &str = "counter";
/// The Prometheus type of a metric that rises and falls.
pub const GAUGE: &str = "gauge";

/// A response in the Prometheus text format that is being built.
#[derive(Default)]
pub struct PrometheusTextBuilder {
    text: String,
    /// The end of every sample's line before the newline: empty, or a space and the timestamp.
    suffix: String,
}

impl PrometheusTextBuilder {
    /// Creates a builder whose samples carry this time, in Unix milliseconds.
    pub fn with_timestamp(at_ms: i64) -> Self {
        Self { text: String::new(), suffix: format!(" {at_ms}") }
    }

    /// Appends one metric with its samples, each given as [`labels`] and value. A metric without samples is omitted.
    pub fn metric(&mut self, name: &str, kind: &str, help: &str, samples: impl IntoIterator<Item = (String, f64)>) {
        self.family(name, kind, help, samples.into_iter().map(|(labels, value)| ("", labels, value)));
    }

    /// Like [`Self::metric`], but each sample begins with a suffix of the name, such as a histogram's `_sum`. Of
    /// samples with the same labels, as of a pod and its terminating predecessor, only the first is written.
    pub fn family(
        &mut self,
        name: &str,
        kind: &str,
        help: &str,
        samples: impl IntoIterator<Item = (&'static str, String, f64)>,
    ) {
        let Self { text, suffix } = self;
        let mut written = BTreeSet::new();
        // Writing to a `String` cannot fail.
        for (part, labels, value) in samples {
            if written.is_empty() {
                let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}");
            }
            let series = if labels.is_empty() { part.to_owned() } else { format!("{part}{{{labels}}}") };
            if !written.contains(&series) {
                let _ = writeln!(text, "{name}{series} {value}{suffix}");
                written.insert(series);
            }
        }
    }

    /// Returns the response.
    pub fn finish(self) -> String {
        self.text
    }
}

/// Formats the labels of a sample, without the braces. They are sorted by name, as Kubernetes writes them.
pub fn labels(pairs: &[(&str, &str)]) -> String {
    let mut pairs = pairs.to_vec();
    pairs.sort_unstable();
    let quoted = |text: &str| text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
    pairs.iter().map(|(name, value)| format!("{name}=\"{}\"", quoted(value))).collect::<Vec<_>>().join(",")
}

/// Returns the samples of a metric that has one value and no labels.
pub fn unlabelled(value: f64) -> [(String, f64); 1] {
    [(String::new(), value)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_escaped_and_no_series_is_repeated() {
        let mut page = PrometheusTextBuilder::with_timestamp(7);
        let series = labels(&[("b", "\"\\\n"), ("a", "")]);
        page.metric("none", GAUGE, "Help.", []);
        page.metric("some", GAUGE, "Help.", [(series.clone(), 1.5), (series, 2.0)]);
        assert_eq!(page.finish(), "# HELP some Help.\n# TYPE some gauge\nsome{a=\"\",b=\"\\\"\\\\\\n\"} 1.5 7\n");
    }
}
