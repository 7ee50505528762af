//! `hactl local up`: creates or completes a local cluster, until all masters are voters and all nodes are Ready.
//!
//! Each step first checks whether it is already done, so a repeated or resumed `up` only does what is missing.

use std::ffi::OsStr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use base::backoff::Backoff;
use daemon::installation::Installation;
use daemon::prepare::{self, ClusterInitOptions, MachineJoinOptions};
use daemon::settings::SettingFlags;
use daemon::{config, docker_host, setting};
use nix::fcntl::{Flock, FlockArg};

use super::layout::{DirFlag, LocalClusterLayout, LocalMaster};
use super::process::BackgroundProcess;
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::client::{admin, api};
use crate::cli::output::{ProgressLine, note, pluralize, print_warning};
use crate::cli::{flags, local_dir, recovery_key};

/// The first and the longest delay between checks of a condition that `up` waits for. Most conditions hold soon, and a
/// check of the status commits a write.
const FIRST_POLL_DELAY: Duration = Duration::from_millis(20);
const MAX_POLL_DELAY: Duration = Duration::from_millis(250);
/// How many lines of a failed process's log are shown.
const TAIL_LINES: usize = 15;
/// Lifetime of the join tokens that `up` creates. They are revoked right after use, and expire on their own if `up` is
/// killed.
const TOKEN_TTL: Duration = Duration::from_secs(600);

/// Start a cluster in the background and return when it is ready
#[derive(Debug, clap::Args)]
#[command(after_help = "\
It needs root and Docker. Settings that are given as flags apply only to the masters and nodes
that this command creates.

Examples:
  # Start a cluster on this machine
  sudo hactl local up

  # Choose its size
  sudo hactl local up --masters 1 --nodes 2")]
pub struct UpArgs {
    /// Number of masters: 1, 3, 5 or 7 [default: unchanged, or 3 for a new cluster]
    #[arg(long, value_name = "N")]
    masters: Option<usize>,
    /// Number of nodes [default: unchanged, or 2 for a new cluster]
    #[arg(long, value_name = "N")]
    nodes: Option<usize>,
    #[command(flatten)]
    dir: DirFlag,
    /// Timeout for each step, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    timeout: u64,
    #[command(flatten)]
    flags: SettingFlags,
}

impl UpArgs {
    /// Creates and starts the missing masters and nodes, and waits until the cluster is ready.
    pub async fn run(mut self) -> Result<()> {
        if self.masters.is_some_and(|count| count == 0 || count.is_multiple_of(2) || count > 7) {
            bail!("--masters must be 1, 3, 5 or 7: an even number survives no more failures than one less");
        }
        for setting in [setting!(listen_api), setting!(listen_peer)] {
            let name = setting.name;
            anyhow::ensure!(
                !self.flags.is_given(setting),
                "--{name}: a local cluster chooses its ports itself; `hactl local status` shows them"
            );
        }
        // Validate the settings before anything is created or recorded.
        self.flags.resolve(&std::collections::BTreeMap::new())?.cluster()?;
        let dir = self.dir.path();
        let current = if local_dir::has_cluster(&dir) { Some(LocalClusterLayout::load(&dir)?) } else { None };
        if let Some(layout) = &current {
            check_data_dirs(layout)?;
            self.warn_about_ignored_flags(layout)?;
        }
        let size = |flag: Option<usize>, first: usize| flag.unwrap_or(if current.is_some() { 0 } else { first });
        let masters = size(self.masters, 3);
        let nodes = size(self.nodes, 2);
        if nodes > 0 || current.as_ref().is_some_and(|layout| !layout.spec.nodes.is_empty()) {
            self.select_docker(current.as_ref())?;
            check_docker(&self.flags).await?;
        }
        if let Some(layout) = &current {
            reject_orphaned_cluster(layout)?;
        }
        let _lock = lock(&dir)?;
        // The ports stay reserved until every process listens.
        let (layout, _ports) = LocalClusterLayout::load_or_create(&dir, masters, nodes)?;
        // Start the existing masters first, because one master out of three has no quorum.
        for master in layout.spec.masters.iter().filter(|master| Installation::exists(&layout.data_dir(&master.name))) {
            start_machine(&layout, &master.name)?;
        }
        let first = bootstrap_master(&layout)?;
        self.start_first_master(&layout, first).await?;
        self.recovery_key(&layout).await?;
        self.forwarder(&layout).await?;
        for master in layout.spec.masters.iter().filter(|master| master.name != first.name) {
            self.join_master(&layout, master).await?;
        }
        self.wait_for_masters(&layout).await?;
        for node in &layout.spec.nodes {
            self.join_node(&layout, &node.name).await?;
        }
        self.wait_for_nodes(&layout).await?;
        self.wait_for_default_namespace(&layout).await?;
        note(format!("\nReady. Use it with: export KUBECONFIG={}", layout.kubeconfig().display()));
        if layout.spec.masters.iter().any(|master| layout.process(&master.name).runs_another_binary()) {
            print_warning(format!(
                "the cluster still runs the binary that started it; to use this one, run \
                 `hactl local down --dir {}` and start the cluster again",
                layout.dir.display()
            ));
        }
        Ok(())
    }

    /// Warns about flags that the cluster was not created with, because only new machines get them.
    fn warn_about_ignored_flags(&self, layout: &LocalClusterLayout) -> Result<()> {
        let data_dir = layout.data_dir(&bootstrap_master(layout)?.name);
        let Some(installation) = Installation::find(&data_dir)? else { return Ok(()) };
        let ignored = self.flags.unrecorded_flags(&installation.settings).join(", ");
        if !ignored.is_empty() {
            print_warning(format!(
                "{ignored}: existing masters and nodes keep their settings; `hactl settings set` changes the \
                 cluster's. To start over, run `hactl local down --delete --dir {}`",
                layout.dir.display()
            ));
        }
        Ok(())
    }

    /// A cluster that has a node stays on that node's engine; a new one takes the engine from the environment.
    fn select_docker(&mut self, current: Option<&LocalClusterLayout>) -> Result<()> {
        let mut nodes =
            current.into_iter().flat_map(|layout| layout.spec.nodes.iter().map(|node| layout.data_dir(&node.name)));
        let existing = nodes.find(|data_dir| Installation::exists(data_dir));
        let Some(data_dir) = existing.filter(|_| !self.flags.is_given(setting!(docker_host))) else {
            return flags::select_docker_host(&mut self.flags);
        };
        let settings = self.flags.resolve_in(&data_dir, &Installation::load(&data_dir)?.settings)?;
        if let Some(warning) = docker_host::mismatch_warning(&settings) {
            print_warning(warning);
        }
        self.flags.set(setting!(docker_host), &settings.docker_host);
        Ok(())
    }

    fn step_timeout(&self) -> Duration {
        Duration::from_secs(self.timeout)
    }

    /// Returns the settings given to `up`, which are recorded for every machine.
    fn settings(&self) -> SettingFlags {
        self.flags.clone()
    }

    fn master_settings(&self, master: &LocalMaster) -> SettingFlags {
        let mut flags = self.settings();
        flags.set(setting!(listen_api), format!("127.0.0.1:{}", master.api));
        flags.set(setting!(listen_peer), format!("127.0.0.1:{}", master.peer));
        flags
    }

    async fn start_first_master(&self, layout: &LocalClusterLayout, first: &LocalMaster) -> Result<()> {
        let data_dir = layout.data_dir(&first.name);
        if !Installation::exists(&data_dir) {
            let progress = ProgressLine::start(format!("creating the cluster with {}", first.name));
            let mut flags = self.master_settings(first);
            let settings = flags.resolve(&Default::default())?;
            if settings.is_default(setting!(cluster_cidr)) {
                flags.set(
                    setting!(cluster_cidr),
                    prepare::free_range(settings.service_cluster_ip_range.primary)?.to_string(),
                );
            }
            prepare::init(ClusterInitOptions {
                data_dir: data_dir.clone(),
                name: first.name.clone(),
                advertise_api: format!("127.0.0.1:{}", first.api),
                advertise_peer: format!("127.0.0.1:{}", first.peer),
                node: None,
                flags,
            })?;
            progress.done("created");
        }
        start_machine(layout, &first.name)?;
        write_kubeconfig(layout)?;
        self.wait("waiting for a leader", &[layout.process(&first.name)], async || {
            let response = admin::fetch_status(&KubeconfigFlags::from_path(layout.kubeconfig())).await;
            Ok(match response {
                Ok(response) if admin::leader_name(&response).is_some() => None,
                Ok(_) => Some("no leader yet".to_owned()),
                Err(_) => Some("no response yet".to_owned()),
            })
        })
        .await
    }

    /// Creates the recovery key and stores it in a file instead of printing it, since the cluster and its key are on
    /// one machine anyway.
    async fn recovery_key(&self, layout: &LocalClusterLayout) -> Result<()> {
        let file = layout.dir.join(recovery_key::LOCAL_FILE);
        if file.exists() {
            return Ok(());
        }
        let key = ::master::snapshot::SnapshotRecoveryKey::generate();
        recovery_key::write(&file, &key)?;
        let first = recovery_key::set(&KubeconfigFlags::from_path(layout.kubeconfig()), &key, true).await;
        match first {
            Ok(true) => chown_to_sudo_user(&file),
            Ok(false) => std::fs::remove_file(&file).with_context(|| format!("cannot remove {}", file.display())),
            Err(error) => Err(recovery_key::handle_set_failure(Some(&file), error)),
        }
    }

    async fn forwarder(&self, layout: &LocalClusterLayout) -> Result<()> {
        let dir = layout.dir.as_os_str();
        let process = layout.forwarder();
        process.start(&[OsStr::new("local"), OsStr::new("forward"), OsStr::new("--dir"), dir])?;
        self.wait("starting the forwarder", &[process], async || {
            // The forwarder is expected not to listen at first, so no detail is shown.
            let connected = tokio::net::TcpStream::connect(("127.0.0.1", layout.spec.port)).await;
            Ok(connected.err().map(|_| String::new()))
        })
        .await
    }

    async fn join_master(&self, layout: &LocalClusterLayout, master: &LocalMaster) -> Result<()> {
        let data_dir = layout.data_dir(&master.name);
        if !Installation::exists(&data_dir) {
            let progress = ProgressLine::start(format!("joining {}", master.name));
            let token = LocalJoinToken::create(layout, true).await?;
            let replaces = self.lost_member(layout, master).await?;
            let joined = prepare::join(MachineJoinOptions {
                data_dir,
                name: master.name.clone(),
                address: format!("127.0.0.1:{}", self.running_master(layout)?.api),
                token: token.0.clone(),
                master: Some((format!("127.0.0.1:{}", master.api), format!("127.0.0.1:{}", master.peer))),
                node: None,
                replaces,
                flags: self.master_settings(master),
            })
            .await;
            token.revoke(layout).await;
            joined.with_context(|| format!("cannot join {}", master.name))?;
            progress.done("joined");
        }
        start_machine(layout, &master.name).map(drop)
    }

    /// Returns the ID of the unreachable member that this master was before it lost its data directory. Unless
    /// replaced, that member would remain a voter.
    async fn lost_member(&self, layout: &LocalClusterLayout, master: &LocalMaster) -> Result<Option<String>> {
        let status = admin::fetch_status(&KubeconfigFlags::from_path(layout.kubeconfig())).await?;
        let same = |info: &&rpc::pb::MemberInfo| info.name == master.name;
        let unreachable = status.members.iter().filter(|member| !member.reachable);
        Ok(unreachable.filter_map(|member| member.member.as_ref()).find(same).map(|info| info.id.to_string()))
    }

    async fn join_node(&self, layout: &LocalClusterLayout, name: &str) -> Result<()> {
        let data_dir = layout.data_dir(name);
        if !Installation::exists(&data_dir) {
            let progress = ProgressLine::start(format!("joining {name}"));
            let mut flags = self.settings();
            split_node_capacity(&mut flags, layout.spec.nodes.len())?;
            if flags.is_given(setting!(root_dir)) {
                anyhow::ensure!(layout.spec.nodes.len() == 1, "--root-dir: several nodes cannot share this directory");
            } else {
                let root_dir = std::path::absolute(kubelet::private_root_dir(&data_dir))?;
                flags.set(setting!(root_dir), root_dir.to_string_lossy());
            }
            let token = LocalJoinToken::create(layout, false).await?;
            let joined = prepare::join(MachineJoinOptions {
                data_dir,
                name: name.to_owned(),
                address: format!("127.0.0.1:{}", self.running_master(layout)?.api),
                token: token.0.clone(),
                master: None,
                node: Some(name.to_owned()),
                replaces: None,
                flags,
            })
            .await;
            token.revoke(layout).await;
            joined.with_context(|| format!("cannot join {name}"))?;
            progress.done("joined");
        }
        start_machine(layout, name).map(drop)
    }

    /// Returns a running master through which a machine can join.
    fn running_master<'a>(&self, layout: &'a LocalClusterLayout) -> Result<&'a LocalMaster> {
        let serves = |master: &&LocalMaster| {
            // One that was only just started may not listen yet.
            let address = std::net::SocketAddr::from(([127, 0, 0, 1], master.api));
            let connected = std::net::TcpStream::connect_timeout(&address, Duration::from_millis(250));
            layout.process(&master.name).pid().is_some() && connected.is_ok()
        };
        let living = layout.spec.masters.iter().find(serves);
        living.context("no master is running; look at the logs in the cluster's directory")
    }

    async fn wait_for_masters(&self, layout: &LocalClusterLayout) -> Result<()> {
        let all = layout.spec.masters.len();
        let processes: Vec<BackgroundProcess> =
            layout.spec.masters.iter().map(|master| layout.process(&master.name)).collect();
        let who = pluralize(all, "master");
        let predicate = if all == 1 { "votes" } else { "vote" };
        self.wait(&format!("waiting until {who} {predicate}"), &processes, async || {
            let response = match admin::fetch_status(&KubeconfigFlags::from_path(layout.kubeconfig())).await {
                Ok(response) => response,
                Err(error) => return Ok(Some(first_line(&error))),
            };
            let voting = response.members.iter().filter(|member| member.voter && member.reachable).count();
            let leads = admin::leader_name(&response).is_some();
            Ok(match (voting >= all, leads) {
                (true, true) => None,
                (_, false) => Some("no leader yet".to_owned()),
                (false, _) => Some(format!("{voting} of {all}")),
            })
        })
        .await
    }

    /// Waits until the controllers have created the namespace `default` and its ServiceAccount, which pods need.
    async fn wait_for_default_namespace(&self, layout: &LocalClusterLayout) -> Result<()> {
        use k8s_openapi::api::core::v1::ServiceAccount;
        let processes: Vec<BackgroundProcess> =
            layout.spec.masters.iter().map(|master| layout.process(&master.name)).collect();
        let client = KubeconfigFlags::from_path(layout.kubeconfig()).kube_client().await?;
        let resource = kube::api::ApiResource::erase::<ServiceAccount>(&());
        let accounts = kube::Api::<kube::api::DynamicObject>::namespaced_with(client, "default", &resource);
        self.wait("waiting for the namespace default", &processes, async || {
            Ok(match accounts.get_opt("default").await {
                Ok(account) => account.is_none().then(|| "no ServiceAccount yet".to_owned()),
                Err(error) => Some(first_line(&error.into())),
            })
        })
        .await
    }

    async fn wait_for_nodes(&self, layout: &LocalClusterLayout) -> Result<()> {
        let names: Vec<&str> = layout.spec.nodes.iter().map(|node| node.name.as_str()).collect();
        if names.is_empty() {
            return Ok(());
        }
        let processes: Vec<BackgroundProcess> = names.iter().map(|name| layout.process(name)).collect();
        let client = KubeconfigFlags::from_path(layout.kubeconfig()).kube_client().await?;
        let who = pluralize(names.len(), "node");
        let predicate = if names.len() == 1 { "is" } else { "are" };
        self.wait(&format!("waiting until {who} {predicate} Ready"), &processes, async || {
            let missing = match unready(&client, &names).await {
                Ok(missing) => missing,
                Err(error) => return Ok(Some(first_line(&error))),
            };
            Ok((!missing.is_empty()).then(|| format!("not yet {}", missing.join(", "))))
        })
        .await
    }

    /// Polls until `check` returns `None`. Fails if one of the processes exits or the step times out.
    async fn wait(
        &self,
        what: &str,
        processes: &[BackgroundProcess],
        mut check: impl AsyncFnMut() -> Result<Option<String>>,
    ) -> Result<()> {
        let since = Instant::now();
        let mut progress = ProgressLine::start(what);
        let mut backoff = Backoff::new(FIRST_POLL_DELAY, MAX_POLL_DELAY);
        loop {
            let missing = check().await?;
            let Some(missing) = missing else {
                progress.done("done");
                return Ok(());
            };
            if let Some(dead) = processes.iter().find(|process| process.pid().is_none()) {
                drop(progress);
                bail!("{what} failed because a process ended; {}", dead.tail(TAIL_LINES));
            }
            if since.elapsed() > self.step_timeout() {
                drop(progress);
                let tail = processes.last().map(|process| process.tail(TAIL_LINES)).unwrap_or_default();
                bail!("{what} took longer than {} s ({missing}); {tail}", self.timeout);
            }
            progress.update(&missing);
            backoff.wait().await;
        }
    }
}

/// A short-lived join token for one machine of a local cluster.
struct LocalJoinToken(String);

impl LocalJoinToken {
    /// Creates a join token for a master if `master` is set, and for a node otherwise.
    async fn create(layout: &LocalClusterLayout, master: bool) -> Result<Self> {
        let access = KubeconfigFlags::from_path(layout.kubeconfig());
        admin::create_token(&access, master, !master, TOKEN_TTL, "hactl local up").await.map(Self)
    }

    /// Revokes the token. If that fails, prints a note; the token then expires on its own.
    async fn revoke(self, layout: &LocalClusterLayout) {
        let revoked = async {
            let id = rpc::token::JoinToken::parse(&self.0)?.id;
            admin::revoke_token(&KubeconfigFlags::from_path(layout.kubeconfig()), &id).await
        };
        if let Err(error) = revoked.await {
            note(format!(
                "a join token could not be revoked and expires in {} min: {error:#}",
                TOKEN_TTL.as_secs() / 60
            ));
        }
    }
}

fn first_line(error: &anyhow::Error) -> String {
    format!("{error:#}").lines().next().unwrap_or_default().to_owned()
}

async fn unready(client: &kube::Client, names: &[&str]) -> Result<Vec<String>> {
    use k8s_openapi::api::core::v1::Node;
    let nodes = api::untyped_api::<Node>(client.clone()).list(&kube::api::ListParams::default()).await?;
    let ready = |name: &str| {
        nodes.items.iter().filter(|node| node.metadata.name.as_deref() == Some(name)).any(api::is_node_ready)
    };
    Ok(names.iter().filter(|name| !ready(name)).map(|name| (*name).to_owned()).collect())
}

/// Returns the master that the others join: the first one that is already installed, or else the first one listed,
/// which then creates the cluster.
fn bootstrap_master(layout: &LocalClusterLayout) -> Result<&LocalMaster> {
    let mut masters = layout.spec.masters.iter();
    let created = masters.find(|master| Installation::exists(&layout.data_dir(&master.name)));
    created.or(layout.spec.masters.first()).context("a cluster has a master")
}

/// Starts `hactl run` for one machine, unless it runs.
pub fn start_machine(layout: &LocalClusterLayout, name: &str) -> Result<i32> {
    let data_dir = layout.data_dir(name);
    layout.process(name).start(&[OsStr::new("run"), OsStr::new("--data-dir"), data_dir.as_os_str()])
}

/// Locks the cluster's directory, so that only one `up` or `down` runs in it at a time.
pub fn lock(dir: &Path) -> Result<Flock<std::fs::File>> {
    let created = std::fs::create_dir_all(dir).and_then(|()| std::fs::File::create(dir.join(".lock")));
    let file =
        created.with_context(|| format!("cannot write in {}; choose another place with --dir", dir.display()))?;
    Flock::lock(file, FlockArg::LockExclusiveNonblock)
        .map_err(|_| anyhow::anyhow!("another `hactl local up` or `down` works in {}; wait for it", dir.display()))
}

/// Fails if this build cannot use the data directory of one of the machines.
fn check_data_dirs(layout: &LocalClusterLayout) -> Result<()> {
    for name in layout.names() {
        Installation::find(&layout.data_dir(&name))?;
    }
    Ok(())
}

/// Fails if all masters have lost their data but nodes or the recovery key remain, because creating a new cluster would
/// discard those.
fn reject_orphaned_cluster(layout: &LocalClusterLayout) -> Result<()> {
    let created = |name: &String| Installation::exists(&layout.data_dir(name));
    let nodes: Vec<&str> = layout.spec.nodes.iter().map(|node| node.name.as_str()).collect();
    let left =
        nodes.iter().any(|name| created(&(*name).to_owned())) || layout.dir.join(recovery_key::LOCAL_FILE).exists();
    if !left || layout.spec.masters.iter().any(|master| created(&master.name)) {
        return Ok(());
    }
    let dir = layout.dir.display();
    let first = layout.spec.masters.first().map_or("master-1", |master| master.name.as_str());
    bail!(
        "no master of the cluster in {dir} has its data any more. From a snapshot: `hactl cluster snapshot restore \
         FILE --recovery-key-file {dir}/recovery.key --data-dir {dir}/{first} --start`; or start over: `hactl local \
         down --delete --dir {dir}`"
    );
}

async fn check_docker(flags: &SettingFlags) -> Result<()> {
    let settings = flags.resolve(&std::collections::BTreeMap::new())?;
    let host = &settings.docker_host;
    let Some(path) = host.strip_prefix("unix://") else { return Ok(()) };
    let response = tokio::time::timeout(Duration::from_secs(5), tokio::net::UnixStream::connect(path)).await;
    match response {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => bail!(
            "cannot connect to Docker at {host} ({error}); start it (`systemctl start docker`, or `dockerd &`), \
             or give --docker-host, or --nodes 0"
        ),
        Err(_) => bail!("the Docker engine at {host} does not respond; restart it"),
    }
}

/// Gives each node an equal share of the machine's CPU and memory, unless the user has set them.
fn split_node_capacity(flags: &mut SettingFlags, nodes: usize) -> Result<()> {
    let nodes = nodes.max(1) as u64;
    if !flags.is_given(setting!(node_cpu)) {
        let cores = std::thread::available_parallelism().map_or(1, |count| count.get() as u64);
        flags.set(setting!(node_cpu), format!("{}m", cores * 1000 / nodes));
    }
    if !flags.is_given(setting!(node_memory)) {
        let total = base::memory::machine_bytes()? / 1024;
        flags.set(setting!(node_memory), format!("{}KiB", total / nodes));
    }
    Ok(())
}

/// Writes the administrator's kubeconfig, with the forwarder as the first context and one more context per master.
fn write_kubeconfig(layout: &LocalClusterLayout) -> Result<()> {
    let first = bootstrap_master(layout)?;
    let mut addresses = vec![("local".to_owned(), format!("https://127.0.0.1:{}", layout.spec.port))];
    addresses.extend(layout.spec.masters.iter().map(|master| (master.name.clone(), master.url())));
    let servers: Vec<_> = addresses
        .into_iter()
        .map(|(context, url)| rpc::pki::kubeconfig::KubeconfigServer { context, url, tls_name: None })
        .collect();
    let installation = Installation::load(&layout.data_dir(&first.name))?;
    let settings = installation.resolve_settings(&layout.data_dir(&first.name))?;
    let lifetimes = config::lifetimes(&settings);
    master::write_kubeconfig(&layout.data_dir(&first.name), &layout.kubeconfig(), &servers, &lifetimes)?;
    chown_to_sudo_user(&layout.kubeconfig())
}

/// Makes the user who invoked sudo the owner of a file. Does nothing without sudo.
fn chown_to_sudo_user(path: &Path) -> Result<()> {
    let id = |name: &str| std::env::var(name).ok().and_then(|id| id.parse().ok());
    let (Some(user), Some(group)) = (id("SUDO_UID"), id("SUDO_GID")) else { return Ok(()) };
    if !nix::unistd::geteuid().is_root() {
        return Ok(());
    }
    std::os::unix::fs::chown(path, Some(user), Some(group))
        .with_context(|| format!("cannot give {} to the user {user}", path.display()))
}
