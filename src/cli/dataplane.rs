//! `hactl dataplane`: the process that serves a node's DNS and Ingress while `hactl run` restarts. See `proxy::dataplane`.

use std::path::PathBuf;

use anyhow::Result;

/// Serve a node's DNS, API forwarder and Ingress; `hactl run` starts it by itself
#[derive(Debug, clap::Args)]
pub struct Dataplane {
    /// The node's data dir
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Kill the running dataplane process instead, as a power failure would; for tests
    #[arg(long)]
    kill: bool,
}

impl Dataplane {
    /// Runs until the process is replaced or stopped.
    pub async fn run(self) -> Result<()> {
        if self.kill {
            return Ok(proxy::dataplane::kill(&self.data_dir).await?);
        }
        tokio::spawn(crate::memory::give_back_code());
        Ok(proxy::dataplane::run(self.data_dir).await?)
    }
}
