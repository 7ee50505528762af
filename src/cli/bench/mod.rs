//! `hactl bench …`: benchmarks for a running cluster, and for etcd as a baseline.
//!
//! | Module | Purpose |
//! |---|---|
//! | `options`, `load`, `report` | Shared flags, the load generator, and text or JSON output |
//! | `kv`, `session`, `etcd` | Key-value reads and writes on hactl or etcd |
//! | `list`, `watch`, `http` | Lists and watches through the Kubernetes API |
//! | `api` | Client-visible performance of any Kubernetes API server, compared with targets |
//! | `fleet`, `nodes`, `scale` | Hollow nodes, alone or filled with pods |
//! | `pods` | Pod start latency on a real node |
//! | `proxy`, `schedule` | Services and DNS; the scheduler, in memory and through Raft |
//! | `failover`, `writer` | Write downtime when the leader is killed |

mod api;
mod etcd;
pub(crate) mod failover;
mod fleet;
mod http;
pub(crate) mod kv;
mod list;
mod load;
mod nodes;
mod options;
mod pods;
mod proxy;
mod report;
mod scale;
mod schedule;
mod watch;

use anyhow::Result;

/// The subcommands of `hactl bench`.
#[derive(Debug, clap::Subcommand)]
pub enum BenchCommand {
    Put(kv::KvPutBenchArgs),
    Get(kv::KvGetBenchArgs),
    List(list::ListBenchArgs),
    Watch(watch::WatchBenchArgs),
    Api(api::ApiBenchArgs),
    Nodes(nodes::HollowNodesBenchArgs),
    Scale(scale::ScaleBenchArgs),
    Pods(pods::PodStartupBenchArgs),
    Proxy(proxy::ProxyBenchArgs),
    Schedule(schedule::SchedulerBenchArgs),
    Failover(failover::FailoverBenchArgs),
    EtcdPut(etcd::EtcdPutBenchArgs),
    EtcdGet(etcd::EtcdGetBenchArgs),
}

impl BenchCommand {
    /// Runs the selected benchmark.
    pub async fn run(self) -> Result<()> {
        match self {
            BenchCommand::Put(command) => command.run().await,
            BenchCommand::Get(command) => command.run().await,
            BenchCommand::List(command) => command.run().await,
            BenchCommand::Watch(command) => command.run().await,
            BenchCommand::Api(command) => command.run().await,
            BenchCommand::Nodes(command) => command.run().await,
            BenchCommand::Scale(command) => command.run().await,
            BenchCommand::Pods(command) => command.run().await,
            BenchCommand::Proxy(command) => command.run().await,
            BenchCommand::Schedule(command) => command.run().await,
            BenchCommand::Failover(command) => command.run().await,
            BenchCommand::EtcdPut(command) => command.run().await,
            BenchCommand::EtcdGet(command) => command.run().await,
        }
    }
}
