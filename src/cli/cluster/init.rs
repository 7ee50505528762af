//! `hactl cluster init`: creates a new cluster with this machine as its first master.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use super::super::credentials::{ADMIN_KUBECONFIG, KubeconfigFlags};
use super::super::installation::MachineInstallation;
use super::super::progress::ProgressLine;
use super::super::run;
use super::super::settings::SettingFlags;
use super::preflight::PreflightFlags;
use super::{DataDirFlag, prepare, readiness, systemd};

/// Timeout for the first master to become leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Create a new cluster with this machine as its first master
#[derive(Debug, clap::Args)]
pub struct ClusterInitArgs {
    #[command(flatten)]
    data_dir: DataDirFlag,
    /// Address or name at which users, nodes and other masters reach this machine [default: the address of its default
    /// route]
    #[arg(long, value_name = "HOST")]
    advertise: Option<String>,
    /// Also run pods on this machine
    #[arg(long)]
    node: bool,
    /// Name of this master and its node [default: the host name]
    #[arg(long, value_name = "NAME")]
    node_name: Option<String>,
    /// Run in the foreground instead of installing a systemd unit (the default without systemd)
    #[arg(long)]
    foreground: bool,
    #[command(flatten)]
    preflight: PreflightFlags,
    #[command(flatten)]
    flags: SettingFlags,
}

impl ClusterInitArgs {
    /// Runs the preflight checks, creates the cluster, starts the master and prints the join commands.
    pub async fn run(mut self) -> Result<()> {
        if self.node {
            super::super::docker_host::select(&mut self.flags)?;
        }
        let settings = self.flags.resolve(&Default::default())?;
        let (advertise_api, advertise_peer) = addresses(self.advertise.as_deref(), &settings)?;
        let name = machine_name(self.node_name.as_deref())?;
        let data_dir = std::path::absolute(&self.data_dir.data_dir)?;
        let options = prepare::InitOptions {
            data_dir: data_dir.clone(),
            name: name.clone(),
            advertise_api,
            advertise_peer,
            node: self.node.then_some(name),
            flags: self.flags.clone(),
        };
        self.preflight.init(&options, self.foreground).await?;
        let progress = ProgressLine::start("creating the cluster");
        let installation = prepare::init_after_preflight(options)?;
        progress.done("created");
        let has_unit = uses_systemd(self.foreground);
        let mut is_announced = false;
        let announce = async {
            let announce = announce_first(&data_dir, run::virtual_api(&settings));
            let announced = super::init_secrets::explain_failure(announce, &data_dir, has_unit).await;
            is_announced = true;
            announced?;
            // The first node has no peers whose checks would be worth waiting for.
            readiness::wait(&data_dir, &installation, !has_unit, Duration::ZERO).await
        };
        let outcome = serve(&data_dir, &installation, self.foreground, &self.flags, announce).await;
        if !is_announced {
            eprintln!("{}", super::init_secrets::next_steps(&data_dir));
        }
        outcome
    }
}

/// Returns whether hactl will run as a systemd unit rather than in this process.
pub fn uses_systemd(foreground: bool) -> bool {
    !foreground && systemd::is_systemd_running()
}

/// Checks that the systemd unit can be installed, if one is needed, before anything is created.
pub fn check_can_install(data_dir: &Path, foreground: bool) -> Result<()> {
    if uses_systemd(foreground) { systemd::check(data_dir) } else { Ok(()) }
}

/// Starts the installation as a systemd unit or in this process, and runs `announce` while it starts up.
pub async fn serve(
    data_dir: &Path,
    installation: &MachineInstallation,
    foreground: bool,
    flags: &SettingFlags,
    announce: impl Future<Output = Result<()>>,
) -> Result<()> {
    if uses_systemd(foreground) {
        super::systemd_env::write(installation, flags).and_then(|()| systemd::install(data_dir)).with_context(|| {
            format!(
                "{} is prepared but not started: fix the error below and run `hactl run --data-dir` on it, or undo it with `hactl cluster leave`",
                data_dir.display()
            )
        })?;
        return announce.await;
    }
    let roles = run::run_roles(data_dir, installation, flags);
    let announce = async {
        announce.await?;
        // From here on this process is the server, and it exits only when its roles do.
        std::future::pending::<Result<()>>().await
    };
    tokio::select! {
        ended = roles => ended,
        failed = announce => failed,
    }
}

/// Waits until the first master is leader, then prints the kubeconfig's path and the join commands.
async fn announce_first(data_dir: &Path, virtual_api: Option<std::net::SocketAddrV4>) -> Result<()> {
    let kubeconfig = data_dir.join(ADMIN_KUBECONFIG);
    let access = KubeconfigFlags::from_path(&kubeconfig).with_local_master();
    let mut progress = ProgressLine::start("waiting until this master is leader");
    let since = Instant::now();
    let status = loop {
        match super::fetch_status(&access).await {
            Ok(status) if super::leader_name(&status).is_some() => break status,
            Ok(_) => progress.update("no leader yet"),
            Err(_) => progress.update("no response yet"),
        }
        if since.elapsed() > LEADER_TIMEOUT {
            bail!("this master is not leader after {} s; check `journalctl -u hactl`", LEADER_TIMEOUT.as_secs());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    progress.done("done");
    let master = super::init_secrets::create_token(&access, true, "printed by init, for masters").await?;
    let node = super::init_secrets::create_token(&access, false, "printed by init, for nodes").await?;
    let info =
        status.members.first().and_then(|member| member.member.as_ref()).context("the status names no master")?;
    println!("kubeconfig: {}", kubeconfig.display());
    if let Some(address) = virtual_api {
        println!(
            "It points to this master. For one that uses the virtual IP {address}: hactl cluster kubeconfig -o FILE"
        );
    }
    println!("\nThe tokens in these commands are secret and valid for 24 hours.");
    println!("On two more machines, to add them as masters (add --node to run pods there too):");
    println!("  hactl cluster join {} --master --token {master}", info.api_address);
    println!("On every machine that should run pods:");
    println!("  hactl cluster join {} --node --token {node}", info.api_address);
    super::init_secrets::create_recovery_key(&access).await
}

/// Returns the `host:port` that a first master advertises for its API and for its peer port.
pub fn addresses(
    advertise: Option<&str>,
    settings: &super::super::settings::ResolvedSettings,
) -> Result<(String, String)> {
    super::super::advertise::advertised_addresses(advertise, None, settings)
}

/// Returns the name of this machine in the cluster: `given`, or the lowercase host name.
///
/// # Errors
/// Fails if the name is not a valid DNS subdomain.
pub fn machine_name(given: Option<&str>) -> Result<String> {
    let name = match given {
        Some(name) => name.to_owned(),
        None => {
            run::host_name().context("this machine has no usable host name; give one with --node-name")?.to_lowercase()
        }
    };
    let part = |part: &str| !part.is_empty() && !part.starts_with('-') && !part.ends_with('-');
    let letters = name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.'));
    if name.len() > 253 || !letters || !name.split('.').all(part) {
        bail!("`{name}` cannot be a node's name (letters a-z, digits, `-`, `.`); give another with --node-name");
    }
    Ok(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_addresses() {
        assert!(machine_name(Some("node-1.example")).is_ok());
        for wrong in ["", "Node", "a_b", "-a", "a..b"] {
            assert!(machine_name(Some(wrong)).is_err(), "{wrong}");
        }
        let settings = SettingFlags::default().resolve(&Default::default()).expect("defaults");
        for (given, api, peer) in
            [("127.0.0.1", "127.0.0.1:6443", "127.0.0.1:6444"), ("m.example:8443", "m.example:8443", "m.example:6444")]
        {
            assert_eq!(addresses(Some(given), &settings).expect(given), (api.to_owned(), peer.to_owned()));
        }
    }
}
