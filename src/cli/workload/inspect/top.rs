//! `hactl top`: prints the latest CPU and memory usage of nodes and pods from the metrics API.

use anyhow::{Context, Result};
use serde_json::{Value, json};

use super::get::render;
use crate::cli::output::note;
use crate::cli::workload::client::{ConfigFlags, percent_encode, read};

const METRICS: &str = "/apis/metrics.k8s.io/v1beta1";

/// The subcommands of `hactl top`.
#[derive(Debug, clap::Subcommand)]
pub enum TopCommand {
    Nodes(TopNodesArgs),
    Pods(TopPodsArgs),
}

/// Show the CPU and memory usage of nodes
#[derive(Debug, clap::Args)]
#[command(visible_aliases = ["node", "no"])]
#[command(after_help = "Examples:
  # List the nodes, the busiest first
  hactl top nodes --sort-by cpu")]
pub struct TopNodesArgs {
    /// Only this node
    #[arg(value_name = "NAME", conflicts_with = "selector")]
    name: Option<String>,
    #[command(flatten)]
    common: TopFlags,
}

/// Show the CPU and memory usage of pods
#[derive(Debug, clap::Args)]
#[command(visible_aliases = ["pod", "po"])]
#[command(after_help = "Examples:
  # List the pods of all namespaces, the largest first
  hactl top pods -A --sort-by memory")]
pub struct TopPodsArgs {
    /// Only this pod
    #[arg(value_name = "NAME", conflicts_with_all = ["selector", "all_namespaces"])]
    name: Option<String>,
    /// List across all namespaces
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Print one line per container
    #[arg(long)]
    containers: bool,
    /// Print a last line with the totals
    #[arg(long)]
    sum: bool,
    #[command(flatten)]
    common: TopFlags,
}

#[derive(Debug, clap::Args)]
struct TopFlags {
    /// Show only objects with these labels
    #[arg(short = 'l', long, value_name = "SELECTOR")]
    selector: Option<String>,
    /// Sort by this resource, largest first
    #[arg(long, value_name = "BY", value_parser = ["cpu", "memory"])]
    sort_by: Option<String>,
    /// Do not print column headers
    #[arg(long)]
    no_headers: bool,
    #[command(flatten)]
    scope: ConfigFlags,
}

/// An amount of CPU in millicores and of memory in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct CpuAndMemory {
    cpu: i64,
    memory: i64,
}

/// One row of `hactl top` output: the name columns and the usage.
struct TopOutputRow {
    name_cells: Vec<String>,
    used: Option<CpuAndMemory>,
    /// The node's allocatable resources. If `None`, no percentages are shown.
    allocatable: Option<CpuAndMemory>,
}

impl TopCommand {
    /// Runs the selected `hactl top` subcommand.
    pub async fn run(self) -> Result<()> {
        match self {
            Self::Nodes(command) => command.run().await,
            Self::Pods(command) => command.run().await,
        }
    }
}

impl TopFlags {
    fn query(&self) -> String {
        self.selector
            .as_ref()
            .map_or_else(String::new, |selector| format!("?labelSelector={}", percent_encode(selector)))
    }

    /// Sorts and prints the rows. If `sum` is set, the totals follow as the last row.
    fn print(&self, columns: &[&str], mut rows: Vec<TopOutputRow>, sum: bool) {
        match self.sort_by.as_deref() {
            Some("cpu") => rows.sort_by_key(|row| std::cmp::Reverse(row.used.map(|used| used.cpu))),
            Some(_) => rows.sort_by_key(|row| std::cmp::Reverse(row.used.map(|used| used.memory))),
            None => {}
        }
        if sum {
            let all = total(rows.iter().filter_map(|row| row.used));
            let blank = rows.first().map_or(1, |row| row.name_cells.len());
            rows.push(TopOutputRow { name_cells: vec![String::new(); blank], used: Some(all), allocatable: None });
        }
        print!("{}", text(columns, &rows, !self.no_headers));
    }
}

impl TopNodesArgs {
    async fn run(self) -> Result<()> {
        let client = self.common.scope.client().await?;
        let query = self.common.query();
        let name = self.name.as_deref();
        let path = |prefix: &str| match name {
            Some(name) => format!("{prefix}/nodes/{name}"),
            None => format!("{prefix}/nodes{query}"),
        };
        let metrics = items(read(&client, &path(METRICS)).await.context("cannot get node metrics")?);
        let nodes = items(read(&client, &path("/api/v1")).await?);
        if nodes.is_empty() {
            note("No resources found");
            return Ok(());
        }
        let row = |node: &Value| {
            let name = node["metadata"]["name"].as_str().unwrap_or_default();
            let node_metrics = metrics.iter().find(|node_metrics| node_metrics["metadata"]["name"] == name);
            TopOutputRow {
                name_cells: vec![name.to_owned()],
                used: node_metrics.map(|node_metrics| used(&node_metrics["usage"])),
                allocatable: Some(used(&node["status"]["allocatable"])),
            }
        };
        let columns = ["NAME", "CPU(cores)", "CPU(%)", "MEMORY(bytes)", "MEMORY(%)"];
        self.common.print(&columns, nodes.iter().map(row).collect(), false);
        Ok(())
    }
}

impl TopPodsArgs {
    async fn run(self) -> Result<()> {
        let client = self.common.scope.client().await?;
        let namespace = self.common.scope.namespace(&client);
        let path = match (&self.name, self.all_namespaces) {
            (Some(name), _) => format!("{METRICS}/namespaces/{namespace}/pods/{name}"),
            (None, true) => format!("{METRICS}/pods{}", self.common.query()),
            (None, false) => format!("{METRICS}/namespaces/{namespace}/pods{}", self.common.query()),
        };
        let metrics = items(read(&client, &path).await.context("cannot get pod metrics")?);
        if metrics.is_empty() {
            match self.all_namespaces {
                true => note("No resources found"),
                false => note(format!("No resources found in {namespace} namespace.")),
            }
            return Ok(());
        }
        let rows: Vec<TopOutputRow> = metrics.iter().flat_map(|pod| self.rows(pod)).collect();
        let mut columns = vec!["NAME", "CPU(cores)", "MEMORY(bytes)"];
        if self.containers {
            columns.splice(0..1, ["POD", "NAME"]);
        }
        if self.all_namespaces {
            columns.insert(0, "NAMESPACE");
        }
        self.common.print(&columns, rows, self.sum);
        Ok(())
    }

    fn rows(&self, pod: &Value) -> Vec<TopOutputRow> {
        let name = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let mut first = vec![name(&pod["metadata"]["name"])];
        if self.all_namespaces {
            first.insert(0, name(&pod["metadata"]["namespace"]));
        }
        let containers = pod["containers"].as_array().map_or(&[][..], Vec::as_slice);
        if !self.containers {
            let all = total(containers.iter().map(|container| used(&container["usage"])));
            return vec![TopOutputRow { name_cells: first, used: Some(all), allocatable: None }];
        }
        let row = |container: &Value| {
            let first = first.iter().cloned().chain([name(&container["name"])]).collect();
            TopOutputRow { name_cells: first, used: Some(used(&container["usage"])), allocatable: None }
        };
        containers.iter().map(row).collect()
    }
}

/// Returns the items of a list response, or the response itself if it is a single object.
fn items(response: Value) -> Vec<Value> {
    match response.get("items") {
        Some(items) => items.as_array().cloned().unwrap_or_default(),
        None => vec![response],
    }
}

fn used(amounts: &Value) -> CpuAndMemory {
    let text = |name: &str| amounts[name].as_str().unwrap_or("0").to_owned();
    CpuAndMemory { cpu: objects::quantity::milli(&text("cpu")), memory: objects::quantity::value(&text("memory")) }
}

fn total(all: impl Iterator<Item = CpuAndMemory>) -> CpuAndMemory {
    all.fold(CpuAndMemory::default(), |sum, one| CpuAndMemory {
        cpu: sum.cpu.saturating_add(one.cpu),
        memory: sum.memory.saturating_add(one.memory),
    })
}

/// Formats usage rows as kubectl does: `100m`, `10%`, `500Mi`, `25%`.
fn text(columns: &[&str], rows: &[TopOutputRow], header: bool) -> String {
    let amount = |used: Option<CpuAndMemory>, allocatable: Option<CpuAndMemory>| -> Vec<String> {
        let cells = match used {
            Some(used) => [format!("{}m", used.cpu), format!("{}Mi", used.memory / (1 << 20))],
            None => ["<unknown>".to_owned(), "<unknown>".to_owned()],
        };
        let share = |part: Option<i64>, whole: i64| match part {
            Some(part) if whole > 0 => format!("{}%", i128::from(part) * 100 / i128::from(whole)),
            _ => "<unknown>".to_owned(),
        };
        let [cpu, memory] = cells;
        match allocatable {
            None => vec![cpu, memory],
            Some(allocatable) => {
                let shares = [
                    share(used.map(|used| used.cpu), allocatable.cpu),
                    share(used.map(|used| used.memory), allocatable.memory),
                ];
                let [of_cpu, of_memory] = shares;
                vec![cpu, of_cpu, memory, of_memory]
            }
        }
    };
    let cells = |row: &TopOutputRow| [row.name_cells.clone(), amount(row.used, row.allocatable)].concat();
    let table = json!({
        "columnDefinitions": columns.iter().map(|name| json!({"name": name})).collect::<Vec<_>>(),
        "rows": rows.iter().map(|row| json!({"cells": cells(row)})).collect::<Vec<_>>(),
    });
    let text = render(&table, false, false, None, header);
    // Column headers are upper case, but their units are not.
    text.replacen("(CORES)", "(cores)", 1).replacen("(BYTES)", "(bytes)", 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_are_printed_as_kubectl_does() {
        let amounts = used(&json!({"cpu": "123456789n", "memory": "524288Ki"}));
        assert_eq!(amounts, CpuAndMemory { cpu: 124, memory: 512 << 20 });
        let allocatable = Some(used(&json!({"cpu": "2", "memory": "1Gi"})));
        let row = |name: &str, used| TopOutputRow { name_cells: vec![name.to_owned()], used, allocatable };
        let columns = ["NAME", "CPU(cores)", "CPU(%)", "MEMORY(bytes)", "MEMORY(%)"];
        assert_eq!(
            text(&columns, &[row("n1", Some(amounts)), row("n2", None)], true),
            "NAME   CPU(cores)   CPU(%)      MEMORY(bytes)   MEMORY(%)\n\
             n1     124m         6%          512Mi           50%\n\
             n2     <unknown>    <unknown>   <unknown>       <unknown>\n"
        );
        let pod = TopOutputRow {
            name_cells: vec!["a".to_owned()],
            used: Some(total([amounts, amounts].into_iter())),
            allocatable: None,
        };
        assert_eq!(text(&["NAME", "CPU(cores)", "MEMORY(bytes)"], &[pod], false), "a     248m   1024Mi\n");
    }
}
