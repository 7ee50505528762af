//! Gathers the facts about this machine and the masters that it reaches. It changes nothing.

use std::path::{Path, PathBuf};

use base::task::blocking;
use futures::future::BoxFuture;
use master::key_files::MasterKeys;
use master::membership::epoch::{self, PeerProbe, StoppedMember};
use master::snapshot::{DecryptedSnapshot, MasterKey};
use rpc::client::FailoverClient;
use rpc::pki::{self, CaBundles, PkiDir};

use super::aside;
use super::decide::{Facts, KnownState, OtherMember, SnapshotFacts, Survivor};
use super::masters;
use crate::error::{ErrorContextExt, Result};
use crate::installation::Installation;
use crate::{cleanup, lock, master_error};

/// Reads the data directory, and asks `masters` for their status.
///
/// # Errors
/// Fails if the data directory cannot be read, or has another format.
pub fn machine<'a>(data_dir: &'a Path, masters: Option<&'a FailoverClient>) -> BoxFuture<'a, Result<Facts>> {
    Box::pin(async move {
        // The masters come first, because this machine's own may rejoin meanwhile.
        let answers = match masters {
            Some(masters) => masters::ask_all(masters).await,
            None => Vec::new(),
        };
        let installation = Installation::find(data_dir)?;
        let own_epoch = installation.as_ref().map_or(0, |installation| installation.epoch);
        Ok(Facts {
            data_dir: data_dir.to_owned(),
            known_epoch: master::known_epoch(data_dir)?.max(own_epoch),
            is_running: installation.is_some() && lock::is_daemon_running(data_dir)?,
            has_master_failed: master_error::describe(data_dir).is_some(),
            is_restore_interrupted: data_dir.join(cleanup::RESTORE_MARKER).exists(),
            is_recovery_interrupted: epoch::is_recovery_interrupted(data_dir),
            installation,
            answers,
        })
    })
}

/// Returns the directory whose `pki/` has this machine's keys. An interrupted restore has moved them aside.
pub fn keys_dir(data_dir: &Path, current: Option<&Installation>) -> PathBuf {
    let aside = current.map(|current| aside::path(data_dir, current));
    aside.filter(|aside| PkiDir::new(aside).path().exists()).unwrap_or_else(|| data_dir.to_owned())
}

/// Finds out how a snapshot relates to the cluster as it is now. What cannot be read counts as unknown, and is passed
/// to `note`, because nothing may stand between an operator and a restore.
pub fn snapshot<'a>(
    facts: &'a Facts,
    opened: &'a DecryptedSnapshot,
    masters: Option<&'a FailoverClient>,
    wants_state: bool,
    note: fn(&crate::Error),
) -> BoxFuture<'a, SnapshotFacts> {
    Box::pin(async move {
        let current = facts.installation.as_ref();
        let own_issuers = PkiDir::new(&keys_dir(&facts.data_dir, current)).bundles().ok();
        let has_other_issuers = own_issuers.as_ref().is_some_and(|own| !has_issuers(opened, own));
        let mut found = SnapshotFacts { has_other_issuers, ..SnapshotFacts::default() };

        if facts.master().is_some() {
            found.running = facts.others().map(|answer| answer.address.clone()).collect();
            if wants_state {
                found.known = known_state(facts, masters).await.inspect_err(note).ok().flatten();
            }
            return found;
        }

        let mut addresses = epoch::master_addresses(&opened.state);
        addresses.extend(current.into_iter().flat_map(|current| masters::known_addresses(&facts.data_dir, current)));
        addresses.sort();
        addresses.dedup();
        if let Some(own) = own_issuers.filter(|_| has_other_issuers) {
            found.running =
                masters::reachable(&own.client, addresses.clone()).await.inspect_err(note).unwrap_or_default();
        }
        if let Ok(client) = client_of(opened, addresses).inspect_err(note) {
            let serving = masters::ask_all(&client).await.into_iter().filter(|answer| answer.leader().is_some());
            found.serving = serving.map(|answer| answer.address).collect();
        }
        found
    })
}

fn has_issuers(opened: &DecryptedSnapshot, own: &CaBundles) -> bool {
    let manifest = &opened.manifest;
    let saved = pki::CaBundles {
        peer: manifest.peer_issuer_pem.clone(),
        node: manifest.node_issuer_pem.clone(),
        client: manifest.client_issuer_pem.clone(),
    };
    // The restore also replaces damaged ones.
    own.pin().ok().zip(saved.pin().ok()).is_none_or(|(own, saved)| own == saved)
}

fn client_of(opened: &DecryptedSnapshot, addresses: Vec<String>) -> Result<FailoverClient> {
    let issuers =
        MasterKeys::from_manifest(&opened.manifest)?.issuers().context("cannot use the snapshot's issuers")?;
    masters::admin_client(&issuers, addresses)
}

/// Reads the current state from the leader's cluster, or else from this master's database, unless hactl has that open.
async fn known_state(facts: &Facts, masters: Option<&FailoverClient>) -> Result<Option<KnownState>> {
    let Some(current) = facts.installation.clone().filter(|_| !facts.is_restore_interrupted) else { return Ok(None) };
    let Some(key) = MasterKey::read(&facts.data_dir) else { return Ok(None) };

    if let Some((masters, answer)) = masters.zip(facts.answers.iter().find(|answer| answer.leader().is_some())) {
        let DecryptedSnapshot { header, state, .. } = masters::fetch_state(masters, &answer.address, key).await?;
        return Ok(Some(KnownState { state, epoch: header.epoch, is_latest: true }));
    }
    if facts.is_running {
        return Ok(None);
    }
    let dir = facts.data_dir.clone();
    let known_epoch = facts.known_epoch;
    blocking(move || stored_state(&dir, &current, known_epoch)).await
}

/// Reads the database of the stopped master of `current` in `dir`. Blocks.
pub(super) fn stored_state(dir: &Path, current: &Installation, known_epoch: u64) -> Result<Option<KnownState>> {
    let Some(role) = &current.master else { return Ok(None) };
    let stored = epoch::read_offline_state(dir, &current.cluster_id, role.member_id);
    let stored = stored.context("cannot read the cluster's current state")?;
    // Other masters may have gone on without this one.
    let is_alone = stored.members.len() == 1 && known_epoch == current.epoch;
    let is_latest = is_alone && stored.is_intact && stored.damage.is_empty();
    Ok(Some(KnownState { state: stored.state, epoch: current.epoch, is_latest }))
}

/// Summarizes what a recovery has read of this member's data, and how the other members have answered.
pub fn survivor(member: &StoppedMember, epoch: u64, others: &[PeerProbe]) -> Survivor {
    let other = |probe: &PeerProbe| OtherMember {
        name: probe.member.name.clone(),
        is_voter: probe.voter,
        is_alive: probe.alive,
        is_intact: probe.copy.as_ref().is_none_or(|copy| copy.intact),
    };
    Survivor {
        voters: member.voters.len(),
        is_intact: member.is_intact,
        is_quarantined: member.is_quarantined,
        is_damaged: !member.damage.is_empty(),
        is_rolled_back: master::sessions::rollback::problem(&member.state, epoch).is_some(),
        others: others.iter().map(other).collect(),
    }
}
