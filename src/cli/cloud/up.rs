//! `hactl cloud up` and `plan`.
//!
//! ```text
//! this command: network ─▶ first master ─▶ API load balancer ─▶ admin certificate ─▶ the spec, as a ConfigMap
//! the leader:   creates the other masters and the nodes, and keeps reconciling them
//! ```

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use cloud::{CloudProvider, retry_transient};
use control::CloudSettings;
use control::cloud::spec::{CloudClusterSpec, CloudInitInstallFiles, MasterGroupSpec, NodeGroupSpec};
use control::cloud::{boot, masters};
use control::cloud_resources::model::{
    API_PORT, CloudAssignedAttributes, CloudErrorKind, CloudNetwork, DesiredCloudResource,
};
use ipnet::Ipv4Net;
use rpc::pki::{CertifiedKeyPem, kubeconfig};
use serde::{Deserialize, Serialize};

use super::target::{CloudClusterFlags, REQUEST_TIMEOUT, STEP_TIMEOUT, connect, print_inventory};
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::cluster::upgrade::release_checksum;
use crate::cli::output::{ProgressLine, note, pluralize};
use crate::cli::recovery_key::{self, RecoveryKeyFlag};
use crate::cli::version::RELEASE_URL;

const FILE: &str = "cluster.json";
const ZONES: usize = 3;

/// Arguments of `hactl cloud up` and `hactl cloud plan`.
#[derive(Debug, clap::Args)]
pub struct CloudUpArgs {
    #[command(flatten)]
    cluster: CloudClusterFlags,
    /// URL from which the machines download the hactl binary [default: this build's release, if it has one]
    #[arg(long, value_name = "URL")]
    download: Option<String>,
    /// SHA-256 checksum of the download [default: with --download that of this binary, otherwise from the release]
    #[arg(long, value_name = "HEX")]
    sha256: Option<String>,
    /// Number of masters: 1, 3, 5 or 7
    #[arg(long, default_value_t = 3)]
    masters: usize,
    /// Minimum number of nodes
    #[arg(long, default_value_t = 3)]
    nodes: u32,
    /// Maximum number of nodes to scale up to when pods do not fit [default: --nodes]
    #[arg(long, value_name = "NODES")]
    max_nodes: Option<u32>,
    /// Machine type of the masters [default: 2 cores and 8 GiB]
    #[arg(long, value_name = "TYPE")]
    master_type: Option<String>,
    /// Machine type of the nodes [default: 2 cores and 8 GiB]
    #[arg(long, value_name = "TYPE")]
    node_type: Option<String>,
    /// Debian or Ubuntu machine image, as the provider names it [default: Debian 12 for amd64]
    #[arg(long)]
    image: Option<String>,
    /// CIDR range of the machines' network
    #[arg(long, default_value = "10.0.0.0/16")]
    cidr: Ipv4Net,
    /// Pod network mode; `cloud` uses the provider's routes instead of a tunnel
    #[arg(long, default_value = "vxlan", value_parser = ["vxlan", "wireguard", "cloud"])]
    pod_network: String,
    /// CIDR ranges that may reach the API and SSH; must include this machine
    #[arg(long, value_name = "CIDR", default_value = "0.0.0.0/0", value_delimiter = ',')]
    api_from: Vec<Ipv4Net>,
    /// SSH public key that may log in as root; without one, port 22 is closed
    #[arg(long, value_name = "FILE")]
    ssh_key: Option<PathBuf>,
}

/// Contents of `cluster.json`: the configuration and secrets of a cloud cluster, saved by the first `hactl cloud up`.
#[derive(Serialize, Deserialize)]
pub struct ClusterFile {
    pub cloud: CloudSettings,
    network: CloudNetwork,
    pod_network: String,
    spec: CloudClusterSpec,
    /// The administrator's private key. Only the certificate request is sent to the cloud.
    key_pem: String,
    request_pem: String,
    /// Secret with which the first master proves that this command created it. It grants no access.
    secret: String,
}

/// Returns the given machine type, or the provider's default.
///
/// # Errors
/// Fails if none is given and the provider has no default.
pub fn machine_type(given: Option<&str>, cloud: &CloudSettings) -> Result<String> {
    let default = cloud::providers::find(&cloud.provider)?.default_machine_type;
    Ok(given.or(default).context("this provider has no default machine type; name one")?.to_owned())
}

impl CloudUpArgs {
    /// Loads the saved cluster configuration, or builds a new one from the flags.
    async fn load_or_build(&self) -> Result<ClusterFile> {
        ensure!(self.cluster.id.is_none(), "--id is for `status` and `down`");
        if let Some(saved) = ClusterFile::load(&self.cluster)? {
            note(format!(
                "Cluster {} keeps its saved configuration; flags are ignored. To change its machines: kubectl -n \
                 kube-system edit configmap hactl-cloud. To start over: hactl cloud down",
                saved.cloud.cluster
            ));
            return Ok(saved);
        }
        let cloud = self.cluster.settings_from_flags()?;
        let defaults = control::Settings::default();
        ensure!((16..=24).contains(&self.cidr.prefix_len()), "--cidr must be from /16 to /24");
        for taken in [defaults.cluster_cidr.primary, defaults.service_cidr.primary, "172.17.0.0/16".parse()?] {
            ensure!(
                !taken.contains(&ipnet::IpNet::V4(self.cidr)),
                "--cidr overlaps {taken}, which pods, Services or Docker use"
            );
        }
        let spec = self.spec(&cloud).await?;
        let ssh_from = if self.ssh_key.is_some() { spec.api_from.clone() } else { Vec::new() };
        let network = CloudNetwork {
            cidr: self.cidr.trunc().to_string(),
            pod_cidr: defaults.cluster_cidr.to_string(),
            zones: spec.zones.clone(),
            ssh_from,
        };
        let (key_pem, request_pem) = rpc::pki::signing_request()?;
        let secret = format!("{:032x}", rand::random::<u128>());
        Ok(ClusterFile { cloud, network, pod_network: self.pod_network.clone(), spec, key_pem, request_pem, secret })
    }

    async fn spec(&self, cloud: &CloudSettings) -> Result<CloudClusterSpec> {
        ensure!([1, 3, 5, 7].contains(&self.masters), "--masters must be 1, 3, 5 or 7");
        ensure!(self.max_nodes.is_none_or(|most| most >= self.nodes), "--max-nodes is less than --nodes");
        let provider = connect(cloud)?;
        let image = self.image.clone().unwrap_or_default();
        self.check_download()?;
        let master_type = machine_type(self.master_type.as_deref(), cloud)?;
        let node_type = machine_type(self.node_type.as_deref(), cloud)?;
        let shape = async |name| {
            retry_transient(STEP_TIMEOUT, || provider.shape(name))
                .await
                .with_context(|| format!("cannot ask {} for machine types in {}", cloud.provider, cloud.region))
        };
        let master = shape(&master_type).await?;
        let node = shape(&node_type).await?;
        ensure!(
            master.arm == node.arm && (!node.arm || self.image.is_some()),
            "for Arm, --master-type, --node-type, --image and --download must all be Arm"
        );
        let zones = Vec::from_iter(master.zones.intersection(&node.zones).take(ZONES).cloned());
        if zones.len() < ZONES {
            note(format!(
                "Both machine types are in only {}: the cluster may not survive the loss of one.",
                pluralize(zones.len(), "zone")
            ));
        }
        let nodes = NodeGroupSpec {
            types: vec![node_type],
            image: image.clone(),
            min: self.nodes,
            max: self.max_nodes.or(Some(self.nodes)),
            ..NodeGroupSpec::default()
        };
        let api_from = Ipv4Net::aggregate(&self.api_from).iter().map(ToString::to_string).collect();
        let masters = MasterGroupSpec { count: self.masters, machine_type: master_type, image };
        let spec = CloudClusterSpec {
            zones,
            api_from,
            install: self.install(RELEASE_URL, if node.arm { "arm64" } else { "amd64" }).await?,
            masters,
            groups: [("nodes".into(), nodes)].into(),
            instance_identity: cloud::providers::find(&cloud.provider)?.has_instance_identity(),
            namespace_limits: Default::default(),
        };
        spec.validate()?;
        Ok(spec)
    }

    fn check_download(&self) -> Result<()> {
        let url = self.download.as_deref().or(Some(RELEASE_URL).filter(|url| !url.is_empty())).context(
            "the machines must fetch hactl, and this build has no release URL: put this program where they can, and \
             give --download URL",
        )?;
        ensure!(
            url.starts_with("https://") || url.starts_with("http://"),
            "--download must begin with https:// or http://"
        );
        Ok(())
    }

    /// Returns what the machines install. The default is the binary for their `architecture` in the folder `release`.
    async fn install(&self, release: &str, architecture: &str) -> Result<CloudInitInstallFiles> {
        let sha256 = match (&self.sha256, &self.download) {
            (Some(given), _) => given.clone(),
            (None, Some(_)) => rpc::pki::fingerprint(&tokio::fs::read("/proc/self/exe").await?),
            (None, None) => Box::pin(release_checksum(release, architecture))
                .await
                .context("cannot use the release of this build; give --download URL")?,
        };
        let url = self.download.clone().unwrap_or_else(|| format!("{release}/hactl-linux-{architecture}"));
        let key = self.ssh_key.as_ref().map(std::fs::read_to_string).transpose().context("cannot read --ssh-key")?;
        Ok(CloudInitInstallFiles { url, sha256, ssh_key: key.unwrap_or_default().trim().into() })
    }

    /// Prints the resources that `up` would create, and those that already exist.
    pub async fn plan(self) -> Result<()> {
        let ClusterFile { cloud, network, spec, .. } = &self.load_or_build().await?;
        println!("In {} {}, zones {}:", cloud.provider, cloud.region, spec.zones.join(", "));
        println!("  a network {} with its firewall, and the masters' rights", network.cidr);
        println!("  a load balancer for the API, open to {}", spec.api_from.join(", "));
        println!("  {} of type {}", pluralize(spec.masters.count, "master"), spec.masters.machine_type);
        for group in spec.groups.values() {
            println!(
                "  {} of type {}, at most {}",
                pluralize(group.min, "node"),
                group.types.join(", "),
                group.max.unwrap_or(group.min)
            );
        }
        if self.cluster.dir()?.join(FILE).exists() {
            let provider = connect(cloud)?;
            print_inventory(cloud, &retry_transient(STEP_TIMEOUT, || provider.inventory()).await?);
        }
        Ok(())
    }

    /// Creates the cluster, or resumes an interrupted creation, and waits until all machines are ready.
    pub async fn run(self) -> Result<()> {
        let saved = self.load_or_build().await?;
        let dir = self.cluster.dir()?;
        std::fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let path = dir.join(FILE);
        base::fs::replace(&path, serde_json::to_vec_pretty(&saved)?, 0o600)
            .with_context(|| format!("cannot write {}", path.display()))?;
        let next_steps = || {
            format!(
                "the cluster is incomplete (`hactl cloud up --name {0}` resumes, `hactl cloud down --name {0}` \
                 removes it)",
                self.cluster.name
            )
        };
        let machines = saved.provision(&self.cluster).await.with_context(next_steps)?;
        println!("Cluster {} is up.\n{machines}", saved.cloud.cluster);
        println!("Snapshots are encrypted to {}: keep a copy elsewhere.", dir.join(recovery_key::LOCAL_FILE).display());
        println!("export KUBECONFIG={}", self.cluster.kubeconfig()?.display());
        Ok(())
    }
}

async fn ensure_resource(
    provider: &dyn CloudProvider,
    name: &str,
    resource: DesiredCloudResource,
) -> Result<CloudAssignedAttributes> {
    let progress = ProgressLine::start(format!("creating {} {name}", resource.kind()));
    Ok(retry_transient(STEP_TIMEOUT, || provider.ensure(name, &resource))
        .await
        .inspect(|_| progress.done("created"))?)
}

/// Retries an operation until it succeeds or the step times out, and shows its last error as progress.
async fn wait<T>(what: &str, attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
    let mut progress = ProgressLine::start(format!("waiting for {what}"));
    let since = Instant::now();
    loop {
        match tokio::time::timeout(2 * REQUEST_TIMEOUT, attempt()).await.context("no response").flatten() {
            Err(error) if since.elapsed() < STEP_TIMEOUT => progress.update(&error.to_string()),
            result => {
                return result
                    .inspect(|_| progress.done("done"))
                    .with_context(|| format!("timed out waiting for {what}"));
            }
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

impl ClusterFile {
    /// Reads the cluster's saved configuration, if there is one.
    ///
    /// # Errors
    /// Fails if the file is unreadable, or the flags name another provider, region or project.
    pub fn load(flags: &CloudClusterFlags) -> Result<Option<Self>> {
        let path = flags.dir()?.join(FILE);
        if !path.try_exists()? {
            return Ok(None);
        }
        let read = || anyhow::Ok(serde_json::from_slice::<Self>(&std::fs::read(&path)?)?);
        let saved = read().with_context(|| format!("cannot read {}", path.display()))?;
        let CloudSettings { provider, region, project, .. } = &saved.cloud;
        let pairs = [(&flags.provider, provider), (&flags.region, region), (&flags.project, project)];
        let agrees = pairs.iter().all(|(given, kept)| given.as_ref().is_none_or(|given| given == *kept));
        ensure!(agrees, "the cluster {} is in {provider} {region}; use another --name for a new cluster", flags.name);
        Ok(Some(saved))
    }

    /// Creates the cluster's resources, waits until it is ready, and returns the cloud controller's summary of the
    /// machines.
    async fn provision(&self, flags: &CloudClusterFlags) -> Result<String> {
        let provider = connect(&self.cloud)?;
        ensure_resource(&*provider, &self.cloud.cluster, DesiredCloudResource::Network(self.network.clone())).await?;
        if !flags.kubeconfig()?.try_exists()? {
            self.bootstrap(&*provider, flags).await?;
        }
        let key_file = flags.dir()?.join(recovery_key::LOCAL_FILE);
        if !key_file.try_exists()? {
            recovery_key::write(&key_file, &master::snapshot::SnapshotRecoveryKey::generate())?;
        }
        let key = RecoveryKeyFlag { recovery_key_file: Some(key_file) }.require()?;
        wait("the API", async || {
            recovery_key::set(&KubeconfigFlags::from_path(flags.kubeconfig()?), &key, true)
                .await
                .map_err(|_| anyhow!("there is no leader yet"))?;
            match flags.config_maps().await?.create(&Default::default(), &self.spec.config_map()?).await {
                Err(kube::Error::Api(rejected)) if rejected.code == 409 => Ok(()),
                created => Ok(created.map(drop)?),
            }
        })
        .await?;
        wait("the machines", async || {
            let [ready, machines, problems] = flags.controller_status().await?;
            ensure!(ready == "true", "{}", Vec::from_iter(machines.lines().chain(problems.lines().take(1))).join("; "));
            Ok(machines)
        })
        .await
    }

    /// Creates the first master and the API load balancer, fetches the administrator's certificate, and writes the
    /// kubeconfig.
    async fn bootstrap(&self, provider: &dyn CloudProvider, place: &CloudClusterFlags) -> Result<()> {
        let name = masters::first_name(&self.cloud);
        let others =
            retry_transient(STEP_TIMEOUT, || provider.instances(&[])).await?.iter().any(|one| one.name != name);
        ensure!(
            !others,
            "it has machines, but {} is missing; `hactl cluster kubeconfig -o` on a master creates one",
            place.kubeconfig()?.display()
        );
        let flags = [("master", name.as_str()), ("founder", &self.request_pem), ("pod-network", &self.pod_network)];
        let user_data = boot::user_data(&self.cloud, &self.spec, &flags).replace(boot::TOKEN_PLACEHOLDER, &self.secret);
        ensure_resource(
            provider,
            &name,
            masters::machine(&self.spec, self.spec.zones.first().context("there is no zone")?, user_data),
        )
        .await?;
        let first = retry_transient(STEP_TIMEOUT, || async {
            let listed = provider.instances(&[]).await?.into_iter().find(|one| !one.address.is_empty());
            listed.ok_or_else(|| CloudErrorKind::Pending.with_message(format!("{name} has no address")))
        });
        let api = ensure_resource(
            provider,
            &masters::api_name(&self.cloud),
            masters::api(&self.spec, vec![first.await?.target()]),
        )
        .await?;
        let address = format!("{}:{API_PORT}", api.address);
        let fetched = wait("the first master", async || {
            rpc::join::fetch_founder_certificate(&address, &self.secret).await.context("it is installing hactl")
        })
        .await;
        let (certificate_pem, bundles) =
            fetched.context("check --download, --sha256 and --api-from, and the machine's console")?;
        let server = kubeconfig::KubeconfigServer {
            context: place.name.clone(),
            url: format!("https://{address}"),
            tls_name: Some(rpc::tls::API_NAME.into()),
        };
        let credential = CertifiedKeyPem { certificate_pem, key_pem: self.key_pem.clone() };
        Ok(kubeconfig::write(&place.kubeconfig()?, kubeconfig::ADMIN_USER, &[server], &credential, &bundles)?)
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args, FromArgMatches};

    use super::CloudUpArgs;

    #[tokio::test]
    async fn machines_download_the_release_for_their_architecture_by_default() {
        let dir = tempfile::tempdir().expect("a directory");
        let release = dir.path().to_str().expect("UTF-8");
        let listed = "a".repeat(64);
        let given = "b".repeat(64);
        std::fs::write(dir.path().join("SHA256SUMS"), format!("{listed}  hactl-linux-arm64\n")).expect("a file");
        let parse = |line: &str| {
            let matches = CloudUpArgs::augment_args(clap::Command::new("up")).try_get_matches_from(line.split(' '));
            CloudUpArgs::from_arg_matches(&matches.expect(line)).expect(line)
        };

        let default = parse("up").install(release, "arm64").await.expect("the release");
        assert_eq!((default.url, default.sha256), (format!("{release}/hactl-linux-arm64"), listed));

        let flags = parse(&format!("up --download https://example.invalid/hactl --sha256 {given}"));
        let explicit = flags.install(release, "arm64").await.expect("the flags");
        assert_eq!((explicit.url.as_str(), explicit.sha256), ("https://example.invalid/hactl", given));

        let error = parse("up").install(release, "amd64").await.map(drop).expect_err("not in the release");
        assert!(format!("{error:#}").contains("does not list hactl-linux-amd64"), "{error:#}");
    }
}
