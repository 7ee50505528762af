//! `hactl bench …`: benchmarks for a running cluster, and for etcd as a baseline. `hactl-bench` has the other
//! benchmarks, and uses the public modules.
//!
//! | Module | Purpose |
//! |---|---|
//! | `options`, `load`, `report` | Shared flags, the load generator, and text or JSON output |
//! | `kv`, `session`, `etcd` | Key-value reads and writes on hactl or etcd |
//! | `failover`, `writer` | Write downtime when the leader is killed |

pub mod etcd;
pub mod failover;
pub mod kv;
pub mod load;
pub mod options;
pub mod report;

use anyhow::Result;

/// The subcommands of `hactl bench`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum BenchCommand {
    Put(kv::KvPutArgs),
    Get(kv::KvGetArgs),
    Failover(failover::FailoverBenchArgs),
    EtcdPut(etcd::EtcdPutArgs),
    EtcdGet(etcd::EtcdGetArgs),
}

impl BenchCommand {
    /// Runs the selected benchmark.
    pub async fn run(self) -> Result<()> {
        match self {
            BenchCommand::Put(command) => command.run().await,
            BenchCommand::Get(command) => command.run().await,
            BenchCommand::Failover(command) => command.run().await,
            BenchCommand::EtcdPut(command) => command.run().await,
            BenchCommand::EtcdGet(command) => command.run().await,
        }
    }
}
