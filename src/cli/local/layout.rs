//! The names and ports of a local cluster, which are chosen once and stored in `local.json`. This module does not start
//! or stop processes.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use daemon::installation::Installation;
use serde::{Deserialize, Serialize};

use super::ports::LocalPortAllocator;
use super::process::BackgroundProcess;
use crate::cli::local_dir::{self, SPEC_FILE};

/// Whether hactl creates a file of this name in the directory of a local cluster, beside the machines' data dirs.
pub fn is_cluster_file(name: &str) -> bool {
    let name = name.trim_suffix(".new");
    [SPEC_FILE, ".local.json", ".lock", "admin.kubeconfig"].contains(&name)
        || is_recovery_key(name)
        || name.starts_with(base::fs::TEMPORARY_PREFIX)
}

/// Whether a file of this name in the directory of a local cluster holds its recovery key, or an earlier one.
pub fn is_recovery_key(name: &str) -> bool {
    name == "recovery.key" || (name.starts_with("recovery-until-") && name.ends_with(".key"))
}

/// A local cluster's directory, with the names and ports of its machines.
#[derive(Clone, Debug)]
pub struct LocalClusterLayout {
    /// The canonical path of the directory.
    pub dir: PathBuf,
    /// The contents of its `local.json`.
    pub spec: LocalClusterSpec,
}

/// Contents of `local.json`: the masters, nodes and ports of a local cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct LocalClusterSpec {
    /// Port of the TCP forwarder, which `admin.kubeconfig` points to.
    pub port: u16,
    pub masters: Vec<LocalMaster>,
    pub nodes: Vec<LocalClusterNode>,
}

/// The name and loopback ports of a master in a local cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LocalMaster {
    pub name: String,
    pub api: u16,
    pub peer: u16,
}

/// The name of a node in a local cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LocalClusterNode {
    pub name: String,
}

impl LocalMaster {
    /// Returns the URL of this master's API server.
    pub fn url(&self) -> String {
        format!("https://127.0.0.1:{}", self.api)
    }
}

impl LocalClusterLayout {
    /// Loads the local cluster in `dir`.
    ///
    /// # Errors
    /// Fails if `local.json` is missing, unreadable or corrupt. Also fails for another user's cluster, except for root:
    /// the machines' directories are private, so their processes and data would appear to be gone.
    pub fn load(dir: &Path) -> Result<Self> {
        let path = dir.join(SPEC_FILE);
        let owner = match std::fs::metadata(&path) {
            Ok(metadata) => metadata.uid(),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                bail!("there is no local cluster in {}; create one with `hactl local up --dir {0}`", dir.display())
            }
            Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
        };
        let user = nix::unistd::geteuid();
        if !user.is_root() && user.as_raw() != owner {
            bail!("the local cluster in {} belongs to another user; use sudo and `--dir {0}`", dir.display());
        }

        let text = std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let plan = serde_json::from_slice(&text).with_context(|| {
            format!(
                "{} is damaged; restore it. To start over, end the processes that NAME/process.json beside it name, \
                 remove their containers, and move the directory away: NAME/volumes holds the data of claims",
                path.display()
            )
        })?;
        Ok(Self { dir: std::fs::canonicalize(dir)?, spec: plan })
    }

    /// Loads or creates the local cluster's `local.json`, and extends it to at least the given numbers of masters and
    /// nodes.
    ///
    /// Ports that are not in use yet are replaced if another process has taken them. All ports stay reserved until the
    /// returned allocator is dropped. A master of an existing cluster that lost its data rejoins on its previous ports,
    /// where the others expect it.
    pub fn load_or_create(dir: &Path, masters: usize, nodes: usize) -> Result<(Self, LocalPortAllocator)> {
        let mut layout = if local_dir::has_cluster(dir) {
            Self::load(dir)?
        } else {
            Self { dir: std::fs::canonicalize(dir)?, spec: LocalClusterSpec::default() }
        };
        let mut ports = LocalPortAllocator::new(layout.spec.used_ports());
        // The kubeconfig names the forwarder's port, and the others know a master's once it has joined.
        let formed = layout.kubeconfig().exists();
        if !formed {
            layout.spec.port = ports.reserve_or_allocate(layout.spec.port)?;
        }
        let created: Vec<bool> =
            layout.spec.masters.iter().map(|master| Installation::exists(&layout.data_dir(&master.name))).collect();
        let plan = &mut layout.spec;
        for (master, _) in plan.masters.iter_mut().zip(created).filter(|(_, created)| !created) {
            let mut chosen =
                |port| if formed { ports.reclaim_or_allocate(port) } else { ports.reserve_or_allocate(port) };
            (master.api, master.peer) = (chosen(master.api)?, chosen(master.peer)?);
        }
        for number in plan.masters.len() + 1..=masters {
            plan.masters.push(LocalMaster {
                name: format!("master-{number}"),
                api: ports.allocate()?,
                peer: ports.allocate()?,
            });
        }
        for number in plan.nodes.len() + 1..=nodes {
            plan.nodes.push(LocalClusterNode { name: format!("node-{number}") });
        }
        layout.save()?;
        Ok((layout, ports))
    }

    fn save(&self) -> Result<()> {
        let text = serde_json::to_vec_pretty(&self.spec)?;
        let path = self.dir.join(SPEC_FILE);
        base::fs::replace(&path, text, 0o644).with_context(|| format!("cannot write {}", path.display()))
    }

    /// Returns the data directory of the machine with this name.
    pub fn data_dir(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Returns the handle of the background process of the machine with this name.
    pub fn process(&self, name: &str) -> BackgroundProcess {
        BackgroundProcess::new(self.data_dir(name))
    }

    /// Returns the handle of the TCP forwarder's process.
    pub fn forwarder(&self) -> BackgroundProcess {
        self.process("forwarder")
    }

    /// Returns the path of the cluster's administrator kubeconfig.
    pub fn kubeconfig(&self) -> PathBuf {
        self.dir.join("admin.kubeconfig")
    }

    /// Returns whether `name` is one of the cluster's nodes.
    pub fn is_node(&self, name: &str) -> bool {
        self.spec.nodes.iter().any(|node| node.name == name)
    }

    /// Returns the names of all machines, masters first.
    pub fn names(&self) -> Vec<String> {
        let masters = self.spec.masters.iter().map(|master| master.name.clone());
        masters.chain(self.spec.nodes.iter().map(|node| node.name.clone())).collect()
    }

    /// Checks that the cluster has a machine with this name.
    ///
    /// # Errors
    /// Fails with the list of valid names.
    pub fn check_name(&self, name: &str) -> Result<()> {
        let names = self.names();
        if names.iter().any(|known| known == name) {
            return Ok(());
        }
        bail!("there is no `{name}` in this cluster; there are {}", names.join(", "))
    }
}

impl LocalClusterSpec {
    fn used_ports(&self) -> Vec<u16> {
        let masters = self.masters.iter().flat_map(|master| [master.api, master.peer]);
        masters.chain([self.port]).collect()
    }
}

/// The `--dir` flag that selects a local cluster.
#[derive(Clone, Debug, clap::Args)]
pub struct DirFlag {
    /// The cluster's directory [default: ~/.hactl/local]
    #[arg(long, value_name = "DIR", env = "HACTL_LOCAL_DIR", hide_env = true)]
    dir: Option<PathBuf>,
}

impl DirFlag {
    /// Returns the local cluster's directory: `--dir` or the default.
    pub fn path(&self) -> PathBuf {
        self.dir.clone().unwrap_or_else(local_dir::default_dir)
    }

    /// Loads the local cluster in the selected directory.
    ///
    /// # Errors
    /// Fails if the directory holds no local cluster.
    pub fn load(&self) -> Result<LocalClusterLayout> {
        LocalClusterLayout::load(&self.path())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_distinct_and_kept() {
        let _guard = crate::cli::tests::FORK_LOCK.blocking_lock();
        let dir = tempfile::tempdir().expect("dir");
        let (first, kept) = LocalClusterLayout::load_or_create(dir.path(), 3, 2).expect("plan");
        let mut ports = first.spec.used_ports();
        assert_eq!(ports.len(), 7);
        ports.sort_unstable();
        ports.dedup();
        assert_eq!(ports.len(), 7, "distinct");
        drop(kept);
        let (again, kept) = LocalClusterLayout::load_or_create(dir.path(), 3, 3).expect("again");
        assert_eq!(again.spec.used_ports(), first.spec.used_ports());
        assert_eq!(again.names(), ["master-1", "master-2", "master-3", "node-1", "node-2", "node-3"]);
        drop(kept);

        // A port that was only planned is replaced if another process took it; the ports of a joined master stay.
        let [one, two] = [&first.spec.masters[0], &first.spec.masters[1]];
        std::fs::create_dir(first.data_dir(&one.name)).expect("dir");
        std::fs::write(first.data_dir(&one.name).join("hactl.json"), "{}").expect("write");
        let taken = [one.api, two.peer].map(|port| std::net::TcpListener::bind(("127.0.0.1", port)).expect("free"));
        let (third, _kept) = LocalClusterLayout::load_or_create(dir.path(), 3, 2).expect("again");
        drop(taken);
        let [same, moved] = [&third.spec.masters[0], &third.spec.masters[1]];
        assert_eq!((same.api, same.peer, moved.api), (one.api, one.peer, two.api));
        assert_ne!(moved.peer, two.peer);
        assert_eq!(LocalClusterLayout::load(dir.path()).expect("kept").spec.used_ports(), third.spec.used_ports());
    }

    #[test]
    fn a_master_that_lost_its_data_gets_its_reserved_ports_back() {
        let dir = tempfile::tempdir().expect("dir");
        let (first, kept) = LocalClusterLayout::load_or_create(dir.path(), 3, 0).expect("plan");
        drop(kept);
        std::fs::write(first.kubeconfig(), "").expect("write");
        let lost = &first.spec.masters[0];
        let moved = &first.spec.masters[1];
        let mut forwarder = super::super::ports::ReservedPortSockets::default();
        assert!(forwarder.reserve_shared(lost.api) && forwarder.reserve_shared(lost.peer));
        let taken = std::net::TcpListener::bind(("127.0.0.1", moved.api)).expect("free");
        let (again, _kept) = LocalClusterLayout::load_or_create(dir.path(), 3, 0).expect("again");
        drop(taken);
        assert_eq!((again.spec.masters[0].api, again.spec.masters[0].peer), (lost.api, lost.peer));
        assert_ne!(again.spec.masters[1].api, moved.api, "somebody listens there");
        assert_eq!(again.spec.masters[1].peer, moved.peer);
    }
}
