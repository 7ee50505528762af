//! Collects the status of this member and of the whole cluster for `hactl cluster status` and the cluster API.

mod address_problems;
mod certificates;
pub(crate) mod cluster_api;
mod diagnosis;
pub(crate) mod gauges;
mod history;
pub mod json;
mod node_problems;
mod node_summary;
mod ports;
mod redundancy;
pub(crate) mod snapshots;
pub(crate) mod upgrade;
mod workloads;
mod write_probe;

use std::sync::Arc;
use std::time::Duration;

use base::health::Registry;
use base::task;
use consensus::RaftMemberHandle;
use control::network::{self, gateway};
use control::object::header::NodeHeader;
use jiff::Timestamp;
use replica::Replica;
use rpc::pb;
use rpc::pki::unix_now;
use state::State;

use self::node_problems::{NodeProblemSummary, truncated};
use crate::config::Config;
use crate::health::Verdict;
use crate::network::FeedPublisher;
use crate::oidc::Authenticator;
use crate::peers::members::{Members, STATUS_TIMEOUT};
use crate::peers::port_probe;
use crate::pki::keyring::EncryptionKeyring;
use crate::pki::trust::CertificateManager;
use crate::problem::Problem;
use crate::server::webhook_monitor::AdmissionWebhookTracker;
use crate::sessions::{self, SessionManager};
use crate::storage::ranges;

/// The role shown for a leader that no quorum has recently acknowledged, or that has not yet applied the first entry of
/// its term.
const ISOLATED_LEADER_ROLE: &str = "leader, cut off";
/// Time for which the status of the cluster waits for this member's own.
const OWN_STATUS_TIMEOUT: Duration = Duration::from_secs(4);
/// Free disk space below which a problem is reported, in bytes.
const LOW_DISK_BYTES: u64 = 1 << 30;

fn timing(timing: consensus::MeasuredRaftTiming) -> pb::TimingStatus {
    let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
    let round_trip = |(member, time)| pb::RoundTrip { member, micros: micros(time) };
    pb::TimingStatus {
        round_trips: timing.round_trips.into_iter().map(round_trip).collect(),
        election_timeout_us: micros(timing.election_timeout),
        raised: timing.raised,
    }
}

base::thread_safe! {
    /// Collects the status of this member and of the cluster.
    pub struct Reporter {
        pub config: Arc<Config>,
        /// The random ID of this process.
        pub incarnation: u64,
        pub consensus: Arc<RaftMemberHandle>,
        pub replica: Replica,
        pub members: Members,
        pub sessions: SessionManager,
        pub feed: Arc<FeedPublisher>,
        pub trust: Arc<CertificateManager>,
        pub keys: Arc<EncryptionKeyring>,
        pub webhooks: Arc<AdmissionWebhookTracker>,
        pub write_probe: write_probe::WriteProbe,
        pub redundancy: redundancy::RedundancyCheck,
        pub oidc: Option<Arc<Authenticator>>,
        pub health: Registry<Problem>,
    }
}

impl Reporter {
    /// Returns the status of this member. While its disk hangs, the certificates and the disk usage are missing.
    pub async fn local_status(&self) -> pb::MemberStatusResponse {
        let now = self.trust.clocks.now().as_second();
        // Read the certificates on a blocking thread, because this may run on the Raft thread.
        let trust = self.trust.clone();
        let own =
            task::blocking(move || (trust.earliest_expiry(now), trust.certificates(), trust.ca_expiry_warning(now)));
        let own = self.consensus.unless_disk_hangs(own);
        let ((certificate_expires, missed), certificates, issuers_age) =
            task::catch_panic("status", "certificates", own).await.ok().flatten().unwrap_or_default();
        let issuers = self.trust.signing_cas();
        let mut problems = Verdict::current(&self.consensus, &self.health).problems;
        if let Some(key) = self.keys.active().filter(|key| !self.keys.ids().contains(key)) {
            problems.push(format!(
                "lacks the encryption key {key} for Secrets, and cannot serve them until the leader has sent it"
            ));
        }
        if missed {
            problems.push("has a certificate that was not renewed in time: see its log".to_owned());
        }
        problems.extend(issuers_age.map(str::to_owned));
        problems.extend(self.config.address.borrow().problem.clone());
        problems.extend(self.sessions.duplicate_problems());
        problems.extend(self.webhooks.problems(&self.replica.local_state()));
        let data_dir = self.config.data_dir.clone();
        let measure = task::blocking(move || free_disk_bytes(&data_dir));
        let measure = self.consensus.unless_disk_hangs(measure);
        let disk_free_bytes = task::catch_panic("status", "free space", measure).await.ok().flatten().flatten();
        let warn = LOW_DISK_BYTES.max(self.config.store_limits.disk_reserve * 2);
        if let Some(free) = disk_free_bytes.filter(|free| *free < warn && !self.consensus.is_disk_full()) {
            problems.push(format!(
                "has only {} MiB of disk free; below {} it rejects writes (setting disk-reserve)",
                free >> 20,
                self.config.store_limits.disk_reserve >> 20
            ));
        }
        let (nodes, node_round_trips_us) = self.sessions.round_trips_us().into_iter().unzip();
        let is_disk_broken = self.health.current().get(Problem::Disk).is_some();
        let mut response = pb::MemberStatusResponse {
            id: self.members.own_id(),
            name: self.config.name.clone(),
            role: "stopped".to_owned(),
            disk_free_bytes: disk_free_bytes.unwrap_or_default(),
            version: self.config.version.clone(),
            certificate_expires,
            nodes,
            node_round_trips_us,
            timing: Some(timing(self.consensus.timing())),
            incarnation: self.incarnation,
            time_ms: Timestamp::now().as_millisecond(),
            state_version: self.replica.local_state().version(),
            supported_version: state::VERSION,
            wire_version: rpc::version::WIRE,
            data_keys: self.keys.ids(),
            sealing_key: self.keys.active().unwrap_or_default(),
            trust: issuers.bundles().pin().unwrap_or_default(),
            signs_with: issuers.signing_certificates().pin().unwrap_or_default(),
            certificates,
            task_problems: self.task_problems(),
            notices: Vec::from_iter(self.consensus.rollback_notice()),
            stores_no_writes: is_disk_broken || self.consensus.health().rolled_back.is_some(),
            ..Default::default()
        };
        match self.consensus.status().await {
            Ok(status) => {
                response.role = status.role.to_string();
                // openraft keeps the leader role even when the leader is partitioned.
                if status.role == consensus::RaftRole::Leader && self.replica.leadership().borrow().leading.is_none() {
                    response.role = ISOLATED_LEADER_ROLE.to_owned();
                }
                response.term = status.term;
                response.applied_index = status.applied_index;
                response.revision = status.revision;
                response.last_log_index = status.last_log_index;
                if let Some(mismatch) = self.health.current().get(Problem::StateHash) {
                    problems.push(mismatch.message);
                }
                // The verdict has described a disk that is worse than slow.
                if !is_disk_broken && !self.consensus.health().is_disk_slow {
                    problems.extend(slow_disk_problem(&status, self.config.store_limits.disk_slow));
                }
                let disk = disk_status(&status, &self.replica.local_state());
                response.disk_bytes = disk.log_bytes + disk.state_bytes + disk.snapshot_bytes;
                response.disk = Some(disk);
                response.state_hash = status.state_hash.to_string();
                for problem in [status.disk_full, status.problem].into_iter().flatten() {
                    if !problems.contains(&problem) {
                        problems.push(problem);
                    }
                }
            }
            Err(error) => problems.push(error.to_string()),
        }
        response.problems = problems;
        response
    }

    /// Describes the failures of background work, which do not make this member unhealthy.
    fn task_problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        for (kind, condition) in self.health.current().iter() {
            match kind {
                Problem::StateHash | Problem::Disk | Problem::Loop | Problem::Clock => {}
                Problem::Task => problems.push(format!("reports that {}", condition.message)),
                Problem::Snapshots | Problem::Manifests | Problem::AuthenticationConfig => {
                    problems.push(condition.message.clone())
                }
            }
        }
        problems.extend(ranges::problem(&self.config.settings, &self.replica.local_state()));
        if let Some(oidc) = &self.oidc {
            problems.extend(oidc.problems());
        }
        problems
    }

    /// Returns the status of the cluster, querying all members concurrently.
    ///
    /// Its list of problems is empty only if a write was just committed. Every wait for a disk or a peer has a timeout.
    pub async fn cluster_status(&self) -> pb::ClusterStatusResponse {
        let known = self.consensus.members();
        let queries = self.members.current().into_iter().map(|member| async {
            let status = match member.id == self.members.own_id() {
                true => Ok(self.own_status().await),
                false => self.members.try_status(&member, 0).await,
            };
            let voter = known.iter().any(|known| known.member.id == member.id && known.voter);
            let (status, rejections) = match status {
                Ok(status) => (Some(status), None),
                Err(rejections) => {
                    (None, rejections.map(|reason| format!("master {} rejects this master: {reason}", member.name)))
                }
            };
            (pb::MemberStatus { voter, reachable: status.is_some(), status, member: Some(member), lag: 0 }, rejections)
        });
        let (mut members, rejections): (Vec<pb::MemberStatus>, Vec<Option<String>>) =
            futures::future::join_all(queries).await.into_iter().unzip();
        let mut rejections: Vec<String> = rejections.into_iter().flatten().collect();
        let mut clocks = self.trust.clocks.skewed_masters(&self.config.name, &members);
        if !has_reachable_quorum(&members) && self.trust.clocks.has_quorum() && rejections.is_empty() {
            // The masters run but may reject each other's certificates, which is no reason for disaster recovery.
            rejections = self.trust.clocks.skewed_masters(&self.config.name, &[]);
            clocks.clear();
        }
        if !has_reachable_quorum(&members) {
            // A leader that was just partitioned still believes that it leads until its lease expires.
            tokio::time::sleep(self.consensus.timing().election_timeout.min(2 * STATUS_TIMEOUT) / 2).await;
            let me = self.members.own_id();
            if let Some(status) =
                members.iter_mut().filter_map(|member| member.status.as_mut()).find(|own| own.id == me)
            {
                *status = self.own_status().await;
            }
        }
        let newest =
            members.iter().filter_map(|m| m.status.as_ref()).map(|s| s.last_log_index).max().unwrap_or_default();
        for member in &mut members {
            member.lag = member.status.as_ref().map_or(0, |status| newest.saturating_sub(status.applied_index));
        }
        // The last known leader may have died since, so rely on each member's own report.
        let leads = |member: &&pb::MemberStatus| member.status.as_ref().is_some_and(|status| status.role == "leader");
        let leader = members.iter().find(leads).and_then(|member| member.member.as_ref()).map(|info| info.id);
        if leader.is_none() && rejections.is_empty() {
            rejections = self.closed_ports(&members).await;
        }
        // The lack of a leader is a problem already, and a write would only wait for one.
        let write = async { if leader.is_some() { self.write_problem().await } else { None } };
        let (write_problem, port_problems, blocked_peers) =
            tokio::join!(write, self.api_port_problems(&members), self.blocked_peers(&members));
        let write_committed = leader.is_some() && write_problem.is_none();
        let address_problems = self.address_problems(members.len()).await;
        let state = self.replica.local_state();
        let summarized = state.clone();
        let summarize = task::blocking(move || (node_summaries(&summarized), node_problems(&summarized)));
        let (nodes, outages) = task::catch_panic("status", "nodes", summarize)
            .await
            .unwrap_or_else(|error| (Vec::new(), vec![format!("failed to check the nodes: {error}")]));
        let mut problems = describe_problems(&members, &nodes, leader, &rejections, &blocked_peers, unix_now());
        problems.extend(clocks);
        problems.extend(self.trust.clocks.skewed_nodes(&nodes));
        problems.extend(crate::quarantine::problems(&state));
        problems.extend(sessions::rollback::problem(&state, self.config.epoch));
        problems.extend(control::aggregation::availability::problems(&state));
        problems.extend(outages);
        problems.extend(address_problems);
        problems.extend(port_problems);
        problems.extend(write_problem);
        // Another problem may explain it, and the sessions of a master that does not respond are unknown.
        if problems.is_empty() {
            problems.extend(node_problems::disconnected(&members, &nodes));
        }

        let counted = state.clone();
        let count = task::blocking(move || workloads::count(&counted));
        let workloads = task::catch_panic("status", "workloads", count).await;
        problems.extend(workloads.as_ref().err().map(|error| format!("failed to check the workloads: {error}")));
        let settings = &self.config.settings;
        let mut response = pb::ClusterStatusResponse {
            cluster_id: self.config.cluster_id.clone(),
            epoch: self.config.epoch,
            leader: leader.unwrap_or_default(),
            write_committed,
            workloads: workloads.ok(),
            lacks_load_balancer_pool: settings.cloud.is_none() && settings.network.load_balancer_pool.is_empty(),
            members,
            nodes,
            problems,
            automatic_snapshots: Some(crate::status::snapshots::status(&self.config, &self.replica.local_state())),
            ..Default::default()
        };
        for status in response.members.iter().filter_map(|member| member.status.as_ref()) {
            response.notices.extend(status.notices.iter().map(|notice| format!("master {} {notice}", status.name)));
        }
        response.notices.extend(self.certificate_notices(&state).await);
        // Without a leader, the readiness of the nodes is not known, and no pod can move.
        if leader.is_some() {
            response.notices.extend(self.redundancy.notices(state).await);
        }
        crate::status::upgrade::add_to_cluster_status(&mut response, &self.replica.local_state());
        response
    }

    /// Returns [`Self::local_status`], or what is known without the disk if that takes too long.
    async fn own_status(&self) -> pb::MemberStatusResponse {
        if let Ok(status) = tokio::time::timeout(OWN_STATUS_TIMEOUT, self.local_status()).await {
            return status;
        }

        let leads = self.replica.leadership().borrow().leading.is_some();
        let role = if leads { "leader" } else { "unknown" };
        pb::MemberStatusResponse {
            id: self.members.own_id(),
            name: self.config.name.clone(),
            role: role.to_owned(),
            version: self.config.version.clone(),
            problems: vec![format!("cannot read its own status within {OWN_STATUS_TIMEOUT:?}: check its disk")],
            stores_no_writes: true,
            ..Default::default()
        }
    }

    /// Describes the certificates of Ingresses and Gateways that need renewal.
    async fn certificate_notices(&self, state: &State) -> Vec<String> {
        let exists = |group, resource| state.list(group, resource, None).next().is_some();
        if !exists(network::GROUP, "ingresses") && !exists(gateway::GROUP, gateway::GATEWAYS) {
            return Vec::new();
        }

        // If the compiler lags, its last results are good enough.
        let _ = tokio::time::timeout(STATUS_TIMEOUT, self.feed.wait_for(state.revision())).await;
        certificates::notices(&self.feed.results().expiries, self.trust.clocks.now().as_second())
    }

    /// Commits a test write, and describes its failure.
    async fn write_problem(&self) -> Option<String> {
        let cause = self.write_probe.failure(&self.replica).await?;
        Some(format!("writes through master {} fail: {cause}", self.config.name))
    }

    /// Returns the problems with node addresses in a cluster with the given number of masters.
    async fn address_problems(&self, masters: usize) -> Vec<String> {
        let state = self.replica.local_state();
        let api_address = self.config.member().api_address;
        let changed_at = self.config.address.borrow().changed_at.filter(|_| masters == 1);
        let check = move || address_problems::describe(&state, changed_at.map(|at| (api_address.as_str(), at)));
        let checked = task::blocking(check);
        let checked = task::catch_panic("status", "addresses", checked).await;
        checked.unwrap_or_else(|error| vec![format!("failed to check the addresses of the nodes: {error}")])
    }

    /// Describes closed peer ports that hide a quorum which may be healthy. If there are any, disaster recovery is not
    /// recommended.
    async fn closed_ports(&self, members: &[pb::MemberStatus]) -> Vec<String> {
        let voters = || members.iter().filter(|member| member.voter);
        if voters().count() == 0 {
            return vec![format!(
                "master {} has not been admitted yet: if this lasts, open TCP port {} between it and the other \
                 masters, in both directions",
                self.config.name,
                port_probe::port(&self.config.advertise_peer)
            )];
        }
        if has_reachable_quorum(members) {
            return Vec::new();
        }
        let issuer = &self.trust.bundles().client;
        let unresponsive = || voters().filter(|member| !member.reachable).filter_map(|member| member.member.as_ref());
        let probes = unresponsive().map(|info| async move {
            let runs =
                tokio::time::timeout(self.members.status_timeout(), port_probe::serves_api(issuer, &info.api_address));
            let runs = runs.await.is_ok_and(|runs| runs);
            runs.then(|| format!("master {} runs: {}", info.name, port_probe::peer_port_closed(&info.peer_address)))
        });
        let closed: Vec<String> = futures::future::join_all(probes).await.into_iter().flatten().collect();
        let running = voters().count() - unresponsive().count() + closed.len();
        if running > voters().count() / 2 { closed } else { Vec::new() }
    }
}

fn disk_status(status: &consensus::RaftStatus, state: &State) -> pb::DiskStatus {
    let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
    let syncs = status.syncs.unwrap_or_default();
    pb::DiskStatus {
        log_bytes: status.log_bytes,
        state_bytes: status.state_bytes,
        snapshot_bytes: status.snapshot_bytes,
        full: status.disk_full.is_some(),
        syncs: syncs.count,
        sync_p50_us: micros(syncs.p50),
        sync_p99_us: micros(syncs.p99),
        sync_max_us: micros(syncs.max),
        store_bytes: state.bytes(),
        store_quota_bytes: state.quota(),
        history_bytes: state.history_bytes(),
    }
}

/// Describes a slow disk if the median fsync time of the last minute exceeds `limit`. Every write waits for the fsync
/// of a quorum.
fn slow_disk_problem(status: &consensus::RaftStatus, limit: Duration) -> Option<String> {
    let syncs = status.syncs.filter(|syncs| syncs.p50 > limit)?;
    Some(format!(
        "has a slow disk: {} syncs in the last minute took {:.0?} at the median and {:.0?} at most, and the limit is \
         {limit:?} (setting disk-slow-threshold). Writes that wait for it are slow, but no data is lost. Move its data \
         dir to a dedicated or faster disk",
        syncs.count, syncs.p50, syncs.max
    ))
}

/// Describes the nodes that are short of a resource, report a problem or are not Ready. Blocks.
fn node_problems(state: &State) -> Vec<String> {
    let mut lines = Vec::new();
    let mut summary = NodeProblemSummary::default();
    for (key, record) in state.list("", "nodes", None) {
        let node = control::object::quarantine::parse_or_placeholder(&objects::kinds::builtin::NODE, record);
        lines.extend(pressure_problem(&key.name, &node));
        summary.add(&key.name, &node);
    }
    lines.extend(control::node::outage::describe_node_problems(state));
    lines.extend(summary.lines());
    lines.iter().map(|line| truncated(line)).collect()
}

fn has_reachable_quorum(members: &[pb::MemberStatus]) -> bool {
    let voters = members.iter().filter(|member| member.voter).count();
    members.iter().filter(|member| member.voter && member.reachable).count() > voters / 2
}

/// Summarizes all Nodes as they last reported.
pub fn node_summaries(state: &State) -> Vec<pb::NodeSummary> {
    state
        .list("", "nodes", None)
        .map(|(key, record)| {
            let node = control::object::quarantine::parse_or_placeholder(&objects::kinds::builtin::NODE, record);
            let certificate = node_certificate(&key.name, &node);
            pb::NodeSummary {
                name: key.name.clone(),
                ready: NodeHeader::new(record).readiness().as_str().to_owned(),
                version: truncated(objects::meta::text(&node, &["status", "nodeInfo", "kubeletVersion"])),
                pods: u32::try_from(state.on_node(&key.name).count()).unwrap_or(u32::MAX),
                certificate_expires: certificate.as_ref().map_or(0, |certificate| certificate.not_after),
                certificate,
            }
        })
        .collect()
}

/// Describes a node that accepts no new pods because of disk, memory or PID pressure.
fn pressure_problem(name: &str, node: &serde_json::Value) -> Option<String> {
    let conditions = objects::meta::list(node, &["status", "conditions"]);
    let short: Vec<&str> = [("DiskPressure", "disk"), ("MemoryPressure", "memory"), ("PIDPressure", "process ids")]
        .into_iter()
        .filter(|(kind, _)| conditions.iter().any(|one| one["type"] == *kind && one["status"] == "True"))
        .map(|(_, what)| what)
        .collect();
    (!short.is_empty())
        .then(|| format!("node {name} is short of {}: it accepts no new pods until some is freed", short.join(", ")))
}

/// Returns the certificate details that a kubelet reports in its Node's annotation, or `None` if it has not reported
/// any.
fn node_certificate(name: &str, node: &serde_json::Value) -> Option<pb::CertificateInfo> {
    let text = objects::meta::text(node, &["metadata", "annotations", sessions::CERTIFICATE_ANNOTATION]);
    let report: rpc::pki::NodeCertificateReport = serde_json::from_str(text).ok()?;
    Some(pb::CertificateInfo {
        holder: name.to_owned(),
        name: "node".to_owned(),
        not_before: report.not_before,
        not_after: report.not_after,
        issuer: report.issuer,
        serial: report.serial,
        file: report.file,
        trust: report.trust,
    })
}

/// Describes the cluster's problems, one message each.
fn describe_problems(
    members: &[pb::MemberStatus],
    nodes: &[pb::NodeSummary],
    leader: Option<u64>,
    rejections: &[String],
    blocked_peers: &[u64],
    now: i64,
) -> Vec<String> {
    // A rejected master learns nothing from the others, and must not be advised to recover the cluster from its own
    // data.
    let mut problems = rejections.to_vec();
    let voters = members.iter().filter(|member| member.voter).count();
    if leader.is_none() && rejections.is_empty() {
        problems.push(describe_no_leader(members, voters));
    }
    if voters > 1 && voters % 2 == 0 {
        problems.push(format!(
            "{voters} voting masters tolerate only as many failures as {} would: add one, or remove one that is \
             permanently lost (`hactl cluster remove NAME`)",
            voters - 1
        ));
    }
    for member in members {
        let info = member.member.as_ref();
        let name = info.map_or("", |info| info.name.as_str());
        let peer = info.map_or("", |info| info.peer_address.as_str());
        match &member.status {
            None if leader.is_none() && !rejections.is_empty() => {}
            None if info.is_some_and(|info| blocked_peers.contains(&info.id)) => {
                problems.push(format!("master {name} runs: {}", port_probe::peer_port_closed(peer)));
            }
            None => {
                let port = port_probe::port(peer);
                problems.push(format!("master {name} does not respond at {peer}: check its machine and port {port}"));
            }
            Some(status) => {
                let all = status.problems.iter().chain(&status.task_problems);
                problems.extend(all.map(|problem| format!("master {name} {problem}")));
            }
        }
    }
    let store = members.iter().filter_map(|member| member.status.as_ref()?.disk.as_ref()).max_by_key(|d| d.store_bytes);
    if let Some(disk) = store.filter(|disk| is_store_full(disk.store_bytes, disk.store_quota_bytes)) {
        problems.push(format!(
            "the store is full: its objects take {} MiB of {} (setting store-quota); new objects are rejected until \
             some are deleted",
            disk.store_bytes >> 20,
            disk.store_quota_bytes >> 20
        ));
    }
    for node in nodes {
        let Some(certificate) = &node.certificate else { continue };
        let end =
            rpc::pki::CertificateValidity { not_before: certificate.not_before, not_after: certificate.not_after };
        if end.is_expired(now) {
            problems.push(format!(
                "node {} has an expired certificate: it renews it automatically when it runs, within the masters' \
                 certificate-grace-period",
                node.name
            ));
        } else if end.is_renewal_overdue(now) {
            problems.push(format!("node {} has a certificate that was not renewed in time: see its log", node.name));
        }
    }
    let hashed = members.iter().filter_map(|m| m.status.as_ref()).filter(|status| !status.state_hash.is_empty());
    let hashes: std::collections::BTreeMap<u64, std::collections::BTreeSet<&str>> =
        hashed.fold(Default::default(), |mut map, status| {
            map.entry(status.revision).or_default().insert(&status.state_hash);
            map
        });
    for (revision, _) in hashes.iter().filter(|(_, hashes)| hashes.len() > 1) {
        problems.push(format!(
            "masters differ at revision {revision}: this must never happen; keep all data dirs and report it"
        ));
    }
    problems
}

/// Returns whether the store has no room for an object of 1 MiB, or of a sixteenth of a small quota. Creates are
/// rejected before they exceed the quota, so a full store is usually just below it. A quota of 0 is no limit.
fn is_store_full(bytes: u64, quota_bytes: u64) -> bool {
    quota_bytes.saturating_sub(bytes) < (quota_bytes / 16).min(1 << 20)
}

/// Explains why there is no leader and which commands to run.
fn describe_no_leader(members: &[pb::MemberStatus], voters: usize) -> String {
    let responding = members.iter().filter(|member| member.voter && member.reachable).count();
    let missing = (voters / 2 + 1).saturating_sub(responding);
    let verb = if responding == 1 { "responds" } else { "respond" };
    if missing == 0 {
        return format!(
            "{responding} of {voters} masters {verb}, but none is the leader: an election usually takes a second; try \
             again, then check that they can reach each other"
        );
    }
    format!(
        "{responding} of {voters} masters {verb}: without a majority nothing can be changed, but containers keep \
         running. Start {missing} more (`systemctl start hactl` there, or `hactl local start NAME`); if they are \
         permanently lost, run `hactl cluster recover --from-this-member` on one that responds: see docs/backup-and-recovery.md"
    )
}

/// Returns the free space on the file system that contains `path`, in bytes.
fn free_disk_bytes(path: &std::path::Path) -> Option<u64> {
    let stat = nix::sys::statvfs::statvfs(path).ok()?;
    Some(stat.blocks_available() * stat.fragment_size())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_just_below_its_quota_is_full() {
        const GIB: u64 = 1 << 30;
        for (bytes, quota, is_full) in [
            (GIB, 0, false),
            (0, 4096, false),
            (GIB / 100 * 99, GIB, false),
            (GIB - 100, GIB, true),
            (GIB + 1, GIB, true),
        ] {
            assert_eq!(is_store_full(bytes, quota), is_full, "{bytes} of {quota}");
        }
    }

    #[test]
    fn a_ready_node_under_pressure_is_reported() {
        let node = |disk| {
            serde_json::json!({ "status": { "conditions": [
            { "type": "Ready", "status": "True" }, { "type": "DiskPressure", "status": disk },
        ] } })
        };
        let report = pressure_problem("n1", &node("True")).expect("a problem");
        assert_eq!(report, "node n1 is short of disk: it accepts no new pods until some is freed");
        assert_eq!(pressure_problem("n1", &node("False")), None);
    }

    #[test]
    fn without_a_quorum_the_status_names_the_members_and_the_remedy() {
        let member = |id, name: &str, reachable| pb::MemberStatus {
            member: Some(pb::MemberInfo {
                id,
                name: name.into(),
                peer_address: format!("10.0.0.{id}:16444"),
                ..Default::default()
            }),
            voter: true,
            reachable,
            status: reachable.then(Default::default),
            lag: 0,
        };
        let one = [member(1, "a", true), member(2, "b", false), member(3, "c", false)];
        let report = describe_problems(&one, &[], None, &[], &[], 0);
        assert!(report[0].starts_with("1 of 3 masters responds: without a majority nothing"), "{report:?}");
        assert!(report[0].contains("Start 1 more") && report[0].contains("hactl cluster recover"), "{report:?}");
        assert!(report[1].contains("master b does not respond at 10.0.0.2:16444"), "{report:?}");
        let two = [member(1, "a", true), member(2, "b", true), member(3, "c", false)];
        let report = describe_problems(&two, &[], None, &[], &[], 0);
        assert!(report[0].starts_with("2 of 3 masters respond, but none is the leader: an election"), "{report:?}");
        let report = describe_problems(&two, &[], Some(1), &[], &[3], 0);
        assert!(matches!(&report[..], [only] if only.starts_with("master c runs: ")), "{report:?}");
        let removed = "master b rejects this master: member 1 was removed".to_owned();
        assert_eq!(
            describe_problems(&one, &[], None, std::slice::from_ref(&removed), &[], 0),
            [removed],
            "and no word of recover"
        );

        assert!(!has_reachable_quorum(&one));
        assert!(has_reachable_quorum(&two));
    }
}
