//! `hactl-bench proxy`: measures the overhead of Services and DNS in the node proxy.

use std::time::Duration;

use anyhow::{Result, anyhow};
use daemon::settings::units;
use hactl::cli::output::{ProgressLine, table};

/// Measure the overhead of Services and DNS in an isolated network; needs root but no cluster
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Measure with 1,000 Services
  sudo hactl-bench proxy --services 1000")]
pub struct ProxyBenchArgs {
    /// Number of Services, with ten endpoints each
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=50_000))]
    services: u32,
    /// Duration of each measurement
    #[arg(long, default_value = "3s", value_parser = units::duration)]
    duration: Duration,
}

impl ProxyBenchArgs {
    /// Runs the proxy benchmark and prints each result next to its target.
    pub async fn run(self) -> Result<()> {
        let Self { services, duration } = self;
        let progress = ProgressLine::start("measuring");
        let all = base::task::blocking(move || proxy::bench::run(services, duration))
            .await
            .map_err(|error| anyhow!(error))?;
        progress.done("done");
        let mut rows = Vec::new();
        let mut line =
            |what: &str, figure: String, aim: &str| rows.push(vec![what.to_owned(), figure, format!("aim: {aim}")]);
        let ways = |[direct, through]: [f64; 2], unit: &str| {
            format!("{through:.0} of {direct:.0} {unit} direct: {:.1} %", through / direct * 100.0)
        };
        let [median, longest] = [all.changes.len() / 2, all.changes.len() - 1].map(|at| all.changes[at]);
        let [own, nft] = all.resident_bytes.map(|bytes| bytes / 1_000_000);
        let [least, most] =
            [all.spread.iter().min(), all.spread.iter().max()].map(|count| f64::from(*count.unwrap_or(&0)) / 100.0);
        println!("{services} Services, {} endpoints", services * 10);
        line("first table", format!("{:.2?}", all.first_table), "5 s");
        line("one endpoint changed", format!("median {median:.1?}, longest {longest:.1?}"), "100 ms");
        line("peak memory, with mapped files", format!("{own} MB, and {nft} MB of nft for the first table"), "300 MB");
        line("ClusterIP, bytes", ways(all.bytes_per_s.map(|bytes| bytes / 1e6), "MB/s"), "95 %");
        line("ClusterIP, connects", ways(all.connections_per_s, "a second"), "95 %");
        line("spread", format!("{least} to {most} % for each of {} pods", all.spread.len()), "8.5 to 11.5 %");
        line("DNS", format!("{:.0} a second, p99 {:.2?}", all.dns_queries_per_s, all.dns_latency_p99), "50000, 1 ms");
        print!("{}", table(&rows));
        Ok(())
    }
}
