//! Enters a master in the election for the address that the cluster's setting `virtual-ip` names at any time.
//!
//! **Invariant:** a failure is a problem in the status, and never stops the master. All masters receive a value
//! together, and one must remain to undo it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base::health::Registry;
use master::Check;
use problem::{Code, Problem};
use proxy::VirtualIpInputs;
use rpc::link::Standing;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::config::virtual_api;
use crate::setting;

const RETRY_DELAY: Duration = Duration::from_secs(5);

/// A master's candidacy for the address of the API that floats between the masters.
pub(crate) struct VirtualIp {
    cluster_id: String,
    /// The address on which this master's API listens.
    api: SocketAddr,
    settings: master::settings::Channel,
    inputs: VirtualIpInputs,
    health: Registry<Check>,
}

impl VirtualIp {
    /// Creates the candidacy of a master that listens on `api`.
    pub(crate) fn new(config: &master::Config, api: SocketAddr, standing: watch::Receiver<Standing>) -> Self {
        Self {
            cluster_id: config.cluster_id.clone(),
            api,
            settings: config.cluster_settings.clone(),
            inputs: VirtualIpInputs {
                ready: config.ready.subscribe(),
                standing,
                key: config.virtual_ip_key.subscribe(),
            },
            health: config.health.about(setting!(virtual_ip).name),
        }
    }

    /// Follows the setting until `stop`, and then releases the address. Other settings do not disturb the election.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let mut changes = self.settings.subscribe();
        while !stop.is_cancelled() {
            let address = virtual_api(&self.settings.current());
            let release = stop.child_token();
            let follow = async {
                stop.run_until_cancelled(changes.wait_for(|settings| virtual_api(settings) != address)).await;
                release.cancel();
            };
            tokio::join!(follow, self.hold(address, &release));
            self.health.clear(Check::VirtualIp);
        }
    }

    async fn hold(&self, address: Option<SocketAddr>, release: &CancellationToken) {
        let Some(address) = address else { return };
        let health = self.health.clone();
        let report = Arc::new(move |problem: Option<Problem>| match problem {
            Some(problem) => health.raise(Check::VirtualIp, problem),
            None => health.clear(Check::VirtualIp),
        });

        while !release.is_cancelled() {
            let inputs = self.inputs.clone();
            let stop = release.child_token();
            let held = proxy::hold_virtual_ip(&self.cluster_id, address, self.api, inputs, report.clone(), stop);
            if let Err(error) = held.await {
                let message = format!("cannot hold virtual-ip: {}", base::error::chain(&error));
                tracing::error!("{message}");
                report(Some(Problem::new(Code::MasterMisconfigured, message, "Run `hactl doctor` on that machine")));
            }
            release.run_until_cancelled(tokio::time::sleep(RETRY_DELAY)).await;
        }
    }
}
