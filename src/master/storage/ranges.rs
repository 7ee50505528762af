//! Makes the masters agree on the IPv6 ranges of pods and Services, which an operator adds to one master at a time.
//!
//! The first master that runs with IPv6 ranges records them in the replicated state. A master that starts without
//! them adopts them, and a master with other ranges stops. An IPv4 cluster has no such record.
//!
//! **Invariant:** the record never changes, because addresses have been allocated from its ranges.

use std::net::IpAddr;
use std::time::Duration;

use control::Settings;
use objects::ip::DualCidr;
use problem::{Code, Problem};
use replica::Replica;
use serde::{Deserialize, Serialize};
use state::{Key, Precondition, State};

use crate::Error;
use crate::storage::records;

/// The resource of the record.
pub const RESOURCE: &str = "ranges";
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The values of `cluster-cidr` and `service-cluster-ip-range`.
#[derive(Serialize, Deserialize)]
struct RangesRecord {
    pods: String,
    services: String,
}

/// Returns the key of the record.
pub fn key() -> Key {
    Key::new(records::GROUP, RESOURCE, "", "active")
}

/// Returns the recorded ranges of pods and of Services.
pub fn recorded(state: &State) -> Option<(DualCidr, DualCidr)> {
    let record: RangesRecord = records::spec(state.get(&key())?)?;
    record.pods.parse().ok().zip(record.services.parse().ok())
}

/// Returns a master's `own` settings with the cluster's ranges.
pub fn adopt(own: &Settings, state: &State) -> Settings {
    match recorded(state) {
        Some((cluster_cidr, service_cidr)) => Settings { cluster_cidr, service_cidr, ..own.clone() },
        None => own.clone(),
    }
}

/// Compares a master's `own` IPv6 ranges with the cluster's.
///
/// # Errors
/// Fails if both have IPv6 ranges, and they differ.
pub fn check(own: &Settings, state: &State) -> Result<(), Error> {
    let Some((pods, services)) = recorded(state) else { return Ok(()) };
    if own.cluster_cidr.secondary.is_none() || (own.cluster_cidr == pods && own.service_cidr == services) {
        return Ok(());
    }
    Err(Error::Invalid(format!(
        "this master's IPv6 ranges differ from the cluster's, which cannot be changed. {}",
        remedy(pods, services)
    )))
}

/// Checks the IPv6 ranges that a master is about to add to a running cluster, which have passed no preflight check.
///
/// # Errors
/// Fails if they contain one of the machine's `addresses`.
pub fn check_unused(own: &Settings, addresses: &[IpAddr], state: &State) -> Result<(), Error> {
    let is_new_cluster = state.version() < state::OLDEST_VERSION;
    if is_new_cluster || recorded(state).is_some() {
        return Ok(());
    }

    for (name, ranges) in [("cluster-cidr", own.cluster_cidr), ("service-cluster-ip-range", own.service_cidr)] {
        let Some(range) = ranges.secondary else { continue };
        if let Some(address) = addresses.iter().find(|address| range.contains(*address)) {
            return Err(Error::Invalid(format!(
                "the range {range} of {name} contains this machine's address {address}: choose a range that your \
                 network does not use, because it cannot be changed later"
            )));
        }
    }
    Ok(())
}

/// Returns a problem if IPv6 was added after this master started. The message follows the master's name.
pub fn problem(own: &Settings, state: &State) -> Option<Problem> {
    if own.cluster_cidr.secondary.is_some() {
        return None;
    }
    let (pods, services) = recorded(state)?;
    Some(Problem::new(Code::MasterMisconfigured, "runs without the cluster's IPv6 ranges", remedy(pods, services)))
}

fn remedy(pods: DualCidr, services: DualCidr) -> String {
    format!("Set `cluster-cidr: {pods}` and `service-cluster-ip-range: {services}` on it, and restart hactl")
}

/// Records a master's `own` IPv6 ranges unless the cluster has some. Waits for a leader.
///
/// # Errors
/// Fails if another master has recorded other ranges.
pub async fn register(own: &Settings, replica: &Replica) -> Result<(), Error> {
    if own.cluster_cidr.secondary.is_none() {
        return Ok(());
    }

    let record = RangesRecord { pods: own.cluster_cidr.to_string(), services: own.service_cidr.to_string() };
    while replica.local_state().get(&key()).is_none() {
        let now = jiff::Timestamp::now();
        let command =
            records::command(vec![Precondition::absent(key())], records::put(key(), &record, false, now), now);
        if let Err(status) = records::propose(replica, command).await {
            tracing::debug!(message = status.message(), "failed to record the IPv6 ranges; will retry");
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    check(own, &replica.local_state())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dual_stack(pods: &str) -> Settings {
        let mut settings = Settings::default();
        settings.cluster_cidr.secondary = Some(pods.parse().expect("a range"));
        settings.service_cidr.secondary = Some("fd00:96::/112".parse().expect("a range"));
        settings
    }

    #[tokio::test]
    async fn added_ranges_must_not_contain_an_address_of_the_machine() {
        let (replica, _controls) = replica::memory::start_controlled(State::default());
        let own = dual_stack("fd00:1::/56");
        let is_accepted = |address: &str| {
            let address: IpAddr = address.parse().expect("an address");
            check_unused(&own, &[address], &replica.local_state()).is_ok()
        };
        assert!(is_accepted("fd00:1::5"), "the preflight checks decide for a new cluster");

        let kind = Some(state::op::OpKind::RaiseVersion(state::RaiseVersionOp { version: state::VERSION }));
        let command = state::Command { ops: vec![state::StoreTransactionOp { kind }], ..Default::default() };
        records::propose(&replica, command).await.expect("raised");
        for (address, expected) in [("fd00:1::5", false), ("fd00:96::5", false), ("fd00:2::5", true)] {
            assert_eq!(is_accepted(address), expected, "{address}");
        }

        register(&own, &replica).await.expect("recorded");
        assert!(is_accepted("fd00:1::5"), "recorded ranges never keep a master from starting");
    }

    #[tokio::test]
    async fn the_first_master_with_ipv6_ranges_decides() {
        let (replica, _controls) = replica::memory::start_controlled(State::default());
        let unchanged = Settings::default();
        register(&unchanged, &replica).await.expect("nothing to record");
        assert_eq!(recorded(&replica.local_state()), None);

        let first = dual_stack("fd00:1::/56");
        register(&first, &replica).await.expect("recorded");
        let error = register(&dual_stack("fd00:2::/56"), &replica).await.expect_err("other ranges");
        assert!(error.to_string().contains("fd00:1::/56"), "{error}");

        let state = replica.local_state();
        check(&unchanged, &state).expect("it may start");
        assert_eq!(problem(&unchanged, &state).expect("a problem").code, Code::MasterMisconfigured);
        let adopted = adopt(&unchanged, &state);
        assert_eq!(adopted.cluster_cidr, first.cluster_cidr);
        assert_eq!(problem(&adopted, &state), None);
    }
}
