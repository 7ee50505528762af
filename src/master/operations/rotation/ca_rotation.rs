//! CA rotation, run by the leader. Every master and node trusts the new CAs before they sign anything. The old CAs are
//! dropped only on an administrator's request, because users hold certificates that only they can replace.
//!
//! ```text
//! rotate:  create new CAs ─▶ every master and node trusts them ─▶ they sign peer, node and user certificates
//! finish:  every node has a new certificate ─▶ the old CAs are dropped, API serving certificates are reissued
//! ```
//! Between the two commands, API servers present certificates from the old CAs, because kubeconfigs may trust no
//! others. Each step starts when all masters and nodes have completed the previous one. Progress is derived from the
//! files on disk, so a command can be repeated and any leader can resume it.
//!
//! **Invariant:** a CA signs only when everyone trusts it, and is dropped only when no master or node uses a
//! certificate from it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::task;
use jiff::Timestamp;
use replica::{Replica, Term};
use rpc::pb;
use rpc::peer::TrafficClass;
use rpc::pki::files::CaGeneration;
use rpc::pki::{CaBundles, CertificateAuthorities, PkiError, inspect, unix_now};
use state::State;
use tokio::time::Instant;
use tonic::{Request, Status};

use crate::config::Config;
use crate::peers::members::Members;
use crate::pki::rotation_state::{KeyRotationLock, ProgressReporter, require_lease};
use crate::pki::trust::{CaKeySet, CertificateManager};
use crate::sessions::SessionManager;
use crate::status::{self, Reporter};
use crate::storage::records;

/// Timeout for all masters and nodes to complete one step of a CA rotation.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which the leader checks that every member has the current CAs.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// Timeout for a call to another master.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

fn internal(error: &PkiError) -> Status {
    Status::internal(error.to_string())
}

/// The CAs at one stage of a rotation, with the hashes by which masters and nodes report that they have reached it.
#[derive(Clone)]
struct CaRotationStage {
    generations: CaKeySet,
    trust: String,
    signs_with: String,
    /// The fingerprint of the CA that signs node certificates.
    node_ca: String,
}

impl CaRotationStage {
    fn new(generations: CaKeySet) -> Result<Self, PkiError> {
        let issuers = CertificateAuthorities::from_parts(&generations.bundles, &generations.keys)?;
        let node = inspect::certificates(&issuers.signing_certificates().node, "the node issuer")?;
        Ok(Self {
            trust: issuers.bundles().pin()?,
            signs_with: issuers.signing_certificates().pin()?,
            node_ca: inspect::short_fingerprint(&node[0]),
            generations,
        })
    }

    /// Returns the rotation stage that this master's files represent.
    fn local(trust: &CertificateManager) -> Result<Self, PkiError> {
        let issuers = trust.signing_cas();
        Self::new(CaKeySet {
            bundles: issuers.bundles(),
            // Next keys that are already the signing keys were left behind by a crash.
            next: trust.other_keys(CaGeneration::Next)?.filter(|next| *next != issuers.keys_pem()),
            keys: issuers.keys_pem(),
            previous: trust.other_keys(CaGeneration::Previous)?,
        })
    }

    fn request(&self) -> Result<pb::InstallIssuersRequest, Status> {
        let json = |keys: &[String; 3]| serde_json::to_vec(keys).map_err(|error| Status::internal(error.to_string()));
        let CaKeySet { bundles, keys, next, previous } = &self.generations;
        Ok(pb::InstallIssuersRequest {
            peer_issuer_pem: bundles.peer.clone(),
            node_issuer_pem: bundles.node.clone(),
            client_issuer_pem: bundles.client.clone(),
            master_secrets: json(keys)?.into(),
            next_secrets: next.as_ref().map(json).transpose()?.unwrap_or_default().into(),
            previous_secrets: previous.as_ref().map(json).transpose()?.unwrap_or_default().into(),
        })
    }

    /// Returns whether there are keys of another generation. Without them, there is no rotation that this member could
    /// resume, whatever it trusts.
    fn is_resumable(&self) -> bool {
        self.generations.next.is_some() || self.generations.previous.is_some()
    }

    fn is_installed_on(&self, status: &pb::MemberStatusResponse) -> bool {
        status.trust == self.trust && status.signs_with == self.signs_with
    }
}

/// Rotates and distributes the CAs, and renews the certificates that they sign.
#[derive(Clone)]
pub struct Authorities {
    pub config: Arc<Config>,
    pub replica: Replica,
    pub members: Members,
    pub reporter: Arc<Reporter>,
    pub sessions: SessionManager,
    pub trust: Arc<CertificateManager>,
    pub rotation_lock: KeyRotationLock,
}

impl Authorities {
    /// Periodically sends the current CAs to members that lack them, such as one that joined during a rotation. A
    /// leader task.
    pub async fn run(self) {
        loop {
            tokio::time::sleep(RESYNC_INTERVAL).await;
            if self.rotation_lock.is_in_progress() {
                continue;
            }
            if let Err(status) = self.sync_members().await {
                tracing::warn!(message = status.message(), "failed to sync the CAs to all masters");
            }
        }
    }

    /// Creates new CAs, distributes them and switches signing to them.
    ///
    /// # Errors
    /// Fails if a master or node does not complete a step or this member no longer leads `term`. Calling it again
    /// resumes the rotation.
    pub async fn rotate(&self, term: Term, progress: &ProgressReporter) -> Result<(), Status> {
        let current = self.trust.signing_cas();
        let mut stage = CaRotationStage::local(&self.trust).map_err(|error| internal(&error))?;
        if !stage.is_resumable() {
            self.check_all_up_to_date(&stage).await?;
            self.trust.clocks.check_signing()?;
            let cluster_id = &self.config.cluster_id;
            let created = CertificateAuthorities::create(cluster_id, &self.config.lifetimes(), unix_now())
                .map_err(|e| internal(&e))?;
            let bundles = current.bundles().union(&created.bundles()).map_err(|error| internal(&error))?;
            let next = Some(created.keys_pem());
            stage = CaRotationStage::new(CaKeySet { bundles, keys: current.keys_pem(), next, previous: None })
                .map_err(|error| internal(&error))?;
            progress.report("created new CAs".to_owned()).await;
        }
        if let Some(next) = stage.generations.next.clone() {
            self.roll_out(term, progress, &stage).await?;
            progress.report("all masters and nodes trust the new CAs".to_owned()).await;
            let CaKeySet { bundles, keys: previous, .. } = stage.generations;
            stage = CaRotationStage::new(CaKeySet { bundles, keys: next, next: None, previous: Some(previous) })
                .map_err(|error| internal(&error))?;
        }
        self.roll_out(term, progress, &stage).await?;
        progress.report("the new CAs sign; masters and nodes have new certificates".to_owned()).await;
        Ok(())
    }

    /// Continues an unfinished rotation until it can be finished. Without one, waits until all masters and nodes have
    /// this master's CAs, which an interrupted `finish` may have left undone.
    ///
    /// # Errors
    /// Fails in the same cases as `rotate`.
    pub async fn resume(&self, term: Term, progress: &ProgressReporter) -> Result<(), Status> {
        let stage = CaRotationStage::local(&self.trust).map_err(|error| internal(&error))?;
        if stage.is_resumable() {
            return self.rotate(term, progress).await;
        }
        self.roll_out(term, progress, &stage).await
    }

    /// Completes a CA rotation by dropping the previous CAs.
    ///
    /// # Errors
    /// Fails in the same cases as `rotate`, and if no rotation is ready to be completed.
    pub async fn finish(&self, term: Term, progress: &ProgressReporter) -> Result<(), Status> {
        let current = self.trust.signing_cas();
        let stage = CaRotationStage::local(&self.trust).map_err(|error| internal(&error))?;
        if stage.generations.next.is_some() {
            return Err(Status::failed_precondition(
                "the new CAs do not sign yet; run `hactl cluster certs rotate-issuers` again to resume",
            ));
        }
        if !current.are_rotating() && self.find_outdated(&stage).await.is_empty() {
            return Err(Status::failed_precondition(
                "there is only one generation of CAs: start with `hactl cluster certs rotate-issuers`",
            ));
        }
        if current.are_rotating() {
            self.roll_out(term, progress, &stage).await?;
        }
        let final_stage =
            CaKeySet { bundles: current.signing_certificates(), keys: current.keys_pem(), next: None, previous: None };
        let final_stage = CaRotationStage::new(final_stage).map_err(|error| internal(&error))?;
        self.roll_out(term, progress, &final_stage).await?;
        progress.report("dropped the previous CAs".to_owned()).await;
        Ok(())
    }

    /// Checks that every master and node has reached `stage` before a new rotation starts.
    async fn check_all_up_to_date(&self, stage: &CaRotationStage) -> Result<(), Status> {
        let behind = self.find_outdated(stage).await;
        if behind.is_empty() {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "nothing was changed, because all masters and nodes must be up to date: {}",
            reasons(&behind)
        )))
    }

    /// Installs a rotation stage on all masters, and waits until all masters and nodes report it.
    async fn roll_out(&self, term: Term, progress: &ProgressReporter, stage: &CaRotationStage) -> Result<(), Status> {
        let since = Instant::now();
        let mut last_reported = String::new();
        require_lease(&self.replica, term).await?;
        records::set_active_cas(&self.replica, &stage.trust, &stage.signs_with, Timestamp::now()).await?;
        loop {
            require_lease(&self.replica, term).await?;
            for member in self.members.cached() {
                self.install(&member, stage).await.unwrap_or_else(|status| {
                    tracing::warn!(
                        member = member.name,
                        message = status.message(),
                        "failed to install the CAs on a master; will retry"
                    );
                });
            }
            let behind = self.find_outdated(stage).await;
            if behind.is_empty() {
                return Ok(());
            }
            let reasons = reasons(&behind);
            if since.elapsed() > STEP_TIMEOUT {
                return Err(Status::failed_precondition(format!(
                    "the rotation timed out: {reasons}. Start or repair them, or run `hactl cluster give-up` for those \
                     that are lost; then run the same command again to resume"
                )));
            }
            if reasons != last_reported {
                progress.report(format!("waiting: {reasons}")).await;
                last_reported = reasons;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the masters and nodes that have not reached a rotation stage, each with the reason.
    async fn find_outdated(&self, stage: &CaRotationStage) -> BTreeMap<String, &'static str> {
        let mut behind = BTreeMap::new();
        for member in self.members.cached() {
            let last_reported = if member.id == self.members.own_id() {
                Some(self.reporter.local_status().await)
            } else {
                self.members.status(&member).await
            };
            let name = format!("master {}", member.name);
            match last_reported {
                None => drop(behind.insert(name, "does not respond")),
                Some(status) if !stage.is_installed_on(&status) => drop(behind.insert(name, "has different CAs")),
                Some(_) => {}
            }
        }
        behind.extend(outdated_nodes(&self.replica.local_state(), stage));
        behind
    }

    async fn install(&self, member: &pb::MemberInfo, stage: &CaRotationStage) -> Result<(), Status> {
        if member.id == self.members.own_id() {
            return self.install_locally(stage.request()?).await;
        }
        let mut request = Request::new(stage.request()?);
        request.set_timeout(CALL_TIMEOUT);
        let mut client = self.members.client(member, TrafficClass::General);
        let response = tokio::time::timeout(CALL_TIMEOUT, client.install_issuers(request)).await;
        response.map_err(|_| Status::deadline_exceeded("the request timed out"))??;
        Ok(())
    }

    /// Installs the CAs sent by the leader on this master, unless they are already installed.
    ///
    /// # Errors
    /// Fails if the keys are invalid or cannot be written.
    pub async fn install_locally(&self, request: pb::InstallIssuersRequest) -> Result<(), Status> {
        let keys = |json: &[u8]| -> Result<[String; 3], Status> {
            serde_json::from_slice(json).map_err(|_| Status::invalid_argument("the CA keys are invalid"))
        };
        let bundles = CaBundles {
            peer: request.peer_issuer_pem,
            node: request.node_issuer_pem,
            client: request.client_issuer_pem,
        };
        let other = |json: &[u8]| if json.is_empty() { Ok(None) } else { keys(json).map(Some) };
        let generations = CaKeySet {
            bundles,
            keys: keys(&request.master_secrets)?,
            next: other(&request.next_secrets)?,
            previous: other(&request.previous_secrets)?,
        };
        let own = CaRotationStage::local(&self.trust).map_err(|error| internal(&error))?;
        let requested = CaRotationStage::new(generations).map_err(|error| internal(&error))?;
        let same = |a: &CaKeySet, b: &CaKeySet| a.next == b.next && a.previous == b.previous;
        if own.trust == requested.trust
            && own.signs_with == requested.signs_with
            && same(&own.generations, &requested.generations)
        {
            return Ok(());
        }
        let trust = self.trust.clone();
        let now = trust.clocks.now().as_second();
        let generations = requested.generations;
        let installed = task::blocking(move || trust.install(&generations, now));
        let installed = task::catch_panic("certificates", "install", installed).await;
        installed.map_err(|error| Status::internal(error.to_string()))?.map_err(|error| internal(&error))?;
        tracing::info!(
            trust = requested.trust,
            signs_with = requested.signs_with,
            "installed new certificate authorities"
        );
        Ok(())
    }

    /// Makes a master renew its certificates now, and returns the names of the nodes connected to it, which also renew
    /// theirs.
    ///
    /// # Errors
    /// Fails if the master does not respond or cannot renew.
    pub async fn renew(&self, member: &pb::MemberInfo) -> Result<Vec<String>, Status> {
        if member.id == self.members.own_id() {
            return self.renew_locally().await;
        }
        let mut request = Request::new(pb::RenewOwnRequest {});
        request.set_timeout(CALL_TIMEOUT);
        let mut client = self.members.client(member, TrafficClass::General);
        let response = tokio::time::timeout(CALL_TIMEOUT, client.renew_own(request)).await;
        Ok(response.map_err(|_| Status::deadline_exceeded("the request timed out"))??.into_inner().nodes)
    }

    /// Renews this master's certificates now, and returns the names of the nodes connected to it.
    ///
    /// # Errors
    /// Fails if the certificates cannot be written.
    pub async fn renew_locally(&self) -> Result<Vec<String>, Status> {
        let trust = self.trust.clone();
        let now = trust.clocks.now().as_second();
        let renewed = task::blocking(move || trust.renew_all(now));
        let renewed = task::catch_panic("certificates", "renew", renewed).await;
        renewed.map_err(|error| Status::internal(error.to_string()))?.map_err(|error| internal(&error))?;
        Ok(self.sessions.nodes())
    }

    async fn sync_members(&self) -> Result<(), Status> {
        // Before the first rotation there is nothing that a member could lack.
        let Some((trust, signs_with)) = records::active_cas(&self.replica.local_state()) else { return Ok(()) };
        let stage = CaRotationStage::local(&self.trust).map_err(|error| internal(&error))?;
        if stage.trust != trust || stage.signs_with != signs_with {
            return Err(Status::failed_precondition(
                "the leader lacks the current CAs: transfer leadership (`hactl cluster transfer-leadership`)",
            ));
        }
        for member in self.members.cached() {
            let last_reported =
                if member.id == self.members.own_id() { None } else { self.members.status(&member).await };
            if last_reported.is_some_and(|status| !stage.is_installed_on(&status)) {
                self.install(&member, &stage).await?;
            }
        }
        Ok(())
    }
}

fn reasons(behind: &BTreeMap<String, &'static str>) -> String {
    behind.iter().map(|(who, reason)| format!("{who} {reason}")).collect::<Vec<_>>().join("; ")
}

fn outdated_nodes(state: &State, stage: &CaRotationStage) -> Vec<(String, &'static str)> {
    let nodes = status::node_summaries(state).into_iter().filter_map(|node| {
        let certificate = node.certificate.unwrap_or_default();
        let reason = if certificate.trust.is_empty() {
            "has not reported its trusted CAs"
        } else if certificate.trust != stage.trust {
            "still trusts different CAs (is it running?)"
        } else if certificate.issuer != stage.node_ca {
            "still has a certificate from another CA (is it running?)"
        } else {
            return None;
        };
        Some((format!("node {}", node.name), reason))
    });
    nodes.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rotation_stage_is_identified_by_the_trusted_and_signing_cas() {
        let lifetimes = rpc::pki::CertificateLifetimes::default();
        let now = rpc::pki::unix_now();
        let old = CertificateAuthorities::create("c", &lifetimes, now).expect("issuers");
        let new = CertificateAuthorities::create("c", &lifetimes, now).expect("issuers");
        let both = old.bundles().union(&new.bundles()).expect("merged");
        let stage = |bundles: &CaBundles,
                     signs: &CertificateAuthorities,
                     next: Option<&CertificateAuthorities>,
                     previous: Option<&CertificateAuthorities>| {
            CaRotationStage::new(CaKeySet {
                bundles: bundles.clone(),
                keys: signs.keys_pem(),
                next: next.map(CertificateAuthorities::keys_pem),
                previous: previous.map(CertificateAuthorities::keys_pem),
            })
        };
        let stages = [
            stage(&old.bundles(), &old, None, None),
            stage(&both, &old, Some(&new), None),
            stage(&both, &new, None, Some(&old)),
            stage(&new.bundles(), &new, None, None),
        ]
        .map(|stage| stage.expect("fits"));
        for (at, stage) in stages.iter().enumerate() {
            for (other, status) in stages.iter().enumerate() {
                let status = pb::MemberStatusResponse {
                    trust: status.trust.clone(),
                    signs_with: status.signs_with.clone(),
                    ..Default::default()
                };
                assert_eq!(stage.is_installed_on(&status), at == other, "{at} {other}");
            }
        }
        assert!(stage(&old.bundles(), &new, None, None).is_err(), "a key without its certificate");
    }
}
