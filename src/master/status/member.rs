//! Collects the status and the problems of this member.

use std::path::Path;
use std::time::Duration;

use base::health::Conditions;
use base::{disk_latency, task};
use jiff::Timestamp;
use problem::{Code, MAX_TEXT_BYTES, Problem, Subject};
use rpc::pb;
use state::State;

use super::Reporter;
use crate::check::Check;
use crate::health::Verdict;

/// The role shown for a leader that no quorum has recently acknowledged, or that has not yet applied the first entry of
/// its term.
pub(super) const ISOLATED_LEADER_ROLE: &str = "leader, cut off";
/// Time for which the status of the cluster waits for this member's own.
const OWN_STATUS_TIMEOUT: Duration = Duration::from_secs(4);
/// Free disk space below which a problem is reported, in bytes.
const LOW_DISK_BYTES: u64 = 1 << 30;
const READ_LOG: &str = "If this lasts, see its log with `journalctl -u hactl` on its machine";

fn timing(timing: consensus::MeasuredRaftTiming) -> pb::TimingStatus {
    let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
    let round_trip = |(member, time)| pb::RoundTrip { member, micros: micros(time) };
    pb::TimingStatus {
        round_trips: timing.round_trips.into_iter().map(round_trip).collect(),
        election_timeout_us: micros(timing.election_timeout),
        raised: timing.raised,
    }
}

impl Reporter {
    /// Returns the status of this member. While its disk hangs, the certificates and the disk usage are missing.
    pub async fn local_status(&self) -> pb::MemberStatusResponse {
        let now = self.trust.clocks.now().as_second();
        // Read the certificates on a blocking thread, because this may run on the Raft thread.
        let trust = self.trust.clone();
        let own = task::blocking(move || (trust.earliest_expiry(now), trust.certificates(), trust.ca_problem(now)));
        let own = self.consensus.unless_disk_hangs(own);
        let ((certificate_expires, missed), certificates, ca_problem) =
            task::catch_panic("status", "certificates", own).await.ok().flatten().unwrap_or_default();
        let issuers = self.trust.signing_cas();
        let mut problems = Verdict::current(&self.consensus, &self.health).problems;
        let health = self.consensus.health();
        let data_dir = self.config.data_dir.clone();
        let measure = task::blocking(move || free_disk_bytes(&data_dir));
        let measure = self.consensus.unless_disk_hangs(measure);
        let disk_free_bytes = task::catch_panic("status", "free space", measure).await.ok().flatten().flatten();
        let (nodes, node_round_trips_us) = self.sessions.round_trips_us().into_iter().unzip();
        let is_disk_broken = self.health.current().get(Check::Disk).is_some();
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
            task_problems: self.encode(self.task_problems()),
            notices: self.encode(self.consensus.rollback_notice()),
            stores_no_writes: is_disk_broken || health.rolled_back.is_some() || health.is_behind,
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
                // A state that differs from the majority's is nothing to recover from.
                if health.quarantined.is_none() {
                    response.copy = Some(pb::StoredCopy {
                        term: status.last_readable.term,
                        index: status.last_readable.index,
                        intact: health.rolled_back.is_none(),
                        data_dir: self.config.data_dir.display().to_string(),
                    });
                }
                // The verdict has described a disk that is worse than slow.
                if !is_disk_broken && !problems.iter().any(|problem| problem.code == Code::DiskSlow) {
                    problems.extend(slow_disk_problem(&status));
                }
                let disk = disk_status(&status, &self.replica.local_state());
                response.disk_bytes = disk.log_bytes + disk.state_bytes + disk.snapshot_bytes;
                response.disk = Some(disk);
                response.state_hash = status.state_hash.to_string();
                for problem in [status.problem, status.disk_full].into_iter().flatten() {
                    add_once(&mut problems, problem);
                }
            }
            Err(error) => {
                let message = format!("cannot read the status of its storage: {error}");
                add_once(&mut problems, Problem::new(Code::MasterNotServing, message, READ_LOG));
            }
        }

        problems.extend(self.health.current().get(Check::StateHash).cloned());
        problems.extend(self.missing_key_problem());
        if missed {
            let message = "has a certificate that was not renewed in time";
            problems.push(Problem::new(Code::CertificateNotRenewed, message, READ_LOG));
        }
        problems.extend(ca_problem);
        problems.extend(self.config.address.borrow().problem.clone());
        problems.extend(self.sessions.duplicate_problems());
        problems.extend(self.webhooks.problems(&self.replica.local_state()));
        if let Some(free_bytes) = disk_free_bytes
            && !self.consensus.is_disk_full()
        {
            problems.extend(low_space_problem(
                free_bytes,
                self.config.store_limits.disk_reserve,
                &self.config.data_dir,
            ));
        }
        response.problems = self.encode(problems);
        response
    }

    /// Attributes `problems` to this member, and returns their wire form.
    fn encode(&self, problems: impl IntoIterator<Item = Problem>) -> Vec<pb::Problem> {
        problems.into_iter().map(|problem| attribute(problem, &self.config.name).into()).collect()
    }

    fn missing_key_problem(&self) -> Option<Problem> {
        let key = self.keys.active().filter(|key| !self.keys.ids().contains(key))?;
        let message =
            format!("lacks the encryption key {key} for Secrets, and cannot serve them until the leader has sent it");
        Some(Problem::new(Code::MasterNotServing, message, READ_LOG))
    }

    /// Returns the failures of background work, which do not make this member unhealthy.
    fn task_problems(&self) -> Vec<Problem> {
        let mut problems = raised_task_problems(&self.health.current());
        problems.extend(self.oidc.problems());
        problems.extend(self.consensus.integrity_problem());
        problems
    }

    /// Returns [`Self::local_status`], or what is known without the disk if that takes too long.
    pub(super) async fn own_status(&self) -> pb::MemberStatusResponse {
        if let Ok(status) = tokio::time::timeout(OWN_STATUS_TIMEOUT, self.local_status()).await {
            return status;
        }

        let leads = self.replica.leadership().borrow().leading.is_some();
        let role = if leads { "leader" } else { "unknown" };
        let message = format!("cannot read its own status within {OWN_STATUS_TIMEOUT:?}");
        let problem = Problem::new(Code::DiskStalled, message, "Check its disk and the kernel log (`dmesg`)");
        pb::MemberStatusResponse {
            id: self.members.own_id(),
            name: self.config.name.clone(),
            role: role.to_owned(),
            version: self.config.version.clone(),
            problems: self.encode([problem]),
            stores_no_writes: true,
            ..Default::default()
        }
    }
}

/// Puts the name of the master before each message, and makes it the subject unless the detector has named another.
fn attribute(mut problem: Problem, master: &str) -> Problem {
    problem.message = problem::truncate(format!("master {master} {}", problem.message), MAX_TEXT_BYTES);
    // Every master finds the same CAs, and the failure of writes is not the fault of the leader that reports it.
    let concerns_cluster = matches!(problem.code, Code::CaRotationDue | Code::WritesFailing);
    if problem.subject == Subject::cluster() && !concerns_cluster {
        problem.subject = Subject::master(master);
    }
    problem.consequences = problem.consequences.into_iter().map(|effect| attribute(effect, master)).collect();
    problem
}

/// Adds `new` in place of an earlier problem with its code. Failed writes become a consequence of a full disk.
fn add_once(problems: &mut Vec<Problem>, mut new: Problem) {
    problems.retain(|known| known.code != new.code);
    if new.code == Code::DiskFull {
        new.consequences.extend(problems.extract_if(.., |known| known.code == Code::DiskFailed));
    }
    problems.push(new);
}

/// Returns the problems in the registry that concern background work, one for each cause.
fn raised_task_problems(raised: &Conditions<Check>) -> Vec<Problem> {
    let mut problems = Vec::<Problem>::new();
    for (check, problem) in raised.iter() {
        match check {
            Check::StateHash | Check::Disk | Check::Loop | Check::Clock | Check::Quarantine => {}
            Check::Task if raised.of(Check::Loop).any(|stall| stall.code == problem.code) => {}
            Check::Task => {
                problems.push(Problem { message: format!("reports that {}", problem.message), ..problem.clone() });
            }
            Check::Snapshots | Check::SnapshotAge => match problems.iter_mut().find(|one| one.code == problem.code) {
                Some(cause) if cause.message == problem.message => {}
                Some(cause) => cause.consequences.push(problem.clone()),
                None => problems.push(problem.clone()),
            },
            Check::OwnSettings
            | Check::Manifests
            | Check::VirtualIp
            | Check::AuditLog
            | Check::ClientSecret
            | Check::Registries => problems.push(problem.clone()),
        }
    }
    problems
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
        store_bytes: state.memory_bytes(),
        store_quota_bytes: state.quota(),
        history_bytes: state.history_bytes(),
    }
}

/// Returns a problem if the median sync of the last minute was slow. Every write waits for the syncs of a quorum.
fn slow_disk_problem(status: &consensus::RaftStatus) -> Option<Problem> {
    let limit = disk_latency::SLOW;
    let syncs = status.syncs.filter(disk_latency::SyncStats::is_slow)?;
    let message = format!(
        "has a slow disk: {} syncs in the last minute took {:.0?} at the median and {:.0?} at most, and the limit is \
         {limit:?}. Writes that wait for it are slow, but no data is lost",
        syncs.count, syncs.p50, syncs.max
    );
    Some(Problem::new(Code::DiskSlow, message, "Move its data dir to a dedicated or faster disk"))
}

/// Returns a problem if the free space of `data_dir` is close to the reserve, below which writes are rejected.
fn low_space_problem(free_bytes: u64, reserve_bytes: u64, data_dir: &Path) -> Option<Problem> {
    if free_bytes >= LOW_DISK_BYTES.max(reserve_bytes.saturating_mul(2)) {
        return None;
    }
    let message = format!(
        "has only {} MiB of disk free; below {} it rejects writes (setting disk-reserve)",
        free_bytes >> 20,
        reserve_bytes >> 20
    );
    let remedy = format!("Free space on the file system of {}, or make it larger", data_dir.display());
    Some(Problem::new(Code::DiskSpaceLow, message, remedy))
}

/// Returns the free space on the file system that contains `path`, in bytes.
fn free_disk_bytes(path: &Path) -> Option<u64> {
    let stat = nix::sys::statvfs::statvfs(path).ok()?;
    Some(stat.blocks_available() * stat.fragment_size())
}

#[cfg(test)]
mod tests {
    use base::health::Registry;

    use super::*;

    fn problem(code: Code, message: &str) -> Problem {
        Problem::new(code, message, "Repair it")
    }

    #[test]
    fn a_full_disk_is_one_problem_whatever_its_readings_say() {
        let mut problems = vec![problem(Code::DiskFull, "has 2 MiB")];
        add_once(&mut problems, problem(Code::DiskFailed, "cannot write"));
        add_once(&mut problems, problem(Code::DiskFull, "has 1 MiB"));

        let consequences = vec![problem(Code::DiskFailed, "cannot write")];
        assert_eq!(problems, [Problem { consequences, ..problem(Code::DiskFull, "has 1 MiB") }]);
    }

    #[test]
    fn an_overdue_snapshot_is_a_consequence_of_the_failure_to_save_it() {
        let health = Registry::default();
        health.raise(Check::SnapshotAge, problem(Code::SnapshotsFailing, "is late"));
        health.about("destination").raise(Check::Snapshots, problem(Code::SnapshotsFailing, "cannot save"));

        let mut problems = raised_task_problems(&health.current());
        assert_eq!(problems.len(), 1);
        let reported = attribute(problems.remove(0), "a");
        let messages = Vec::from_iter(reported.flatten().map(|problem| problem.message.as_str()));
        assert_eq!(messages, ["master a cannot save", "master a is late"]);
        assert!(reported.flatten().all(|problem| problem.subject == Subject::master("a")));
    }

    #[test]
    fn space_is_low_below_one_gibibyte_or_twice_the_reserve() {
        for (free_mib, reserve_mib, is_low) in
            [(1024, 256, false), (1023, 256, true), (4096, 2048, false), (4095, 2048, true)]
        {
            let found = low_space_problem(free_mib << 20, reserve_mib << 20, Path::new("/data"));
            assert_eq!(found.is_some(), is_low, "{free_mib} MiB with a reserve of {reserve_mib}");
            if let Some(problem) = found.map(|problem| attribute(problem, "a")) {
                assert_eq!((problem.code, &problem.subject), (Code::DiskSpaceLow, &Subject::master("a")));
                assert!(problem.remedy.contains("the file system of /data"), "{problem:?}");
            }
        }
    }
}
