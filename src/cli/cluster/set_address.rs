//! `hactl cluster set-address`: corrects the address that this machine advertises or dials. It works without the
//! masters, and a running `hactl run` follows within seconds.

use anyhow::{Context, Result};
use daemon::advertise;
use daemon::installation::Installation;

use crate::cli::flags::DataDirFlag;

/// Change the address of this master, or tell this node where the masters are now
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # On a master whose address has changed
  sudo hactl cluster set-address --advertise 192.0.2.20

  # On a node that reaches no master at its known addresses
  sudo hactl cluster set-address --master 192.0.2.20:6443")]
pub struct SetAddressArgs {
    /// On a master: the address or name that users, nodes and other masters reach it at from now on
    #[arg(long, value_name = "HOST", required_unless_present = "master")]
    advertise: Option<String>,
    /// On a node: `host:port` of any master
    #[arg(long, value_name = "ADDRESS")]
    master: Option<String>,
    #[command(flatten)]
    data_dir: DataDirFlag,
}

impl SetAddressArgs {
    /// Updates the advertised address or the list of masters in `hactl.json`.
    ///
    /// # Errors
    /// Fails if the machine does not have the required role, or the address is invalid.
    pub fn run(self) -> Result<()> {
        let data_dir = std::path::absolute(&self.data_dir.data_dir)?;
        if let Some(host) = &self.advertise {
            let installation = Installation::load(&data_dir)?;
            let settings = installation.resolve_settings(&data_dir)?;
            let (api, peer) = advertise::advertised_addresses(Some(host.as_str()), None, &settings)?;
            advertise::set_advertised(&data_dir, (api.clone(), peer))?;

            let serves_ipv6 = |advertised: &str| {
                let listen = advertise::listen_addresses(&settings, advertised);
                listen.api.is_ipv6() && listen.peer.is_ipv6()
            };
            if serves_ipv6(&api) && installation.master.is_some_and(|before| !serves_ipv6(&before.advertise_api)) {
                println!("This master advertises {api} now. To make it listen on IPv6, run: systemctl restart hactl");
            } else {
                println!("This master advertises {api} now; no restart is needed.");
            }
            let api = master::shell_word(&api);
            println!("On nodes that cannot reach any master, run: hactl cluster set-address --master {api}");
        }
        if let Some(master) = &self.master {
            let address = advertise::master_address(master)?;
            let mut installation = Installation::load(&data_dir)?;
            let node = installation.node.as_mut().context("this machine is not a node")?;
            node.masters.retain(|known| *known != address);
            node.masters.insert(0, address.clone());
            installation.save(&data_dir)?;
            println!("This node also dials {address} now; no restart is needed.");
        }
        Ok(())
    }
}
