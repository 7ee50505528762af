//! `hactl cluster replace`: this machine takes the place of a dead master, as a new member with a new id. Run on the machine
//! whose database is damaged it needs nothing else; on an empty machine it needs a master's address and a token.
//!
//! It is also how a master of an earlier epoch rejoins after a recovery or a restore. The machine's node is not touched.
//!
//! The old database is put aside, not removed: it may be all that is left of something.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use k8s_openapi::api::core::v1::Node;
use rpc::pb;
use rpc::pb::cluster_client::ClusterClient;
use rpc::pki;

use super::super::credentials::{self, Access, FILE};
use super::super::installation::{self, Installation, MasterRole, NodeRole};
use super::super::progress::{Progress, note};
use super::super::settings::Flags;
use super::super::{cleanup, run};
use super::{DataDir, init, join, next, prepare, unit};

const TOKEN_TTL: Duration = Duration::from_secs(600);
const TOKEN_WITHIN: Duration = Duration::from_secs(20);
const TOKEN_PAUSE: Duration = Duration::from_millis(500);
/// How long the check that the cluster knows this machine's node may take.
const NODE_CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// What a member's database is made of, and the mark that it cannot be trusted.
pub(super) const DATABASE: [&str; 6] = ["log", "log.synced", "state", "members", "snapshots", "quarantine"];

/// Put this machine in the place of a dead master
#[derive(Debug, clap::Args)]
pub struct Replace {
    /// Name or id of the dead master [default: the one whose data dir this is]
    dead: Option<String>,
    /// `host:port` of a living master [default: one that this machine's kubeconfig names]
    #[arg(long, value_name = "ADDRESS")]
    from: Option<String>,
    /// A token for masters [default: one made with this machine's kubeconfig]
    #[arg(long, value_name = "TOKEN", env = "HACTL_TOKEN", hide_env = true, hide_env_values = true)]
    token: Option<String>,
    /// The new master's name [default: that of this data dir, else the host name]
    #[arg(long, value_name = "NAME")]
    node_name: Option<String>,
    /// The address or name that others reach this machine at [default: as before, else that of its default route]
    #[arg(long, value_name = "HOST")]
    advertise: Option<String>,
    /// Become the server instead of installing a systemd unit (the default where systemd does not run)
    #[arg(long)]
    foreground: bool,
    /// Only prepare the data dir: something else runs `hactl run`
    #[arg(long, conflicts_with = "foreground")]
    no_start: bool,
    #[command(flatten)]
    data_dir: DataDir,
    #[command(flatten)]
    flags: Flags,
}

impl Replace {
    pub async fn run(self) -> Result<()> {
        if let Some(token) = &self.token {
            rpc::token::Token::parse(token)?;
        }
        let data_dir = std::path::absolute(&self.data_dir.data_dir)?;
        let installation = if Installation::exists(&data_dir) {
            self.repair(&data_dir, Installation::load(&data_dir)?).await?
        } else {
            self.on_an_empty_machine(&data_dir).await?
        };
        if self.no_start {
            return Ok(());
        }
        if !self.foreground && next::local(&data_dir).is_some() && next::start_now(&data_dir).await? {
            return Ok(());
        }
        let announce = join::announce(&data_dir, &installation);
        init::serve(&data_dir, &installation, self.foreground, &self.flags, announce).await
    }

    /// The disk is new: as a join, but the dead member goes first.
    async fn on_an_empty_machine(&self, data_dir: &Path) -> Result<Installation> {
        let settings = self.flags.resolve(&Default::default())?;
        let (Some(dead), Some(from), Some(token)) = (&self.dead, &self.from, &self.token) else {
            bail!(
                "{} holds nothing, so say whom to replace, by which master, and with a token of `hactl cluster token create --master`: \
                 hactl cluster replace <dead> --from <host:port> --token hactl-…",
                data_dir.display()
            );
        };
        let progress = Progress::start(format!("taking the place of {dead}"));
        let installation = prepare::join(prepare::Join {
            data_dir: data_dir.to_owned(),
            name: init::own_name(self.node_name.as_deref())?,
            address: from.clone(),
            token: token.clone(),
            master: Some(init::addresses(self.advertise.as_deref(), &settings)?),
            node: None,
            replaces: Some(dead.clone()),
            flags: self.flags.clone(),
        })
        .await?;
        progress.done("joined as a new member");
        Ok(installation)
    }

    /// The machine is known; its database is lost or damaged. Node, name, addresses and settings stay.
    async fn repair(&self, data_dir: &Path, present: Installation) -> Result<Installation> {
        let Some(role) = present.master.clone() else {
            bail!(
                "{} belongs to a machine that is only a node. To make it a master too, run `hactl cluster leave`, which removes its pods \
                 and keeps volume data, then `hactl cluster join … --master --node`",
                data_dir.display()
            );
        };
        let name = self.node_name.clone().unwrap_or_else(|| present.name.clone());
        let settings = self.flags.resolve(&present.settings)?;
        let (advertise_api, advertise_peer) = match &self.advertise {
            Some(_) => init::addresses(self.advertise.as_deref(), &settings)?,
            None => (role.advertise_api.clone(), role.advertise_peer.clone()),
        };
        run::check_snapshot_dir(data_dir, &settings)?;
        let mut access = known_masters(data_dir, &present).await?;
        access.also.extend(self.from.clone());
        let ran = run::runs(data_dir)?;
        if ran {
            refuse_healthy(data_dir, &access, &present).await?;
            run::separate(data_dir)?;
        }
        // Before anything is stopped, so that the node is not down while the masters are searched for.
        let known_epoch = present.epoch.max(master::known_epoch(data_dir)?);
        let (address, token) = self.way_in(&access, &role, known_epoch).await?;
        // A member of an earlier epoch has been removed already, and its id may be another member's now.
        let own_id = (known_epoch == present.epoch).then(|| role.member_id.to_string());
        let join = master::Join {
            data_dir: data_dir.to_owned(),
            address,
            token,
            master: Some(master::JoinMaster {
                name: name.clone(),
                advertise_api: advertise_api.clone(),
                advertise_peer: advertise_peer.clone(),
                kubeconfig: data_dir.join(FILE),
            }),
            node: None,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            nonce: installation::nonce(data_dir)?,
            replaces: self.dead.clone().or(own_id),
            epoch: known_epoch,
        };
        let progress = Progress::start("stopping what runs here");
        unit::stop(data_dir)?;
        run::stop(data_dir).await?;
        progress.done("stopped");

        let progress =
            Progress::start(format!("taking the place of {}", self.dead.as_deref().unwrap_or(&present.name)));
        let checked_join = async {
            master::check_peer_ports(&join, settings.text("listen-peer").unwrap_or_default()).await?;
            anyhow::Ok(master::join(&join).await?)
        };
        let joined = match checked_join.await {
            // The database is as it was.
            Err(error) if ran => return Err(next::start_again(data_dir, error).await),
            joined => joined?,
        };
        if self.foreground || self.no_start {
            // Something else runs it from now on.
            unit::remove(data_dir)?;
        }
        let member_id = joined.member_id.context("the masters gave no member id")?;
        let previous_keys = pki::Dir::of(&data_dir.join(aside_name(&present)));
        if present.node.is_some() && previous_keys.path().exists() {
            // An interrupted restore has moved the node's certificate aside.
            pki::Dir::of(data_dir).write_credential(pki::files::NODE, &previous_keys.credential(pki::files::NODE)?)?;
        }
        let aside = put_aside(data_dir, &aside_name(&present), &DATABASE)?;
        let mut given = present.settings.clone();
        given.extend(self.flags.given());
        let installation = Installation {
            cluster_id: joined.cluster_id,
            epoch: joined.epoch,
            name,
            master: Some(MasterRole { member_id, advertise_api, advertise_peer }),
            settings: prepare::recorded(given, joined.settings),
            ..present
        };
        // Last: whatever fails before, the same command goes on from there.
        installation.save(data_dir)?;
        cleanup::remove(&data_dir.join(cleanup::RESTORE_MARKER))?;
        if master::epoch::is_interrupted(data_dir) {
            master::epoch::complete(data_dir)?;
        }
        let _ = std::fs::remove_file(data_dir.join(installation::NONCE));
        progress.done(&format!("joined as member {member_id}"));
        if let Some(aside) = aside {
            note(format!("the old database is in {}; remove it when the new member votes", aside.display()));
        }
        if let Some(node) = &installation.node {
            let (name, address) = (&node.name, &join.address);
            match is_registered(data_dir, address, node).await {
                Ok(true) => {}
                Ok(false) => note(format!(
                    "warning: the cluster does not know this machine's node {name}, so it is rejected and gets no pods. When this \
                     master votes, run `hactl cluster leave` here, which removes the pods and keeps volume data, and then `hactl \
                     cluster join {address} --master --node --node-name {name} --token …` with the same data dir"
                )),
                Err(error) => note(format!("cannot check that the cluster knows node {name}: {error:#}")),
            }
        }
        Ok(installation)
    }

    /// A living master, of `known_epoch` or a later one, and a token for it.
    async fn way_in(&self, access: &Access, role: &MasterRole, known_epoch: u64) -> Result<(String, String)> {
        if let (Some(from), Some(token)) = (&self.from, &self.token) {
            return Ok((from.clone(), token.clone()));
        }
        // With a member dead the leader may be changing just now.
        let since = Instant::now();
        loop {
            match self.find_master(access, role, known_epoch).await {
                Ok(found) => return Ok(found),
                Err(error) if since.elapsed() > TOKEN_WITHIN => {
                    return Err(error.context(
                        "nothing was changed; give --from <host:port> and --token (`hactl cluster token create --master` on \
                         another master)",
                    ));
                }
                Err(_) => tokio::time::sleep(TOKEN_PAUSE).await,
            }
        }
    }

    /// One attempt of [`Self::way_in`].
    async fn find_master(&self, access: &Access, role: &MasterRole, known_epoch: u64) -> Result<(String, String)> {
        let mut statuses = super::all_statuses(access).await?.into_iter();
        let found = statuses.find(|(address, status)| {
            status.epoch >= known_epoch
                && self.from.as_ref().map_or(*address != role.advertise_api, |from| from == address)
        });
        let (address, _) = found.context("no other master answers")?;
        if let Some(token) = &self.token {
            return Ok((address, token.clone()));
        }
        let mut client = ClusterClient::new(super::masters(access).await?.connect_to(&address).await?);
        let request = pb::CreateTokenRequest {
            master: true,
            node: false,
            ttl_seconds: TOKEN_TTL.as_secs(),
            nodes_max: 0,
            description: "for `hactl cluster replace`".to_owned(),
        };
        let created = client.create_token(super::timed(request)).await.map_err(super::refused);
        Ok((address, created.context("cannot make a token")?.into_inner().token))
    }
}

/// This machine's credentials, for all masters that it has heard of, also before an interrupted restore or recovery.
async fn known_masters(data_dir: &Path, present: &Installation) -> Result<Access> {
    // The kubeconfig names the masters there were when it was made, which for the first one is itself alone.
    let (dir, aside) = (data_dir.to_owned(), data_dir.join(aside_name(present)));
    let noted = move || {
        let mut all = if dir.join("kubelet").exists() { kubelet::known_masters_of(&dir) } else { Vec::new() };
        for dir in [&dir, &aside].into_iter().filter(|dir| dir.exists()) {
            all.extend(master::noted_masters(dir));
            all.extend(master::epoch::masters_before_recovery(dir));
        }
        all
    };
    let also = tokio::task::spawn_blocking(noted).await?;
    Ok(Access { also, ..Access::of(data_dir.join(FILE)) })
}

/// The status according to each other master that answers, with its `host:port`. Empty, with a note, if this machine has no
/// usable credentials: a disaster must stay recoverable then.
pub(super) async fn other_masters(
    data_dir: &Path,
    present: &Installation,
) -> Result<Vec<(String, pb::ClusterStatusResponse)>> {
    let access = known_masters(data_dir, present).await?;
    let mut statuses = super::all_statuses(&access).await.unwrap_or_else(|error| {
        note(format!("cannot ask the other masters: {error:#}"));
        Vec::new()
    });
    statuses.retain(|(address, _)| present.master.as_ref().is_none_or(|role| role.advertise_api != *address));
    Ok(statuses)
}

/// Rejects completing an interrupted restore or recovery while masters serve that this machine can rejoin.
pub(super) async fn reject_if_another_leads(data_dir: &Path, present: &Installation) -> Result<()> {
    let statuses = other_masters(data_dir, present).await?;
    let mut current = statuses.iter().filter(|(_, status)| status.epoch >= present.epoch);
    if let Some(leader) = current.find_map(|(_, status)| super::leader_name(status)) {
        bail!(
            "{leader} leads, so the cluster has kept serving since the interruption, and completing this would undo its \
             changes. Rejoin it with `hactl cluster replace --data-dir {}`; a snapshot can be restored after that. Nothing was \
             changed",
            data_dir.display()
        );
    }
    Ok(())
}

/// Whether the master at `address` has this machine's Node, under its uid. A restored snapshot may be older than the node.
async fn is_registered(data_dir: &Path, address: &str, node: &NodeRole) -> Result<bool> {
    let mut config = Access::of(data_dir.join(FILE)).config().await?;
    config.cluster_url = format!("https://{address}").parse()?;
    let nodes: kube::Api<Node> = kube::Api::all(credentials::client(config)?);
    let found = tokio::time::timeout(NODE_CHECK_TIMEOUT, nodes.get_opt(&node.name)).await.context("no response")??;
    Ok(found.is_some_and(|found| found.metadata.uid.as_ref() == Some(&node.uid)))
}

/// A member that runs, and of which nothing is wrong, is no dead one; what cannot be told is not held against the user.
async fn refuse_healthy(data_dir: &Path, access: &Access, present: &Installation) -> Result<()> {
    let statuses = super::all_statuses(access).await.unwrap_or_default();
    let (Some((_, status)), Some(role)) = (statuses.first(), &present.master) else { return Ok(()) };
    let own = status.members.iter().find(|one| one.member.as_ref().is_some_and(|info| info.id == role.member_id));
    let well =
        own.filter(|one| one.reachable).and_then(|one| one.status.as_ref()).is_some_and(|one| one.problems.is_empty());
    if well && status.epoch == present.epoch && super::leader_name(status).is_some() {
        bail!(
            "the master of {} runs and nothing is wrong with it; `hactl cluster leave` takes it out of the cluster. Nothing was changed",
            data_dir.display()
        );
    }
    Ok(())
}

/// The name of the directory for this machine's present database. Member ids repeat after a restore, but not in one epoch.
pub(super) fn aside_name(present: &Installation) -> String {
    let member = present.master.as_ref().map_or(0, |role| role.member_id);
    match present.epoch {
        1 => format!("replaced-{member}"),
        epoch => format!("replaced-{member}-epoch-{epoch}"),
    }
}

/// Moves `entries` of the data dir into the directory `aside_name` in it. Can be repeated after an interruption.
pub(super) fn put_aside(data_dir: &Path, aside_name: &str, entries: &[&str]) -> Result<Option<PathBuf>> {
    let aside = data_dir.join(aside_name);
    let mut moved = false;
    for name in entries {
        let (from, to) = (data_dir.join(name), aside.join(name));
        if !from.exists() {
            continue;
        }
        std::fs::create_dir_all(&aside).with_context(|| format!("cannot make {}", aside.display()))?;
        if to.exists() {
            // Of a try that ended before the new member was written down: what is there now was never started.
            std::fs::remove_dir_all(&from)
                .or_else(|_| std::fs::remove_file(&from))
                .with_context(|| format!("cannot remove {}", from.display()))?;
            continue;
        }
        std::fs::rename(&from, &to).with_context(|| format!("cannot move {} aside", from.display()))?;
        moved = true;
    }
    Ok((moved || aside.exists()).then_some(aside))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_old_database_is_put_aside_once() {
        let dir = tempfile::tempdir().expect("dir");
        assert_eq!(put_aside(dir.path(), "replaced-2", &DATABASE).expect("nothing to do"), None);
        std::fs::create_dir_all(dir.path().join("log")).expect("log");
        std::fs::write(dir.path().join("log/000001.log"), "old").expect("write");
        std::fs::write(dir.path().join("log.synced"), "7").expect("write");
        std::fs::create_dir(dir.path().join("pki")).expect("pki");
        let aside = put_aside(dir.path(), "replaced-2", &DATABASE).expect("moved").expect("somewhere");
        assert_eq!(std::fs::read_to_string(aside.join("log/000001.log")).expect("there"), "old");
        assert!(!dir.path().join("log").exists() && !dir.path().join("log.synced").exists());
        assert!(dir.path().join("pki").exists());
        assert_eq!(put_aside(dir.path(), "replaced-2", &DATABASE).expect("again"), Some(aside));
    }
}
