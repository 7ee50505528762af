//! The `hactl-bench` binary: load generators and hollow nodes for the development of hactl. It is not shipped.
//!
//! | Module | Purpose |
//! |---|---|
//! | `flags`, `load`, `results`, `report` | Shared flags, the load generator, latencies, and text or JSON output |
//! | `kv`, `etcd` | Key-value reads and writes on hactl or etcd |
//! | `list`, `watch`, `http` | Lists and watches through the Kubernetes API |
//! | `api` | Client-visible performance of any Kubernetes API server, compared with targets |
//! | `failover` | The gap in accepted writes when the leader of a local cluster is killed |
//! | `fleet`, `nodes`, `scale` | Hollow nodes, alone or filled with pods |
//! | `memory` | Resident memory, with and without mapped files |
//! | `pods` | Pod start latency on a real node |
//! | `proxy`, `schedule` | Services and DNS; the scheduler, in memory and through Raft |

mod api;
mod etcd;
#[cfg(test)]
#[path = "../cli/examples.rs"]
mod examples;
mod failover;
mod flags;
mod fleet;
mod http;
mod kv;
mod list;
mod load;
mod memory;
mod nodes;
mod pods;
mod proxy;
mod report;
mod results;
mod scale;
mod schedule;
mod watch;

use anyhow::Result;
use clap::Parser;

/// Load generators and hollow nodes for the development of hactl
#[derive(Debug, Parser)]
#[command(name = "hactl-bench", version)]
#[command(after_help = "Examples:
  # Measure the Kubernetes API of the current cluster
  hactl-bench api")]
enum BenchCommand {
    Put(kv::KvPutArgs),
    Get(kv::KvGetArgs),
    EtcdPut(etcd::EtcdPutArgs),
    EtcdGet(etcd::EtcdGetArgs),
    List(list::ListBenchArgs),
    Watch(watch::WatchBenchArgs),
    Api(api::ApiBenchArgs),
    Failover(failover::FailoverBenchArgs),
    Nodes(nodes::NodesBenchArgs),
    Scale(scale::ScaleBenchArgs),
    Pods(pods::PodsBenchArgs),
    Proxy(proxy::ProxyBenchArgs),
    Schedule(schedule::SchedulerBenchArgs),
}

impl BenchCommand {
    /// Runs the selected benchmark.
    async fn run(self) -> Result<()> {
        hactl::cli::warn_if_unoptimized();
        match self {
            BenchCommand::Put(command) => command.run().await,
            BenchCommand::Get(command) => command.run().await,
            BenchCommand::EtcdPut(command) => command.run().await,
            BenchCommand::EtcdGet(command) => command.run().await,
            BenchCommand::List(command) => command.run().await,
            BenchCommand::Watch(command) => command.run().await,
            BenchCommand::Api(command) => command.run().await,
            BenchCommand::Failover(command) => command.run().await,
            BenchCommand::Nodes(command) => command.run().await,
            BenchCommand::Scale(command) => command.run().await,
            BenchCommand::Pods(command) => command.run().await,
            BenchCommand::Proxy(command) => command.run().await,
            BenchCommand::Schedule(command) => command.run().await,
        }
    }
}

fn main() -> std::process::ExitCode {
    hactl::run_command(Box::pin(BenchCommand::parse().run()))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_consistent() {
        super::BenchCommand::command().debug_assert();
    }

    #[test]
    fn every_command_has_examples_that_parse() {
        super::examples::assert_valid(&super::BenchCommand::command());
    }
}
