//! Short plans for known outages. They expose the injected bugs with every seed.

use super::draw::{LARGE_PERCENT, daemon, members};
use super::{AccessMode, Action, Application, Fault, Machine, Plan, Resource, Step, Storage, Strategy};

/// A plan with a name.
pub struct FixedPlan {
    /// The name by which it is selected.
    pub name: &'static str,
    /// A one-line description.
    pub about: &'static str,
    plan: fn() -> Plan,
}

/// All fixed plans.
pub const FIXED_PLANS: &[FixedPlan] = &[
    FixedPlan { name: "local-data", about: "a machine with local data is cut off, and then reboots", plan: local_data },
    FixedPlan { name: "hidden-state", about: "the same happens to writers that look stateless", plan: hidden_state },
    FixedPlan {
        name: "removal",
        about: "a removed machine comes back without masters, and then with them",
        plan: removal,
    },
    FixedPlan {
        name: "full-cluster",
        about: "a pod of high priority is cut off in a full cluster",
        plan: full_cluster,
    },
    FixedPlan { name: "flapping-node", about: "a worker is cut off for 15 s in every 30", plan: flapping_node },
    FixedPlan { name: "flapping-master", about: "the same happens to the only master", plan: flapping_master },
    FixedPlan { name: "full-claim", about: "a claim fills the disk beside an innocent pod", plan: full_claim },
    FixedPlan {
        name: "no-successor",
        about: "hactl is down for 385 s on a node of a full cluster",
        plan: no_successor,
    },
    FixedPlan { name: "restore", about: "a snapshot has older pods of a writer that stops slowly", plan: restore },
    FixedPlan { name: "restore-moved", about: "a writer on shared storage has moved since then", plan: restore_moved },
    FixedPlan { name: "reboots", about: "all machines shut down at once, and then reboot in turn", plan: reboots },
    FixedPlan {
        name: "masters",
        about: "three masters go through a downgrade, a replacement and a recovery",
        plan: masters,
    },
];

impl Plan {
    /// Returns the entry of [`FIXED_PLANS`] with this name.
    pub fn fixed(name: &str) -> Option<Self> {
        FIXED_PLANS.iter().find(|fixed| fixed.name == name).map(|fixed| (fixed.plan)())
    }
}

fn on(node: &str, name: &str) -> Application {
    Application { prefers: Some(node.to_owned()), ..Application::new(name) }
}

fn stateless_on(node: &str, name: &str) -> Application {
    Application { is_declared_stateless: true, ..on(node, name) }
}

fn step(machine: &str, fault: Fault, seconds: u64, times: u64) -> Step {
    Step { at: 5, seconds, action: Action::Fault { machine: machine.to_owned(), fault, times, pause: seconds } }
}

fn on_three_nodes(applications: Vec<Application>, steps: Vec<Step>) -> Plan {
    Plan { machines: Machine::cluster(1, true, 2), applications, steps }
}

fn local_data() -> Plan {
    let applications = vec![
        Application { storage: Storage::EmptyDir, ..on("n1", "cache") },
        Application { storage: Storage::EmptyDir, replicas: 2, ..on("n1", "caches") },
        Application { storage: Storage::Scratch, ..stateless_on("n1", "scratch") },
        Application { storage: Storage::HostPath, ..on("n1", "files") },
        Application { storage: Storage::Claim, ..on("n1", "database") },
        Application { strategy: Strategy::NoSurge, ..stateless_on("n1", "single") },
        Application { start_seconds: 30, has_probe: false, ..stateless_on("n1", "web") },
    ];
    let reboot = Step { at: 60, ..step("n1", Fault::Reboot, 20, 1) };
    on_three_nodes(applications, vec![step("n1", Fault::Cut, 25, 1), reboot])
}

fn hidden_state() -> Plan {
    let applications = vec![
        Application { storage: Storage::SharedClaim(AccessMode::ReadWriteMany), stop_seconds: 3, ..on("n1", "shared") },
        Application { storage: Storage::ImageVolume, ..on("n1", "volume") },
        Application { storage: Storage::Layer, ..on("n1", "layer") },
        Application { storage: Storage::Elsewhere, ..on("n1", "worker") },
    ];
    let reboot = Step { at: 45, ..step("n1", Fault::Reboot, 5, 1) };
    Plan { machines: Machine::cluster(1, true, 1), applications, steps: vec![step("n1", Fault::Cut, 25, 1), reboot] }
}

fn removal() -> Plan {
    let applications = vec![shared_writer(0), stateless_on("n1", "web")];
    let remove = Action::Remove { machine: "n1".to_owned(), has_masters: false };
    Plan {
        machines: Machine::cluster(1, true, 1),
        applications,
        steps: vec![Step { at: 0, seconds: 20, action: remove }],
    }
}

fn full_cluster() -> Plan {
    let applications = vec![
        Application { cpu_percent: LARGE_PERCENT, priority: 1000, start_seconds: 5, ..stateless_on("n1", "urgent") },
        Application { cpu_percent: LARGE_PERCENT, ..stateless_on("n2", "web") },
        Application { cpu_percent: LARGE_PERCENT, ..stateless_on("m1", "shop") },
    ];
    on_three_nodes(applications, vec![step("n1", Fault::Cut, 25, 1)])
}

fn no_successor() -> Plan {
    Plan { steps: vec![step("n1", Fault::Kill, 385, 1)], ..full_cluster() }
}

fn flapping_node() -> Plan {
    let web = Application { start_seconds: 20, ..stateless_on("n1", "web") };
    on_three_nodes(vec![web], vec![step("n1", Fault::Cut, 15, 6)])
}

fn flapping_master() -> Plan {
    let slow = |node: &str, name: &str| Application { start_seconds: 45, has_probe: false, ..stateless_on(node, name) };
    on_three_nodes(vec![slow("n1", "web"), slow("n2", "shop")], vec![step("m1", Fault::Cut, 15, 4)])
}

fn full_claim() -> Plan {
    let hog = Application { hog: Some(Resource::Disk), storage: Storage::Claim, priority: 1000, ..on("n1", "hog") };
    let exhaust = Step { at: 0, seconds: 45, action: Action::Exhaust(hog.name.clone()) };
    on_three_nodes(vec![stateless_on("n1", "web"), hog], vec![exhaust])
}

fn writer(stop_seconds: u64) -> Application {
    Application {
        strategy: Strategy::Stateful,
        storage: Storage::ClaimTemplate,
        stop_seconds,
        ..Application::new("db")
    }
}

fn shared_writer(stop_seconds: u64) -> Application {
    let storage = Storage::SharedClaim(AccessMode::ReadWriteOnce);
    Application { storage, prefers: Some("n1".to_owned()), ..writer(stop_seconds) }
}

fn restore() -> Plan {
    let restore = Action::Restore { master: "m1".to_owned(), application: "db".to_owned(), is_snapshot_only: true };
    let steps = vec![
        Step { at: 0, seconds: 20, action: restore },
        Step { at: 55, seconds: 0, action: Action::ForceDelete("db".to_owned()) },
    ];
    Plan { machines: Machine::cluster(1, true, 0), applications: vec![writer(12)], steps }
}

fn restore_moved() -> Plan {
    let restore = Action::Restore { master: "m1".to_owned(), application: "db".to_owned(), is_snapshot_only: true };
    let steps = vec![Step { at: 0, seconds: 15, action: restore }];
    Plan { machines: Machine::cluster(1, true, 1), applications: vec![shared_writer(8)], steps }
}

fn reboots() -> Plan {
    let applications = vec![writer(45), members(), Application { start_seconds: 30, ..daemon(2) }];
    let steps =
        vec![Step { at: 0, seconds: 5, action: Action::Shutdown }, Step { at: 80, seconds: 0, action: Action::Reboot }];
    Plan { machines: Machine::cluster(1, true, 1), applications, steps }
}

fn masters() -> Plan {
    let actions = [Action::Downgrade, Action::Replace("m2".to_owned()), Action::Recover("m3".to_owned())];
    let steps = Vec::from_iter((0..).zip(actions).map(|(at, action)| Step { at, seconds: 5, action }));
    Plan { machines: Machine::cluster(3, false, 1), applications: vec![writer(12)], steps }
}
