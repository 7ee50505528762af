//! Tests of the health model, from observations to the verdicts that the Nodes record.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use jiff::SignedDuration;
use problem::Code;
use serde_json::{Value, json};
use state::Key;
use state::resource::PODS;

use super::*;
use crate::failover::outage;
use crate::harness::{ControllerTestHarness, pod};
use crate::node::JOIN_TOKEN_LABEL;
use crate::node::placement::ZONE;

const SECOND: Duration = Duration::from_secs(1);

fn name(number: u32) -> String {
    format!("node-{number}")
}

/// What is wrong during a period. Nodes are numbered from 1.
#[derive(Clone, Default)]
struct Faults {
    /// The nodes whose heartbeats do not arrive.
    silent: Vec<u32>,
    /// The nodes whose pods answer no ping.
    unreachable: Vec<u32>,
    /// The faulty paths, which both ends report.
    paths: Vec<(u32, u32, PathFault)>,
    /// Whether the senders of pings reach their default gateway.
    reaches_gateway: bool,
    /// The faults that only the first of the two nodes reports.
    accusations: Vec<(u32, u32, PathFault)>,
    /// The nodes that have never responded to the mesh.
    unproven: Vec<u32>,
    /// A node that reports every ping and probe as failed.
    liar: Option<u32>,
    /// Whether no other node's results arrive.
    is_witness_mute: bool,
}

fn silent(nodes: &[u32]) -> Faults {
    Faults { silent: nodes.to_vec(), ..Faults::default() }
}

fn dead(nodes: &[u32]) -> Faults {
    Faults { unreachable: nodes.to_vec(), ..silent(nodes) }
}

/// Returns the fault of all paths between the two groups.
fn between(left: &[u32], right: &[u32], fault: PathFault) -> Faults {
    let pairs = left.iter().flat_map(|from| right.iter().map(move |to| (*from, *to, fault)));
    Faults { paths: pairs.filter(|(from, to, _)| from != to).collect(), ..Faults::default() }
}

fn accuse(witnesses: &[u32], accused: u32) -> Faults {
    let accusations = witnesses.iter().map(|witness| (*witness, accused, PathFault::Unreachable));
    Faults { accusations: accusations.collect(), ..Faults::default() }
}

/// A leader with nodes that run one pod each.
struct Cluster {
    world: ControllerTestHarness,
    model: Model,
    now: Now,
    silences: BTreeMap<u32, Duration>,
    /// The nodes that have been down at any time.
    condemned: BTreeSet<u32>,
    writes: usize,
}

impl Cluster {
    /// Returns a cluster whose nodes have all joined with one token, which makes the weakest witnesses.
    fn new(size: u32) -> Self {
        Self::joined_with(&"a".repeat(size as usize))
    }

    /// Returns a cluster with a node for each letter, which is its token. `-` stands for the node of a master.
    fn joined_with(tokens: &str) -> Self {
        let size = tokens.len() as u32;
        let mut world = ControllerTestHarness::with_nodes(tokens.len());
        for (number, token) in (1..).zip(tokens.chars()) {
            if token != '-' {
                world
                    .edit(&Key::node(name(number)), |node| node["metadata"]["labels"][JOIN_TOKEN_LABEL] = json!(token));
            }
            world.create(PODS, pod(&format!("pod-{number}"), json!({"nodeName": name(number)})));
        }
        world.settle();
        let now = Now { monotonic: Duration::ZERO, wall: world.cx().now };
        let silences = (1..=size).map(|number| (number, Duration::ZERO)).collect();
        let mut cluster = Self { world, model: Model::default(), now, silences, condemned: BTreeSet::new(), writes: 0 };
        cluster.rest(1);
        cluster
    }

    fn collect(&mut self, faults: &Faults) -> Observations {
        let mut observed = Observations::default();
        let gateway_responds = faults.reaches_gateway && self.model.orders().any(|(_, order)| order.check_gateway);
        let senior = self.model.orders().find_map(|(_, order)| order.witness.clone()).unwrap_or_default();
        for (number, age) in &mut self.silences {
            *age = if faults.silent.contains(number) { *age + SECOND } else { Duration::ZERO };
            observed.silences.insert(name(*number), NodeSilence { age: *age, ..NodeSilence::default() });
            let reachable = !faults.unreachable.contains(number);
            let result = |serving| ProbeResult {
                node: name(*number),
                witness: senior.clone(),
                at: self.now.monotonic,
                reachable,
                serving,
                gateway_responds,
            };
            if let Some(liar) = faults.liar {
                let lie = |serving| ProbeResult { witness: name(liar), reachable: false, ..result(serving) };
                observed.results.extend([lie(None), lie(Some(false))]);
            }
            if faults.is_witness_mute {
                continue;
            }
            observed.results.push(result(None));
            if reachable {
                observed.results.push(result(Some(true)));
            }
        }

        let directed = faults.paths.iter().flat_map(|&(from, to, fault)| [(from, to, fault), (to, from, fault)]);
        let reported = directed.chain(faults.accusations.iter().copied());
        for (from, to, fault) in reported.filter(|(from, ..)| !faults.silent.contains(from)) {
            let report = observed.paths.entry(name(from)).or_default();
            report.faults.insert(name(to), fault);
            if faults.unproven.contains(&to) {
                report.unproven.insert(name(to));
            }
            report.peers = self.silences.len() as u32 - 1;
            report.faulty_peers = report.faults.len() as u32;
        }
        observed
    }

    fn run(&mut self, faults: &Faults, seconds: u32) {
        for _ in 0..seconds {
            self.now.monotonic += SECOND;
            self.now.wall += SECOND;
            let observed = self.collect(faults);
            let mut cx = self.world.cx();
            self.model.sync(&self.world.state, self.now);
            let findings = self.model.check(&self.world.state, &observed, &cx.settings, self.now);
            for intent in sync_nodes(&self.world.state, &findings, &mut cx) {
                assert_eq!(self.world.write(intent).rejection, None);
                self.writes += 1;
            }
            let down = self.with_health(Health::Down);
            self.condemned.extend(down);
        }
    }

    fn rest(&mut self, seconds: u32) {
        self.run(&Faults::default(), seconds);
    }

    fn flap(&mut self, faults: &Faults, seconds: u32, times: u32) {
        for _ in 0..times {
            self.run(faults, seconds);
            self.rest(15);
        }
    }

    fn select(&self, is_wanted: impl Fn(Verdict) -> bool) -> Vec<u32> {
        let verdict = |number: u32| Verdict::of(self.world.state.get(&Key::node(name(number))).expect("a Node"));
        self.silences.keys().copied().filter(|number| is_wanted(verdict(*number))).collect()
    }

    fn with_health(&self, health: Health) -> Vec<u32> {
        self.select(|verdict| verdict.health == health)
    }

    fn unsteady(&self) -> Vec<u32> {
        self.select(|verdict| verdict.is_unsteady)
    }

    /// Sets the conditions of these nodes, as their kubelets would.
    fn report(&mut self, nodes: &[u32], conditions: Value) {
        for number in nodes {
            let key = Key::node(name(*number));
            let mut node = self.world.object(&key);
            node["status"]["conditions"] = conditions.clone();
            self.world.put(&node, &key);
        }
    }

    /// Puts masters on these machines. Those beyond the last node are no nodes.
    fn place_masters(&mut self, machines: &[u8]) {
        self.world.settings.masters = machines.iter().map(|last| SocketAddr::from(([10, 0, 0, *last], 6443))).collect();
        for number in self.silences.keys() {
            let key = Key::node(name(*number));
            let mut node = self.world.object(&key);
            node["status"]["addresses"] = json!([{"type": "InternalIP", "address": format!("10.0.0.{number}")}]);
            self.world.put(&node, &key);
        }
    }

    fn codes(&self) -> Vec<Code> {
        outage::problems(&self.world.state).iter().map(|problem| problem.code).collect()
    }
}

#[test]
fn only_repeated_faults_of_the_machine_itself_make_it_unsteady() {
    let cut = Faults { silent: vec![3], ..between(&[3], &[1, 2], PathFault::Unreachable) };
    let frozen_hactl = Faults { silent: vec![3], ..between(&[3], &[1, 2], PathFault::Frozen) };
    for (case, faults, seconds, times, expected) in [
        ("three cuts", dead(&[3]), 15, 3, vec![3_u32]),
        ("two long cuts", dead(&[3]), 60, 2, vec![]),
        ("cuts within the grace period", cut, 2, 3, vec![3]),
        ("a silent kubelet", silent(&[3]), 15, 3, vec![]),
        ("only hactl is frozen", frozen_hactl, 15, 3, vec![]),
        ("the leader's cable", dead(&[2, 3]), 60, 3, vec![]),
        ("one path", between(&[2], &[3], PathFault::Unreachable), 15, 3, vec![]),
        ("all paths", between(&[1, 2], &[2, 3], PathFault::Loss), 15, 3, vec![]),
    ] {
        let mut cluster = Cluster::new(3);
        cluster.flap(&faults, seconds, times);
        assert_eq!(cluster.unsteady(), expected, "{case}");
    }
}

#[test]
fn stalls_count_unless_they_are_shared_planned_or_hactls_own() {
    for (nodes, reason, message, faults, expected) in [
        (vec![3], "DiskStalled", "", Faults::default(), vec![3_u32]),
        (vec![2, 3], "DiskStalled", "", Faults::default(), vec![]),
        (vec![3], "KubeletStalled", "", Faults::default(), vec![]),
        (vec![3], "KubeletNotReady", "node is shutting down", dead(&[3]), vec![]),
    ] {
        let mut cluster = Cluster::new(3);
        for _ in 0..3 {
            cluster.report(&nodes, json!([{"type": "Ready", "status": "False", "reason": reason, "message": message}]));
            cluster.run(&faults, 15);
            cluster.report(&nodes, json!([{"type": "Ready", "status": "True"}]));
            cluster.rest(15);
        }
        assert_eq!(cluster.unsteady(), expected, "{nodes:?} {reason}");
    }
}

#[test]
fn a_penalty_survives_new_leaders_and_decays_after_the_clock_steps_back() {
    let mut cluster = Cluster::new(3);
    for _ in 0..3 {
        assert!(cluster.unsteady().is_empty(), "a new leader does not count an episode again");
        cluster.run(&dead(&[3]), 15);
        cluster.model = Model::default();
        cluster.flap(&dead(&[3]), 15, 1);
    }
    assert_eq!(cluster.codes(), [Code::NodeUnsteady]);
    assert!(cluster.world.has_event("node-3", "NodeUnsteady"));

    cluster.now.wall -= SignedDuration::from_hours(24);
    cluster.writes = 0;
    for _ in 0..6 {
        assert_eq!(cluster.unsteady(), [3]);
        cluster.model = Model::default();
        cluster.rest(100);
    }
    assert!(cluster.unsteady().is_empty());
    assert_eq!(cluster.writes, 2, "the corrected time, and the end of the taint");
}

#[test]
fn an_operator_clears_a_penalty() {
    let mut cluster = Cluster::new(3);
    cluster.flap(&dead(&[3]), 15, 3);
    cluster.world.edit(&Key::node("node-3"), |node| {
        objects::meta::remove(node, &["metadata", "annotations", objects::kinds::PENALTY]);
    });
    cluster.flap(&dead(&[3]), 15, 1);
    assert!(cluster.unsteady().is_empty());
}

#[test]
fn a_leader_that_has_lost_most_nodes_waits_as_long_as_kubernetes() {
    for (size, lost, second) in
        [(2, vec![2_u32], 6), (3, vec![3], 6), (3, vec![2, 3], 51), (5, vec![4, 5], 6), (5, vec![3, 4, 5], 51)]
    {
        let mut cluster = Cluster::new(size);
        cluster.run(&dead(&lost), second - 1);
        assert!(cluster.condemned.is_empty(), "{lost:?} of {size}");
        cluster.run(&dead(&lost), 1);
        assert_eq!(cluster.with_health(Health::Down), lost, "of {size}");
    }
}

#[test]
fn a_machine_that_is_already_down_causes_no_doubt() {
    let mut cluster = Cluster::new(3);
    cluster.run(&dead(&[3]), 20);
    cluster.run(&dead(&[2, 3]), 6);
    assert_eq!(cluster.with_health(Health::Down), [2, 3]);
}

#[test]
fn nodes_that_return_one_by_one_after_a_doubt_are_not_condemned() {
    let mut cluster = Cluster::new(3);
    cluster.run(&dead(&[2, 3]), 25);
    cluster.run(&dead(&[3]), 4);
    cluster.run(&silent(&[3]), 15);
    cluster.rest(1);
    assert!(cluster.condemned.is_empty());
    assert_eq!(cluster.with_health(Health::Healthy), [1, 2, 3]);
}

#[test]
fn faulty_paths_degrade_only_the_machine_that_they_have_in_common() {
    for (case, size, faults, expected) in [
        ("large packets", 3, between(&[3], &[1, 2], PathFault::LargePackets), vec![3_u32]),
        ("a blocked tunnel", 3, between(&[3], &[1, 2], PathFault::Unreachable), vec![3]),
        ("two witnesses of many", 6, between(&[3], &[1, 2], PathFault::Loss), vec![3]),
        ("the smaller zone", 5, between(&[4, 5], &[1, 2, 3], PathFault::Loss), vec![4, 5]),
        ("equal zones", 4, between(&[1, 2], &[3, 4], PathFault::Loss), vec![]),
        ("one path", 3, between(&[2], &[3], PathFault::Unreachable), vec![]),
        ("two machines", 2, between(&[1], &[2], PathFault::Loss), vec![]),
        ("all paths", 3, between(&[1, 2], &[2, 3], PathFault::LargePackets), vec![]),
    ] {
        let mut cluster = Cluster::new(size);
        cluster.run(&faults, 9);
        assert_eq!(cluster.with_health(Health::Degraded).len(), 0, "{case}");
        cluster.flap(&faults, 6, 1);
        assert_eq!(cluster.with_health(Health::Degraded), expected, "{case}");
        cluster.rest(16);
        assert!(cluster.select(Verdict::is_last_choice).is_empty(), "{case}");
    }
}

#[test]
fn the_nodes_of_one_token_degrade_no_machine_that_others_reach() {
    let cut = |left: &[u32], right: &[u32]| between(left, right, PathFault::Unreachable);
    let invented = |old: &[u32], new: &[u32]| Faults { unproven: new.to_vec(), ..cut(old, new) };
    for (case, tokens, faults, expected) in [
        ("two newcomers", "aabb", accuse(&[3, 4], 1), vec![]),
        ("the token of the accused", "aaaaa", accuse(&[3, 4, 5], 2), vec![]),
        ("two tokens", "aabc", accuse(&[3, 4], 2), vec![]),
        ("they drop the packets of the accused", "aabb", cut(&[1], &[3, 4]), vec![]),
        ("they drop all packets", "aabbb", cut(&[1, 2], &[3, 4, 5]), vec![]),
        ("they are the oldest nodes", "bbaa", accuse(&[1, 2], 3), vec![]),
        ("the node of a master is younger", "aa-a", accuse(&[1, 2], 4), vec![]),
        ("the only other node sees no fault", "-bb", accuse(&[2, 3], 1), vec![]),
        ("the only other node has never reached them", "-bb", invented(&[1], &[2, 3]), vec![]),
        ("invented nodes are degraded themselves", "-abb", invented(&[1, 2], &[3, 4]), vec![3_u32, 4]),
        ("a fault of the oldest of three", "aaa", cut(&[1], &[2, 3]), vec![1]),
        ("a fault of the only master", "-aa", cut(&[1], &[2, 3]), vec![1]),
        ("a fault of a worker", "-aa", cut(&[2], &[1, 3]), vec![2]),
        ("a token for each machine", "abc", cut(&[1], &[2, 3]), vec![1]),
        ("two tokens confirm", "aabb", accuse(&[1, 3], 2), vec![2]),
        ("masters confirm", "---", accuse(&[2, 3], 1), vec![1]),
    ] {
        let mut cluster = Cluster::joined_with(tokens);
        cluster.flap(&faults, 12, 3);
        assert_eq!(cluster.select(Verdict::is_last_choice), expected, "{case}");
    }
}

#[test]
fn accusers_neither_worsen_a_fault_nor_count_after_their_deletion() {
    let mut cluster = Cluster::joined_with("aabb");
    cluster.run(&Faults { paths: vec![(1, 2, PathFault::Loss)], ..accuse(&[3, 4], 1) }, 15);
    let node = cluster.world.state.get(&Key::node(name(1))).expect("a Node");
    assert_eq!(Degradation::of(node), Some(Degradation::Loss));

    let mut cluster = Cluster::joined_with("---");
    cluster.run(&accuse(&[8, 9], 1), 15);
    assert!(cluster.select(Verdict::is_last_choice).is_empty());
}

#[test]
fn failed_pings_of_a_newer_node_count_only_if_the_senior_witness_stays_mute() {
    let lies = Faults { liar: Some(3), ..silent(&[1]) };
    let only_lies = Faults { is_witness_mute: true, ..lies.clone() };
    let mut cluster = Cluster::new(4);
    for _ in 0..3 {
        cluster.run(&only_lies, 25);
        let node = cluster.world.state.get(&Key::node(name(1))).expect("a Node");
        assert_ne!(evidence::Evidence::of(node), Some(evidence::Evidence::Frozen));
        cluster.run(&lies, 1);
    }
    assert!(cluster.condemned.is_empty());

    cluster.run(&only_lies, 35);
    assert_eq!(cluster.with_health(Health::Down), [1]);
}

#[test]
fn a_degraded_machine_isolates_its_pods_only_until_it_is_seen_to_work() {
    let cause = |cluster: &Cluster| Degradation::of(cluster.world.state.get(&Key::node(name(3))).expect("a Node"));
    for fault in [PathFault::Unreachable, PathFault::LargePackets] {
        let faults = between(&[3], &[1, 2], fault);
        let mut cluster = Cluster::new(3);
        cluster.run(&faults, 15);
        cluster.rest(2);
        assert!(cause(&cluster).is_some_and(Degradation::isolates_pods), "{fault:?}");
        cluster.rest(1);
        assert_eq!(cause(&cluster), Some(Degradation::Recovering), "{fault:?}");

        cluster.run(&faults, 1);
        assert!(cause(&cluster).is_some_and(Degradation::isolates_pods), "a relapse counts at once: {fault:?}");
        cluster.run(&Faults { silent: vec![3], ..faults }, 6);
        cluster.run(&dead(&[3]), 8);
        assert!(cause(&cluster).is_some_and(Degradation::isolates_pods), "silence is no recovery: {fault:?}");
        cluster.rest(5);
        assert_eq!(cause(&cluster), Some(Degradation::Recovering), "{fault:?}");
    }
}

#[test]
fn a_degraded_machine_is_a_problem_with_the_remedy_for_its_fault() {
    for (fault, remedy) in [(PathFault::Unreachable, "firewall"), (PathFault::LargePackets, "MTU")] {
        let mut cluster = Cluster::new(3);
        cluster.rest(15);
        assert_eq!(cluster.codes(), []);

        cluster.run(&between(&[3], &[1, 2], fault), 15);
        assert_eq!(cluster.codes(), [Code::NodeDegraded]);
        let problem = outage::problems(&cluster.world.state).remove(0);
        assert_eq!(problem.subject.machine(), Some("node-3"));
        assert!(problem.remedy.contains(remedy), "{problem:?}");
    }
}

#[test]
fn a_silent_machine_without_full_sized_packets_is_down_although_pings_pass() {
    for (size, witnesses, expected) in
        [(3, vec![1, 3], Health::Down), (2, vec![1], Health::Down), (3, vec![1], Health::Silent)]
    {
        let mut cluster = Cluster::new(size);
        cluster.run(&Faults { silent: vec![2], ..between(&[2], &witnesses, PathFault::LargePackets) }, 20);
        assert_eq!(cluster.with_health(expected), [2], "{witnesses:?} of {size}");
        let problems = outage::problems(&cluster.world.state);
        assert_eq!(problems[0].remedy.contains("MTU"), expected == Health::Down, "{problems:?}");
    }
}

#[test]
fn the_reports_of_a_faulty_path_are_one_entry_about_the_machine_at_fault() {
    let mut cluster = Cluster::new(3);
    let blocked = json!({"type": "PodNetworkProblem", "status": "True", "reason": "TunnelBlocked"});
    cluster.report(&[1, 2, 3], json!([{"type": "Ready", "status": "True"}, blocked]));
    assert_eq!(cluster.codes(), [Code::TunnelBlocked]);

    cluster.run(&between(&[2], &[1, 3], PathFault::Unreachable), 15);
    assert_eq!(cluster.codes(), [Code::TunnelBlocked]);
    assert_eq!(outage::problems(&cluster.world.state)[0].subject.machine(), Some("node-2"));
}

#[test]
fn a_second_machine_confirms_a_loss_and_only_a_confirmed_minority_is_blamed() {
    for (case, size, masters, lost, is_quick, is_blamed) in [
        ("the only master's cable", 3, vec![1_u8], vec![2_u32, 3], false, false),
        ("the cable of a master that is no node", 2, vec![9], vec![1, 2], false, false),
        ("masters without a witness", 2, vec![7, 8, 9], vec![1, 2], false, false),
        ("a master and a witness", 3, vec![9], vec![2, 3], true, false),
        ("a quorum", 3, vec![1, 8, 9], vec![2, 3], true, false),
        ("two witnesses", 4, vec![1], vec![3, 4], true, false),
        ("two machines", 2, vec![1], vec![2], true, false),
        ("two workers", 2, vec![9], vec![2], true, true),
    ] {
        let mut cluster = Cluster::new(size);
        cluster.place_masters(&masters);
        cluster.flap(&dead(&lost), 8, 3);
        assert_eq!(cluster.condemned.len(), if is_quick { lost.len() } else { 0 }, "{case}");
        assert_eq!(cluster.unsteady(), if is_blamed { lost } else { Vec::new() }, "{case}");
    }
}

#[test]
fn of_two_machines_the_worker_is_blamed_only_if_the_master_reached_its_gateway_throughout() {
    let masters_cable = Faults { paths: vec![(1, 2, PathFault::Unreachable)], ..dead(&[2]) };
    let workers_cable = Faults { reaches_gateway: true, ..masters_cable.clone() };
    for (case, start, end, seconds, expected) in [
        ("the worker's cable", &workers_cable, &workers_cable, 11, vec![2_u32]),
        ("the master's cable", &masters_cable, &masters_cable, 11, vec![]),
        ("short cuts of the master", &masters_cable, &masters_cable, 0, vec![]),
        ("the gateway returns first", &masters_cable, &workers_cable, 11, vec![]),
    ] {
        let mut cluster = Cluster::new(2);
        cluster.place_masters(&[1]);
        for _ in 0..3 {
            cluster.run(start, 4);
            cluster.flap(end, seconds, 1);
        }
        assert_eq!(cluster.unsteady(), expected, "{case}");
    }
}

#[test]
fn the_loss_of_the_larger_zone_causes_no_doubt() {
    let mut cluster = Cluster::new(5);
    for number in 3..=5 {
        cluster.world.edit(&Key::node(name(number)), |node| node["metadata"]["labels"][ZONE] = json!("b"));
    }
    cluster.run(&dead(&[3, 4, 5]), 6);
    assert_eq!(cluster.with_health(Health::Down), [3, 4, 5]);
}

#[test]
fn each_absence_counts_however_short_the_returns_are() {
    let cut = Faults { paths: between(&[3], &[1, 2], PathFault::Unreachable).paths, ..dead(&[3]) };
    for seconds in [8, 60] {
        let mut cluster = Cluster::new(3);
        for _ in 0..3 {
            assert!(cluster.unsteady().is_empty(), "cuts of {seconds} s");
            cluster.run(&cut, seconds);
            cluster.rest(2);
        }
        cluster.rest(5);
        assert_eq!(cluster.unsteady(), [3], "cuts of {seconds} s");
    }
}

#[test]
fn sessions_that_keep_breaking_without_full_sized_packets_are_one_fault() {
    let connected = between(&[3], &[1, 2], PathFault::LargePackets);
    let disconnected = Faults { silent: vec![3], ..connected.clone() };
    let mut cluster = Cluster::new(3);
    for _ in 0..4 {
        cluster.run(&disconnected, 12);
        cluster.run(&connected, 5);
    }
    cluster.rest(35);
    assert!(cluster.select(Verdict::is_last_choice).is_empty());
}

#[test]
fn packet_loss_that_all_share_is_one_entry_and_blames_nobody() {
    let mut cluster = Cluster::new(3);
    let loss = json!({"type": "PodNetworkProblem", "status": "True", "reason": "PacketLoss"});
    cluster.report(&[1, 2, 3], json!([{"type": "Ready", "status": "True"}, loss]));
    cluster.run(&between(&[1, 2], &[2, 3], PathFault::Loss), 15);
    assert_eq!(cluster.codes(), [Code::PacketLoss]);
    assert!(cluster.select(Verdict::is_last_choice).is_empty());
}

#[test]
fn after_a_relapse_only_lasting_heartbeats_make_an_unreachable_node_ready() {
    let heard = Faults { unreachable: vec![3], ..Faults::default() };
    for seconds in [4, 6, 20] {
        let mut cluster = Cluster::new(3);
        cluster.run(&dead(&[3]), 8);
        cluster.run(&heard, 1);
        assert_eq!(cluster.with_health(Health::Healthy), [1, 2, 3], "the first return counts at once");

        cluster.run(&dead(&[3]), 8);
        for _ in 0..4 {
            cluster.run(&heard, 1);
            assert_eq!(cluster.with_health(Health::Down), [3], "pauses of {seconds} s");
            cluster.run(&dead(&[3]), seconds);
        }
        cluster.run(&heard, 6);
        assert_eq!(cluster.with_health(Health::Healthy), [1, 2, 3]);
    }
}
