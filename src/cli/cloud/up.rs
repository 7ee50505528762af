//! `hactl cloud up` and `plan`.
//!
//! ```text
//! here: network ─▶ first master ─▶ the API's address ─▶ our certificate, from that master ─▶ the spec, as a ConfigMap
//! the leader: the other masters and the nodes, as it makes them ever after
//! ```

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use cloud::{Provider, patiently};
use control::cloud::model::{API_PORT, Cause, Made, Network, Resource};
use control::cloud::spec::{Group, Install, Masters, Spec};
use control::cloud::{Settings, boot, masters};
use ipnet::Ipv4Net;
use rpc::pki::{Credential, files, kubeconfig};
use serde::{Deserialize, Serialize};

use super::{ANSWER_MAX, Place, STEP_MAX, connect, show};
use crate::cli::cluster::recovery_key;
use crate::cli::credentials::Access;
use crate::cli::progress::{Progress, count, note};

const FILE: &str = "cluster.json";
const ZONES: usize = 3;

#[derive(Debug, clap::Args)]
pub struct Up {
    #[command(flatten)]
    place: Place,
    /// Where machines fetch hactl: a copy of this program. Needed the first time
    #[arg(long, value_name = "URL")]
    download: Option<String>,
    /// Of what is there [default: of this program]
    #[arg(long, value_name = "HEX")]
    sha256: Option<String>,
    /// 1, 3, 5 or 7
    #[arg(long, default_value_t = 3)]
    masters: usize,
    /// The fewest nodes
    #[arg(long, default_value_t = 3)]
    nodes: u32,
    /// The most, when pods do not fit [default: --nodes]
    #[arg(long, value_name = "NODES")]
    max_nodes: Option<u32>,
    /// [default: 2 cores and 8 GiB]
    #[arg(long, value_name = "TYPE")]
    master_type: Option<String>,
    /// [default: 2 cores and 8 GiB]
    #[arg(long, value_name = "TYPE")]
    node_type: Option<String>,
    /// Debian or Ubuntu, as the provider names it [default: Debian 12 for amd64]
    #[arg(long)]
    image: Option<String>,
    /// Of the machines' network
    #[arg(long, default_value = "10.0.0.0/16")]
    cidr: Ipv4Net,
    /// `cloud`: by the provider's routes, without a tunnel
    #[arg(long, default_value = "vxlan", value_parser = ["vxlan", "wireguard", "cloud"])]
    pod_network: String,
    /// Who may reach the API, and SSH; this machine must be among them
    #[arg(long, value_name = "CIDR", default_value = "0.0.0.0/0", value_delimiter = ',')]
    api_from: Vec<Ipv4Net>,
    /// A public key that may log in as root; without one port 22 is closed
    #[arg(long, value_name = "FILE")]
    ssh_key: Option<PathBuf>,
}

/// What the first `up` was told, and its secrets.
#[derive(Serialize, Deserialize)]
pub struct Order {
    pub cloud: Settings,
    network: Network,
    pod_network: String,
    spec: Spec,
    /// The administrator's. Only the request goes to the cloud.
    key_pem: String,
    request_pem: String,
    /// By which the first master proves that it is ours. It opens nothing.
    secret: String,
}

pub fn machine_type(given: Option<&str>, cloud: &Settings) -> Result<String> {
    let usual = [("aws", "m6i.large"), ("azure", "Standard_D2s_v5"), ("gcp", "e2-standard-2")]
        .into_iter()
        .find(|(of, _)| *of == cloud.provider);
    Ok(given.or(usual.map(|(_, usual)| usual)).context("this provider has no usual machine type; name one")?.to_owned())
}

impl Up {
    /// The one that is kept, or a new one.
    async fn order(&self) -> Result<Order> {
        ensure!(self.place.id.is_none(), "--id is for `status` and `down`");
        if let Some(order) = Order::load(&self.place)? {
            note(format!(
                "Cluster {} goes on as it was first asked for; flags change nothing of it. To change its machines: kubectl -n kube-system edit \
                 configmap hactl-cloud. To begin anew: hactl cloud down",
                order.cloud.cluster
            ));
            return Ok(order);
        }
        let (cloud, usual) = (self.place.given()?, control::Settings::default());
        ensure!((16..=24).contains(&self.cidr.prefix_len()), "--cidr must be from /16 to /24");
        for taken in [usual.cluster_cidr, usual.service_cidr, "172.17.0.0/16".parse()?] {
            ensure!(!taken.contains(&self.cidr), "--cidr overlaps {taken}, which pods, Services or Docker have");
        }
        let spec = self.spec(&cloud).await?;
        let ssh_from = if self.ssh_key.is_some() { spec.api_from.clone() } else { Vec::new() };
        let network = Network {
            cidr: self.cidr.trunc().to_string(),
            pod_cidr: usual.cluster_cidr.to_string(),
            zones: spec.zones.clone(),
            ssh_from,
        };
        let ((key_pem, request_pem), secret) =
            (rpc::pki::signing_request()?, format!("{:032x}", rand::random::<u128>()));
        Ok(Order { cloud, network, pod_network: self.pod_network.clone(), spec, key_pem, request_pem, secret })
    }

    async fn spec(&self, cloud: &Settings) -> Result<Spec> {
        ensure!([1, 3, 5, 7].contains(&self.masters), "--masters must be 1, 3, 5 or 7");
        ensure!(self.max_nodes.is_none_or(|most| most >= self.nodes), "--max-nodes is less than --nodes");
        let (provider, install, image) = (connect(cloud)?, self.install()?, self.image.clone().unwrap_or_default());
        let (of_masters, of_nodes) =
            (machine_type(self.master_type.as_deref(), cloud)?, machine_type(self.node_type.as_deref(), cloud)?);
        let shape = async |name| {
            patiently(STEP_MAX, || provider.shape(name))
                .await
                .with_context(|| format!("cannot ask {} for machine types in {}", cloud.provider, cloud.region))
        };
        let (master, node) = (shape(&of_masters).await?, shape(&of_nodes).await?);
        ensure!(
            master.arm == node.arm && (!node.arm || self.image.is_some()),
            "Arm needs --master-type, --node-type, --image and --download all for it"
        );
        let zones = Vec::from_iter(master.zones.intersection(&node.zones).take(ZONES).cloned());
        if zones.len() < ZONES {
            note(format!(
                "Both machine types are in only {}: the cluster may not outlive the loss of one.",
                count(zones.len(), "zone")
            ));
        }
        let nodes = Group {
            types: vec![of_nodes],
            image: image.clone(),
            min: self.nodes,
            max: self.max_nodes.or(Some(self.nodes)),
            ..Group::default()
        };
        let api_from = Ipv4Net::aggregate(&self.api_from).iter().map(ToString::to_string).collect();
        let masters = Masters { count: self.masters, machine_type: of_masters, image };
        let spec = Spec {
            zones,
            api_from,
            install,
            masters,
            groups: [("nodes".into(), nodes)].into(),
            instance_identity: cloud.has_instance_identity(),
            namespace_limits: Default::default(),
        };
        Spec::read(&spec.config_map()).map_err(|why| anyhow!(why))
    }

    fn install(&self) -> Result<Install> {
        let url = self
            .download
            .clone()
            .context("the machines must fetch hactl: put this program where they can, and give --download URL")?;
        ensure!(
            url.starts_with("https://") || url.starts_with("http://"),
            "--download must begin with https:// or http://"
        );
        let own = || std::fs::read("/proc/self/exe").map(|program| rpc::pki::fingerprint(&program));
        let key = self.ssh_key.as_ref().map(std::fs::read_to_string).transpose().context("cannot read --ssh-key")?;
        Ok(Install {
            url,
            sha256: self.sha256.clone().map_or_else(own, Ok)?,
            ssh_key: key.unwrap_or_default().trim().into(),
        })
    }

    pub async fn plan(self) -> Result<()> {
        let Order { cloud, network, spec, .. } = &self.order().await?;
        println!("In {} {}, zones {}:", cloud.provider, cloud.region, spec.zones.join(", "));
        println!("  a network {} with its firewall, and the masters' rights", network.cidr);
        println!("  a load balancer for the API, open to {}", spec.api_from.join(", "));
        println!("  {} of type {}", count(spec.masters.count, "master"), spec.masters.machine_type);
        for group in spec.groups.values() {
            println!(
                "  {} of type {}, at most {}",
                count(group.min, "node"),
                group.types.join(", "),
                group.max.unwrap_or(group.min)
            );
        }
        if self.place.dir()?.join(FILE).exists() {
            let provider = connect(cloud)?;
            show(cloud, &patiently(STEP_MAX, || provider.inventory()).await?);
        }
        Ok(())
    }

    pub async fn run(self) -> Result<()> {
        let (order, dir) = (self.order().await?, self.place.dir()?);
        std::fs::create_dir_all(&dir).with_context(|| format!("cannot make {}", dir.display()))?;
        files::write_private(&dir.join(FILE), &serde_json::to_vec_pretty(&order)?)?;
        let ways = || {
            format!(
                "the cluster is not whole (`hactl cloud up --name {0}` goes on, `hactl cloud down --name {0}` removes it)",
                self.place.name
            )
        };
        let machines = order.carry_out(&self.place).await.with_context(ways)?;
        println!("Cluster {} is up.\n{machines}", order.cloud.cluster);
        println!("Snapshots are encrypted to {}: keep a copy elsewhere.", dir.join(recovery_key::LOCAL_FILE).display());
        println!("export KUBECONFIG={}", self.place.kubeconfig()?.display());
        Ok(())
    }
}

async fn make(provider: &dyn Provider, name: &str, resource: Resource) -> Result<Made> {
    let progress = Progress::start(format!("making {} {name}", resource.kind()));
    Ok(patiently(STEP_MAX, || provider.ensure(name, &resource)).await.inspect(|_| progress.done("made"))?)
}

/// Until `look` succeeds; meanwhile its error is shown.
async fn wait<T>(what: &str, look: impl AsyncFn() -> Result<T>) -> Result<T> {
    let (mut progress, since) = (Progress::start(format!("waiting for {what}")), Instant::now());
    loop {
        match tokio::time::timeout(2 * ANSWER_MAX, look()).await.context("no answer").flatten() {
            Err(error) if since.elapsed() < STEP_MAX => progress.detail(&error.to_string()),
            result => {
                return result.inspect(|_| progress.done("done")).with_context(|| format!("waited in vain for {what}"));
            }
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

impl Order {
    pub fn load(place: &Place) -> Result<Option<Self>> {
        let path = place.dir()?.join(FILE);
        if !path.try_exists()? {
            return Ok(None);
        }
        let read = || anyhow::Ok(serde_json::from_slice::<Self>(&std::fs::read(&path)?)?);
        let order = read().with_context(|| format!("cannot read {}", path.display()))?;
        let Settings { provider, region, project, .. } = &order.cloud;
        let pairs = [(&place.provider, provider), (&place.region, region), (&place.project, project)];
        let agrees = pairs.iter().all(|(given, kept)| given.as_ref().is_none_or(|given| given == *kept));
        ensure!(agrees, "the cluster {} is in {provider} {region}; give another one another --name", place.name);
        Ok(Some(order))
    }

    /// Returns the leader's lines about the machines.
    async fn carry_out(&self, place: &Place) -> Result<String> {
        let provider = connect(&self.cloud)?;
        make(&*provider, &self.cloud.cluster, Resource::Network(self.network.clone())).await?;
        if !place.kubeconfig()?.try_exists()? {
            self.found(&*provider, place).await?;
        }
        let key_file = place.dir()?.join(recovery_key::LOCAL_FILE);
        if !key_file.try_exists()? {
            recovery_key::write(&key_file, &master::snapshot::RecoveryKey::generate())?;
        }
        let key = recovery_key::Given { recovery_key_file: Some(key_file) }.require()?;
        wait("the API", async || {
            recovery_key::set(&Access::of(place.kubeconfig()?), &key, true)
                .await
                .map_err(|_| anyhow!("no master leads yet"))?;
            match place
                .config_maps()
                .await?
                .create(&Default::default(), &serde_json::from_value(self.spec.config_map())?)
                .await
            {
                Err(kube::Error::Api(refused)) if refused.code == 409 => Ok(()),
                made => Ok(made.map(drop)?),
            }
        })
        .await?;
        wait("the machines", async || {
            let [ready, machines, problems] = place.report().await?;
            ensure!(ready == "true", "{}", Vec::from_iter(machines.lines().chain(problems.lines().take(1))).join("; "));
            Ok(machines)
        })
        .await
    }

    /// From the first master to the kubeconfig.
    async fn found(&self, provider: &dyn Provider, place: &Place) -> Result<()> {
        let name = masters::first_name(&self.cloud);
        let others = patiently(STEP_MAX, || provider.instances(&[])).await?.iter().any(|one| one.name != name);
        ensure!(
            !others,
            "it has machines, but {} is missing; `hactl cluster kubeconfig -o` on a master makes one",
            place.kubeconfig()?.display()
        );
        let flags = [("master", name.as_str()), ("founder", &self.request_pem), ("pod-network", &self.pod_network)];
        let user_data = boot::user_data(&self.cloud, &self.spec, &flags).replace(boot::TOKEN, &self.secret);
        make(
            provider,
            &name,
            masters::machine(&self.spec, self.spec.zones.first().context("there is no zone")?, user_data),
        )
        .await?;
        let first = patiently(STEP_MAX, || async {
            let listed = provider.instances(&[]).await?.into_iter().find(|one| !one.address.is_empty());
            listed.ok_or_else(|| Cause::Pending.because(format!("{name} has no address")))
        });
        let api =
            make(provider, &masters::api_name(&self.cloud), masters::api(&self.spec, vec![first.await?.target()]))
                .await?;
        let address = format!("{}:{API_PORT}", api.address);
        let fetched = wait("the first master", async || {
            rpc::join::as_founder(&address, &self.secret).await.context("it installs hactl")
        })
        .await;
        let (certificate_pem, bundles) =
            fetched.context("check --download, --sha256 and --api-from, and the machine's console")?;
        let server = kubeconfig::Server {
            context: place.name.clone(),
            url: format!("https://{address}"),
            tls_name: Some(rpc::tls::API_NAME.into()),
        };
        let credential = Credential { certificate_pem, key_pem: self.key_pem.clone() };
        Ok(kubeconfig::write(&place.kubeconfig()?, kubeconfig::ADMIN_USER, &[server], &credential, &bundles)?)
    }
}
