//! `hactl dataplane`: the process that serves a node's DNS and Ingress while `hactl run` restarts. See `proxy::dataplane`.

use std::path::PathBuf;

use anyhow::Result;

/// Serve a node's DNS, API forwarder and Ingress; started automatically by `hactl run`
#[derive(Debug, clap::Args)]
pub struct DataplaneArgs {
    /// The node's data dir
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Kill the running dataplane process instead, as a power failure would; for tests
    #[arg(long)]
    kill: bool,
}

impl DataplaneArgs {
    /// Runs until the process is replaced or stopped.
    pub async fn run(self) -> Result<()> {
        if self.kill {
            return Ok(proxy::dataplane::kill(&self.data_dir).await?);
        }
        tokio::spawn(crate::memory::release_code_pages());
        Ok(proxy::dataplane::run(self.data_dir).await?)
    }
}
