//! `hactl cluster status`: prints the masters, the nodes, the leader and any problems.

pub(crate) mod round_trips;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Result;
use daemon::installation::Installation;
use daemon::master_error;
use master::status_json::{failures_tolerated, node_round_trips_us, to_json, verdict};
use problem::Code;
use rpc::pb;
use rpc::problem::decode;

use crate::cli::client::admin;
use crate::cli::client::credentials::{DISK_TIMEOUT, KubeconfigFlags};
use crate::cli::local::LocalClusterLayout;
use crate::cli::local_dir;
use crate::cli::output::{self, colored_table, failure, printable, success, warning};

/// Time to wait for a leader election in progress; a healthy cluster elects a leader sooner.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Show the masters, the nodes, the leader and any problems
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Show the state of the cluster
  sudo hactl cluster status

  # Fail on any problem, for a script or a health check
  sudo hactl cluster status --strict -o json")]
pub struct ClusterStatusArgs {
    /// Output format: `json`
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
    /// Exit with 1 on any problem, also of an application, and not only when there is no leader
    #[arg(long)]
    strict: bool,
    #[command(flatten)]
    access: KubeconfigFlags,
}

impl ClusterStatusArgs {
    /// Prints the cluster status.
    ///
    /// # Errors
    /// Fails if there is no leader or, with `--strict`, if the cluster reports any problem.
    pub async fn run(mut self) -> Result<()> {
        self.access = self.access.with_local_master();
        self.print_master_errors().await;
        let mut status = self.fetch_after_election().await?;
        mark_unconfirmed_nodes(&mut status);
        if self.output.is_some() {
            println!("{}", serde_json::to_string_pretty(&to_json(&status))?);
        } else {
            print!("{}", render(&status, rpc::pki::unix_now()));
        }
        anyhow::ensure!(admin::leader_name(&status).is_some(), "there is no leader, so nothing can be changed now");
        anyhow::ensure!(!self.strict || status.problems.is_empty(), "the cluster has problems");
        Ok(())
    }
}

impl ClusterStatusArgs {
    /// Prints why masters on this machine do not run, which no other master knows.
    async fn print_master_errors(&self) {
        let access = self.access.clone();
        let read = base::task::blocking(move || {
            let data_dirs = master_data_dirs(&access);
            Vec::from_iter(data_dirs.iter().filter_map(|data_dir| master_error::describe(data_dir)))
        });
        // The status of the cluster reports a disk that hangs.
        for error in tokio::time::timeout(DISK_TIMEOUT, read).await.unwrap_or_default() {
            output::print_warning(error);
        }
    }

    /// Fetches the cluster status, and waits briefly if an election is in progress. Does not wait if the majority is
    /// lost.
    async fn fetch_after_election(&self) -> Result<pb::ClusterStatusResponse> {
        let started = Instant::now();
        loop {
            let status = admin::status_with_leader(&self.access).await?;
            if admin::leader_name(&status).is_some() || !has_majority(&status) || started.elapsed() > ELECTION_TIMEOUT {
                return Ok(status);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns the data directories of the masters beside the kubeconfig, or else this machine's. Blocks.
fn master_data_dirs(access: &KubeconfigFlags) -> Vec<PathBuf> {
    if let Ok(kubeconfig) = access.path()
        && let Some(dir) = kubeconfig.parent()
    {
        if local_dir::has_cluster(dir) {
            // The status needs only the kubeconfig, which may belong to a user who cannot inspect the masters.
            let Ok(layout) = LocalClusterLayout::load(dir) else { return Vec::new() };
            return layout.spec.masters.iter().map(|master| layout.data_dir(&master.name)).collect();
        }
        if Installation::exists(dir) {
            return vec![dir.to_owned()];
        }
    }
    vec![access.data_dir()]
}

/// Marks the readiness of all nodes as unknown if there is no leader, because only the leader records node failures.
pub fn mark_unconfirmed_nodes(status: &mut pb::ClusterStatusResponse) {
    if admin::leader_name(status).is_none() {
        status.nodes.iter_mut().for_each(|node| node.ready = "unknown".to_owned());
    }
}

/// Returns whether enough voters are reachable to elect a leader.
fn has_majority(status: &pb::ClusterStatusResponse) -> bool {
    let voters = || status.members.iter().filter(|member| member.voter);
    voters().filter(|member| member.reachable).count() > voters().count() / 2
}

/// Formats the status as tables and a list of problems. `now` is in Unix seconds.
pub fn render(status: &pb::ClusterStatusResponse, now: i64) -> String {
    let mut rows = vec![
        ["MASTER", "ROLE", "TERM", "REVISION", "LAG", "LOG", "STATE", "SNAPSHOTS", "VERSION", "CERTIFICATE", "ADDRESS"]
            .map(str::to_owned)
            .to_vec(),
    ];
    for member in &status.members {
        let info = member.member.clone().unwrap_or_default();
        let own = member.status.clone().unwrap_or_default();
        let is_damaged = is_damaged(&own);
        let disk = own.disk.unwrap_or_default();
        let role = match (member.reachable, member.voter) {
            (false, _) => "unreachable".to_owned(),
            (true, _) if is_damaged => "damaged".to_owned(),
            (true, false) => "learner".to_owned(),
            (true, true) => own.role.clone(),
        };
        // A master whose disk hangs cannot measure it.
        let usage = |bytes| if disk.log_bytes == 0 { "-".to_owned() } else { size(bytes) };
        let known = |text: String| if member.reachable { text } else { "-".to_owned() };
        // A damaged master runs on an empty log, which says nothing about its copy.
        let progress = |text: String| if is_damaged { "-".to_owned() } else { known(text) };
        rows.push(vec![
            info.name,
            role,
            known(own.term.to_string()),
            progress(own.revision.to_string()),
            progress(member.lag.to_string()),
            usage(disk.log_bytes),
            usage(disk.state_bytes),
            usage(disk.snapshot_bytes),
            known(own.version),
            known(format_time_left(own.certificate_expires, now)),
            info.api_address,
        ]);
    }
    let mut text = colored_table(&rows, &paint);
    if !status.nodes.is_empty() {
        let node_round_trips = node_round_trips_us(status);
        let mut rows =
            vec![["NODE", "READY", "PODS", "VERSION", "CERTIFICATE", "ROUND TRIP"].map(str::to_owned).to_vec()];
        for node in &status.nodes {
            let cordon = if node.unschedulable { ",cordoned" } else { "" };
            rows.push(vec![
                node.name.clone(),
                format!("{}{cordon}", readiness(&node.ready)),
                node.pods.to_string(),
                node.version.clone(),
                format_time_left(node.certificate_expires, now),
                node_round_trips
                    .get(node.name.as_str())
                    .map_or_else(|| "-".to_owned(), |micros| round_trips::format(*micros)),
            ]);
        }
        text.push('\n');
        text.push_str(&colored_table(&rows, &paint));
    }
    text.push('\n');
    text.push_str(&describe_tolerance(&status.members));
    text.push_str(&round_trips::summary(status));
    text.extend(describe_store(status));
    let has_leader = admin::leader_name(status).is_some();
    text.extend(status.automatic_snapshots.as_ref().map(|last| describe_snapshots(last, has_leader)));
    text.push_str(&render_problems(status, now));
    text
}

/// Returns whether a master has lost its log to damage, and has not caught up yet.
fn is_damaged(own: &pb::MemberStatusResponse) -> bool {
    let has_lost_data = own.copy.as_ref().is_some_and(|copy| !copy.intact);
    has_lost_data && decode(&own.problems).iter().any(|problem| problem.code == Code::MasterDamaged)
}

/// Formats the notices, the problems and, as the last line, the verdict. `now` is in Unix seconds.
pub fn render_problems(status: &pb::ClusterStatusResponse, now: i64) -> String {
    let mut text = String::new();
    for notice in decode(&status.notices) {
        let is_named = notice.subject.name.is_empty() || notice.message.starts_with(&format!("{} ", notice.subject));
        let subject = if is_named { String::new() } else { format!("{}: ", notice.subject) };
        text.push_str(&printable(&format!("Note: {subject}{notice} ({}).", notice.code)));
        text.push('\n');
        text.push_str(&output::problem::runbook_line(&notice));
    }
    for problem in decode(&status.problems) {
        text.push('\n');
        text.push_str(&output::problem::render(&problem, now));
    }
    if !status.problems.is_empty() {
        text.push('\n');
    }

    let omitted = status.counts.iter().filter(|count| count.omitted > 0);
    let omitted = Vec::from_iter(omitted.map(|count| format!("{} {} ({})", count.omitted, count.code, count.severity)));
    if !omitted.is_empty() {
        let counts = printable(&omitted.join(", "));
        text.push_str(&format!("Not listed: {counts}. `hactl why KIND/NAME` explains any object.\n"));
    }

    let verdict = printable(&verdict(status));
    let verdict = match (status.problems.is_empty(), status.notices.is_empty()) {
        (true, true) => success(verdict),
        (true, false) => warning(verdict),
        (false, _) => failure(verdict),
    };
    format!("{text}{verdict}\n")
}

/// Colours a cell of the table of masters or of nodes. Column 1 is the role or the readiness.
fn paint(column: usize, cell: &str) -> String {
    match (column, cell) {
        (1, "leader" | "yes") => success(cell),
        (1, "learner" | "candidate" | "unknown" | "yes,cordoned" | "unknown,cordoned") => warning(cell),
        (1, "unreachable" | "damaged" | "no" | "no,cordoned") | (2.., "expired") => failure(cell),
        _ => cell.to_owned(),
    }
}

/// Returns the line that says how many more masters may be lost. Empty without a quorum, which is among the problems.
fn describe_tolerance(members: &[pb::MemberStatus]) -> String {
    match failures_tolerated(members) {
        ..0 => String::new(),
        _ if members.len() == 1 => {
            "A single master is not redundant. Three masters survive the loss of one.\n".to_owned()
        }
        0 => "The quorum would not survive the loss of another master.\n".to_owned(),
        1 => "The quorum would survive the loss of 1 more master.\n".to_owned(),
        tolerated => format!("The quorum would survive the loss of {tolerated} more masters.\n"),
    }
}

/// Returns the line with the size of all objects and their quota, or `None` if no leader has reported them.
fn describe_store(status: &pb::ClusterStatusResponse) -> Option<String> {
    let mut reports = status.members.iter().filter_map(|member| member.status.as_ref());
    let leader = reports.find(|own| status.leader != 0 && own.id == status.leader)?;
    let disk = leader.disk.as_ref()?;
    let used = size(disk.store_bytes);
    match disk.store_quota_bytes {
        0 => Some(format!("Store: {used}, without a quota\n")),
        quota => Some(format!("Store: {used} of {}\n", size(quota))),
    }
}

/// Returns the line that names the last automatic snapshot.
fn describe_snapshots(last: &pb::AutomaticSnapshotStatus, has_leader: bool) -> String {
    if !last.enabled {
        return "Automatic snapshots are off.\n".to_owned();
    }
    // The master that answered may have lost the record of the snapshot.
    if last.saved == 0 && !has_leader {
        return "To see the automatic snapshots, run `hactl cluster snapshot list` on each master.\n".to_owned();
    }
    if last.saved == 0 {
        return "No automatic snapshot has been saved yet.\n".to_owned();
    }
    let place = if last.location.starts_with('/') { format!("{}:", last.master) } else { String::new() };
    let server = if last.endpoint.is_empty() { String::new() } else { format!(" at {}", last.endpoint) };
    format!(
        "Last automatic snapshot: {}, {place}{}{server}\n",
        master::snapshot::display_time(last.saved),
        last.location
    )
}

/// Formats a node's Ready status as `yes`, `no` or the raw value.
fn readiness(ready: &str) -> String {
    match ready {
        "true" | "True" => "yes".to_owned(),
        "false" | "False" => "no".to_owned(),
        other => other.to_owned(),
    }
}

fn size(bytes: u64) -> String {
    match bytes {
        0..1_048_576 => format!("{} KiB", bytes / 1024),
        1_048_576..1_073_741_824 => format!("{} MiB", bytes / 1_048_576),
        _ => format!("{:.1} GiB", bytes as f64 / 1_073_741_824.0),
    }
}

/// Formats the time until a certificate expires. Both arguments are Unix seconds; an `expires` of 0 means unknown.
pub fn format_time_left(expires: i64, now: i64) -> String {
    match expires - now {
        _ if expires == 0 => "-".to_owned(),
        left if left <= 0 => "expired".to_owned(),
        left if left < 120 => format!("{left} s left"),
        left if left < 7200 => format!("{} min left", left / 60),
        left if left < 86_400 => format!("{} h left", left / 3600),
        left => format!("{} d left", left / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use problem::{Problem, Subject};

    use super::*;

    #[test]
    fn text_from_nodes_cannot_control_the_terminal() {
        let hostile = "\x1b[1A\u{9b}2K\nforged";
        let problem = pb::Problem::from(Problem::new(Code::Unknown, hostile, hostile).about(Subject::node(hostile)));
        let status = pb::ClusterStatusResponse {
            nodes: vec![pb::NodeSummary { version: "v1\x1b[2J".into(), ..Default::default() }],
            problems: vec![problem.clone()],
            notices: vec![problem],
            ..Default::default()
        };
        let text = render(&status, 0);
        assert!(!text.contains(['\x1b', '\u{9b}']) && !text.contains("\nforged"), "{text:?}");
    }

    #[test]
    fn a_cordon_is_shown_beside_the_readiness() {
        for unschedulable in [false, true] {
            let nodes = vec![pb::NodeSummary { ready: "true".into(), unschedulable, ..Default::default() }];
            let status = pb::ClusterStatusResponse { nodes, ..Default::default() };
            assert_eq!(render(&status, 0).contains("yes,cordoned"), unschedulable);
            assert_eq!(to_json(&status)["nodes"][0]["unschedulable"], unschedulable);
        }
    }

    #[test]
    fn no_node_is_ready_without_a_leader() {
        let member =
            pb::MemberStatus { member: Some(pb::MemberInfo { id: 1, ..Default::default() }), ..Default::default() };
        for (leader, expected) in [(1, "true"), (0, "unknown")] {
            let nodes = vec![pb::NodeSummary { ready: "true".into(), ..Default::default() }];
            let mut status =
                pb::ClusterStatusResponse { leader, members: vec![member.clone()], nodes, ..Default::default() };
            mark_unconfirmed_nodes(&mut status);
            assert_eq!(status.nodes[0].ready, expected);
        }
    }

    #[test]
    fn status_shows_the_leader_and_the_problems() {
        let member = |id, name: &str, role: &str, reachable| pb::MemberStatus {
            member: Some(pb::MemberInfo { id, name: name.into(), ..Default::default() }),
            voter: true,
            reachable,
            status: Some(pb::MemberStatusResponse { role: role.into(), term: 3, ..Default::default() }),
            lag: 0,
        };
        let status = pb::ClusterStatusResponse {
            leader: 2,
            members: vec![member(1, "a", "follower", false), member(2, "b", "leader", true)],
            problems: vec![Problem::new(Code::MasterUnreachable, "Silent", "Start it").into()],
            ..Default::default()
        };
        let text = render(&status, 0);
        assert!(text.contains("a        unreachable   -"), "{text}");
        assert!(text.contains("b        leader        3"), "{text}");
        assert!(text.contains("[Degraded] MasterUnreachable"), "{text}");
        assert_eq!(text.lines().last(), to_json(&status)["verdict"].as_str());
        assert_eq!(to_json(&status)["problems"][0]["code"], "MasterUnreachable");
        assert_eq!(to_json(&status)["leader"], "b");
        assert_eq!(to_json(&status)["quorum"]["failuresTolerated"], -1);
        assert!(!has_majority(&status), "one of two is not a majority");
        let three = [true, true, false].map(|reachable| member(3, "c", "follower", reachable)).to_vec();
        assert_eq!(describe_tolerance(&three), "The quorum would not survive the loss of another master.\n");
        assert!(describe_tolerance(&three[..1]).starts_with("A single master is not redundant."));
        assert!(has_majority(&pb::ClusterStatusResponse { members: three, ..Default::default() }));
    }

    /// Returns the status of a cluster whose only master, `a` with ID 1, reports `own`.
    fn single_master(leader: u64, own: pb::MemberStatusResponse) -> pb::ClusterStatusResponse {
        let member = pb::MemberStatus {
            member: Some(pb::MemberInfo { id: 1, name: "a".into(), ..Default::default() }),
            voter: true,
            reachable: true,
            status: Some(pb::MemberStatusResponse { id: 1, ..own }),
            lag: 72,
        };
        pb::ClusterStatusResponse { leader, members: vec![member], ..Default::default() }
    }

    #[test]
    fn a_damaged_master_shows_no_progress() {
        for (code, intact, expected) in [
            (Code::MasterDamaged, false, "a damaged 0 - -"),
            (Code::MasterDamaged, true, "a follower 0 0 72"),
            (Code::MasterRolledBack, false, "a follower 0 0 72"),
        ] {
            let own = pb::MemberStatusResponse {
                role: "follower".into(),
                copy: Some(pb::StoredCopy { intact, ..Default::default() }),
                problems: vec![Problem::new(code, "Lost data", "Check its disk").into()],
                ..Default::default()
            };
            let text = render(&single_master(0, own), 0);
            let row = text.lines().nth(1).expect("a row");
            assert_eq!(Vec::from_iter(row.split_whitespace().take(5)).join(" "), expected);
        }
    }

    #[test]
    fn the_last_snapshot_is_named_with_its_machine_or_server() {
        for (location, endpoint, expected) in [
            ("/backups/one", "", ", m1:/backups/one\n"),
            ("s3://vault/one", "", ", s3://vault/one\n"),
            ("s3://vault/one", "https://s3.example.com", ", s3://vault/one at https://s3.example.com\n"),
        ] {
            let last = pb::AutomaticSnapshotStatus {
                enabled: true,
                saved: 1,
                location: location.into(),
                master: "m1".into(),
                endpoint: endpoint.into(),
            };
            let line = describe_snapshots(&last, true);
            assert!(line.ends_with(expected), "{line}");
        }
    }

    #[test]
    fn only_a_leader_knows_the_store_and_that_there_is_no_snapshot() {
        for (leader, has_leader) in [(1, true), (0, false)] {
            let disk = pb::DiskStatus { store_bytes: 386 << 10, store_quota_bytes: 2 << 30, ..Default::default() };
            let mut status = single_master(leader, pb::MemberStatusResponse { disk: Some(disk), ..Default::default() });
            status.automatic_snapshots = Some(pb::AutomaticSnapshotStatus { enabled: true, ..Default::default() });
            let text = render(&status, 0);
            assert_eq!(text.contains("Store: 386 KiB of 2.0 GiB\n"), has_leader, "{text}");
            assert_eq!(text.contains("No automatic snapshot"), has_leader, "{text}");
            assert_eq!(text.contains("hactl cluster snapshot list"), !has_leader, "{text}");
        }
    }

    #[test]
    fn a_note_names_its_subject_once() {
        for (message, expected) in [("master a waits", "Note: master a waits"), ("late", "Note: master a: late")] {
            let notice = Problem::new(Code::MasterDamaged, message, "Check it").about(Subject::master("a"));
            let status = pb::ClusterStatusResponse { notices: vec![notice.into()], ..Default::default() };
            let text = render_problems(&status, 0);
            assert!(text.starts_with(expected), "{text}");
        }
    }

    #[test]
    fn the_text_says_what_is_not_listed() {
        let count = pb::ProblemCount { code: "DiskFull".into(), severity: "Degraded".into(), total: 500, omitted: 492 };
        let text = render_problems(&pb::ClusterStatusResponse { counts: vec![count], ..Default::default() }, 0);
        assert!(text.starts_with("Not listed: 492 DiskFull (Degraded)."), "{text}");
    }
}
