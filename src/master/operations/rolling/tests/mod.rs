//! Tests of upgrades: the pure decisions, and whole upgrades of simulated machines by the real leader task.

#![expect(clippy::disallowed_types, reason = "a poisoned lock carries a failed assertion from a task to its test")]

mod decisions;
mod fake;
mod scenarios;

use std::sync::{Arc, Mutex};

use rpc::pb;

use self::fake::{FakeCluster, FakeMachine, FakeWorld, STATE_VERSION, checksum};

/// Creates the masters `m1` to `mN`, of which the first leads and the last holds the uploads, and the nodes `n1` and
/// `n2`.
fn cluster(masters: u64) -> FakeCluster {
    let mut world =
        FakeWorld { leader: "m1".into(), epoch: 1, new_state_version: STATE_VERSION + 1, ..FakeWorld::default() };
    world.machines.extend((1..=masters).map(|id| (format!("m{id}"), FakeMachine::new(Some(id)))));
    world.machines.extend(["n1", "n2"].map(|name| (name.to_owned(), FakeMachine::new(None))));
    world.machine(&format!("m{masters}")).staged.extend([checksum("amd64", true), checksum("arm64", true)]);
    FakeCluster(Arc::new(Mutex::new(world)))
}

/// Returns a request for the new binaries of these architectures, from a caller that cannot run them.
fn request(architectures: &[&str]) -> pb::UpgradeRequest {
    let binaries = architectures.iter().map(|architecture| pb::UpgradeBinary {
        sha256: checksum(architecture, true),
        size_bytes: 50 << 20,
        architecture: (*architecture).into(),
        ..Default::default()
    });
    pb::UpgradeRequest { binaries: binaries.collect(), ..Default::default() }
}
