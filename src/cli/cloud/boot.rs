//! `hactl cloud boot`: `cluster init` or `join` on a machine at which nobody sits. It prints no secret: the cloud keeps the console.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use rpc::pki::{self, kubeconfig};

use super::STEP_MAX;
use crate::cli::cluster::{init, prepare};
use crate::cli::credentials::DATA_DIR;
use crate::cli::installation::Installation;
use crate::cli::settings::{Flags, Settings};

#[derive(Debug, clap::Args)]
pub struct Boot {
    /// Become a master of this name, and no node
    #[arg(long)]
    master: Option<String>,
    /// The masters to ask
    #[arg(long, value_delimiter = ',')]
    join: Vec<String>,
    /// Make the cluster instead, and sign this request of its administrator
    #[arg(long, requires = "master")]
    founder: Option<String>,
    /// The join token, or the founder's secret
    #[arg(long, env = "HACTL_TOKEN", hide_env_values = true)]
    token: String,
    /// Prove to the masters which of the cloud's instances this is
    #[arg(long, action = clap::ArgAction::Set, default_value_t = false)]
    instance_identity: bool,
    #[command(flatten)]
    flags: Flags,
}

impl Boot {
    pub async fn run(self) -> Result<()> {
        let (settings, data_dir) = (self.flags.resolve(&Default::default())?, Path::new(DATA_DIR));
        let installation = match self.founder {
            _ if Installation::exists(data_dir) => Installation::load(data_dir)?,
            Some(_) => {
                let ((advertise_api, advertise_peer), name) =
                    (init::addresses(None, &settings)?, self.name(&settings).await?);
                prepare::init(prepare::Init {
                    data_dir: data_dir.into(),
                    name,
                    advertise_api,
                    advertise_peer,
                    node: None,
                    flags: self.flags.clone(),
                })
                .await?
            }
            None => self.join(&settings).await?,
        };
        if let Some(request) = &self.founder {
            let (issuers, life) = (pki::Dir::of(data_dir).issuers()?, crate::cli::run::lifetimes(&settings)?.user);
            let certificate = issuers.issue_user(
                request,
                kubeconfig::ADMIN_USER,
                Some(kubeconfig::ADMIN_GROUP),
                life,
                pki::unix_now(),
            )?;
            let sealed = rpc::join::to_founder(&self.token, &certificate, &issuers.bundles())?;
            pki::files::write_private(&data_dir.join(rpc::join::FOUNDER_FILE), sealed.as_bytes())?;
        }
        init::serve(data_dir, &installation, false, &self.flags, async { Ok(()) }).await
    }

    async fn name(&self, settings: &Settings) -> Result<String> {
        match cloud::agent::Metadata::of(settings.text("cloud-provider").unwrap_or_default()).await? {
            Some(metadata) if self.master.is_none() => Ok(cloud::patiently(STEP_MAX, || metadata.name()).await?),
            _ => init::own_name(self.master.as_deref()),
        }
    }

    /// The token holds only once the leader has seen this machine in the cloud's list.
    async fn join(&self, settings: &Settings) -> Result<Installation> {
        let (name, since) = (self.name(settings).await?, Instant::now());
        let cloud = crate::cli::run::cloud_settings(settings)?.filter(|_| self.instance_identity);
        for address in self.join.iter().cycle().take_while(|_| since.elapsed() < STEP_MAX) {
            let options = prepare::Join {
                data_dir: DATA_DIR.into(),
                name: name.clone(),
                address: address.clone(),
                token: self.token.clone(),
                master: self.master.as_ref().map(|_| init::addresses(None, settings)).transpose()?,
                node: self.master.is_none().then(|| name.clone()),
                replaces: None,
                flags: self.flags.clone(),
            };
            match prepare::join_instance(options, cloud.as_ref()).await {
                Ok(installation) => return Ok(installation),
                Err(error) => eprintln!("not joined yet: {error:#}"),
            }
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
        bail!("no master lets this machine in")
    }
}
