//! Renders `/metrics/resource`, which metrics-server reads. Does no IO.

use super::snapshot::{NodeStatsSnapshot, unix_seconds};
use crate::runtime::{ContainerStats, label};
use crate::telemetry::exposition::{COUNTER, GAUGE, PrometheusTextBuilder, labels, unlabelled};

/// Renders the response for `/metrics/resource`. Samples carry the time of the measurement, from which metrics-server
/// computes rates.
pub fn render(stats: &NodeStatsSnapshot) -> String {
    let mut containers = Vec::new();
    let mut pods = Vec::new();
    let mut starts = Vec::new();
    for pod in stats.pods.values() {
        pods.push((labels(&[("namespace", &pod.namespace), ("pod", &pod.name)]), pod.total.usage));
        for one in pod.app_containers() {
            let name = one.container.label(label::CONTAINER);
            let series = labels(&[("container", name), ("namespace", &pod.namespace), ("pod", &pod.name)]);
            starts.extend(one.container.started.map(|at| (series.clone(), unix_seconds(at))));
            containers.push((series, one.metrics.usage));
        }
    }
    let node = ContainerStats { cpu: stats.host.cpu_busy, memory_bytes: stats.working_set_bytes(), processes: 0 };
    let mut page = PrometheusTextBuilder::with_timestamp(stats.at.as_millisecond());
    for (subject, usages) in [("container", containers), ("node", vec![(String::new(), node)]), ("pod", pods)] {
        let cpu = usages.iter().map(|(series, usage)| (series.clone(), usage.cpu.as_secs_f64()));
        page.metric(&format!("{subject}_cpu_usage_seconds_total"), COUNTER, "Cumulative CPU time.", cpu);
        let memory = usages.iter().map(|(series, usage)| (series.clone(), usage.memory_bytes as f64));
        page.metric(&format!("{subject}_memory_working_set_bytes"), GAUGE, "Memory that cannot be reclaimed.", memory);
    }
    page.metric("container_start_time_seconds", GAUGE, "Start time of the container, in Unix seconds.", starts);
    page.metric("resource_scrape_error", GAUGE, "1 if the containers could not be measured.", unlabelled(0.0));
    page.finish()
}
