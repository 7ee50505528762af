//! `hactl cloud boot`: an unattended `cluster init` or `join` on a new cloud machine. It prints no secrets, because the
//! cloud records the console output.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use daemon::installation::{DEFAULT_DATA_DIR, Installation};
use daemon::prepare::{self, ClusterInitOptions, MachineJoinOptions};
use daemon::settings::{ResolvedSettings, SettingFlags};
use daemon::{advertise, config};
use rpc::pki::{self, kubeconfig};

use super::target::STEP_TIMEOUT;
use crate::cli::cluster::init;

/// Arguments of `hactl cloud boot`.
#[derive(Debug, clap::Args)]
pub struct CloudBootArgs {
    /// Run as a master with this name instead of as a node
    #[arg(long)]
    master: Option<String>,
    /// Addresses of the masters to join
    #[arg(long, value_delimiter = ',')]
    join: Vec<String>,
    /// Create the cluster instead of joining, and sign this certificate request of its administrator
    #[arg(long, requires = "master")]
    founder: Option<String>,
    /// The join token, or the bootstrap secret of the first master
    #[arg(long, env = "HACTL_TOKEN", hide_env_values = true)]
    token: String,
    /// Prove this machine's identity to the masters with the cloud's instance identity document
    #[arg(long, action = clap::ArgAction::Set, default_value_t = false)]
    instance_identity: bool,
    #[command(flatten)]
    flags: SettingFlags,
}

impl CloudBootArgs {
    /// Creates or joins the cluster unless this machine already belongs to it, and starts the hactl service.
    pub async fn run(self) -> Result<()> {
        let settings = self.flags.resolve(&Default::default())?;
        let data_dir = Path::new(DEFAULT_DATA_DIR);
        let installation = match Installation::find(data_dir)? {
            Some(installation) => installation,
            None if self.founder.is_some() => {
                let (advertise_api, advertise_peer) = advertise::advertised_addresses(None, None, &settings)?;
                let name = self.name(&settings).await?;
                prepare::init(ClusterInitOptions {
                    data_dir: data_dir.into(),
                    name,
                    advertise_api,
                    advertise_peer,
                    node: None,
                    flags: self.flags.clone(),
                })?
            }
            None => self.join(&settings).await?,
        };
        if let Some(request) = &self.founder {
            let issuers = pki::PkiDir::new(data_dir).authorities()?;
            let life = config::lifetimes(&settings).user;
            let certificate = issuers.issue_user(
                request,
                kubeconfig::ADMIN_USER,
                Some(kubeconfig::ADMIN_GROUP),
                life,
                pki::unix_now(),
            )?;
            let sealed = rpc::join::sign_founder_certificate(&self.token, &certificate, &issuers.bundles())?;
            let path = data_dir.join(rpc::join::FOUNDER_FILE);
            base::fs::replace(&path, sealed, 0o600).with_context(|| format!("cannot write {}", path.display()))?;
        }
        init::serve(data_dir, &installation, false, &self.flags, async { Ok(()) }).await
    }

    async fn name(&self, settings: &ResolvedSettings) -> Result<String> {
        match cloud::providers::metadata_client(&settings.cloud_provider) {
            Some(metadata) if self.master.is_none() => {
                Ok(cloud::retry_transient(STEP_TIMEOUT, || metadata.name()).await?)
            }
            _ => Ok(prepare::machine_name(self.master.as_deref())?),
        }
    }

    /// Joins the cluster, with retries: the token is valid only after the leader has seen this machine in the cloud's
    /// instance list.
    async fn join(&self, settings: &ResolvedSettings) -> Result<Installation> {
        let name = self.name(settings).await?;
        let since = Instant::now();
        let cloud = config::cloud_settings(settings)?.filter(|_| self.instance_identity);
        for address in self.join.iter().cycle().take_while(|_| since.elapsed() < STEP_TIMEOUT) {
            let options = MachineJoinOptions {
                data_dir: DEFAULT_DATA_DIR.into(),
                name: name.clone(),
                address: address.clone(),
                token: self.token.clone(),
                master: self
                    .master
                    .as_ref()
                    .map(|_| advertise::advertised_addresses(None, None, settings))
                    .transpose()?,
                node: self.master.is_none().then(|| name.clone()),
                replaces: None,
                flags: self.flags.clone(),
            };
            match prepare::join_instance(options, cloud.as_ref()).await {
                Ok(installation) => return Ok(installation),
                Err(error) => eprintln!("not joined yet: {}", base::error::chain(&error)),
            }
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
        bail!("no master accepted the join request")
    }
}
