//! The cloud agent on a node. It reads the instance's name and termination notices from the metadata server, and
//! responds to load balancer health checks until a notice arrives. It needs no credentials.

use std::sync::Arc;
use std::time::Duration;

use base::command::Command;
use control::cloud_resources::model::HEALTH_PORT;
use tokio::net::TcpListener;
use tokio::sync::Notify;

use crate::providers;

/// Interval between polls for a termination notice. The shortest notice period of any provider is 30 s.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const NFT_TIMEOUT: Duration = Duration::from_secs(60);
/// nftables commands that block pods from reading user data and the instance identity. Port 53 stays open because
/// Google's DNS resolver has the same address.
const BLOCK_METADATA_RULES: &str = "add table ip hactl-metadata; \
    add chain ip hactl-metadata pods { type filter hook forward priority -10; }; \
    flush table ip hactl-metadata; \
    add rule ip hactl-metadata pods ip daddr { 169.254.169.254, 168.63.129.16 } tcp dport != 53 reject";

/// Runs the agent until the future is dropped. Notifies `interrupted` repeatedly while a termination notice is present.
pub async fn run(provider: String, interrupted: Arc<Notify>) {
    if let Err(error) = Command::new("nft", NFT_TIMEOUT).arg(BLOCK_METADATA_RULES).run().await {
        tracing::error!(%error, "failed to block pod access to the metadata server");
    }
    let metadata = providers::metadata_client(&provider);
    let wait_for_notice = async || {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let Some(metadata) = &metadata else { continue };
            match metadata.has_termination_notice().await {
                Ok(true) => return interrupted.notify_waiters(),
                Ok(false) => {}
                Err(error) => tracing::debug!(%error, "request to the metadata server failed"),
            }
        }
    };
    loop {
        tokio::select! {
            () = wait_for_notice() => tracing::warn!("received a termination notice for this instance"),
            () = serve_health_checks() => {}
        }
        while tokio::time::timeout(3 * POLL_INTERVAL, wait_for_notice()).await.is_ok() {}
    }
}

/// Accepts TCP health checks from load balancers. Returns only if listening fails.
async fn serve_health_checks() {
    match TcpListener::bind(("0.0.0.0", HEALTH_PORT)).await {
        Ok(listener) => while listener.accept().await.is_ok() {},
        Err(error) => tracing::warn!(%error, port = HEALTH_PORT, "failed to listen for load balancer health checks"),
    }
}
