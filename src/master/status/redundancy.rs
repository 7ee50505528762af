//! Names the workloads whose replicas all run on one machine although they could spread. They are notices and not
//! problems: the cluster works, and any user can create such a workload.

use std::sync::Arc;

use base::task;
use control::maintenance::rebalance::{self, Concentration, Hindrance};
use problem::{Code, Problem};
use state::State;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Maximum number of workloads that one notice names.
const MAX_EXAMPLES: usize = 5;
/// A result is reused for this many times as long as it took to compute, which limits the load in a large cluster.
const TTL_FACTOR: u32 = 20;

/// Finds lost redundancy, and keeps the last notices with the time at which they expire.
#[derive(Default)]
pub struct RedundancyCheck(Mutex<Option<(Instant, Vec<Problem>)>>);

impl RedundancyCheck {
    /// Returns the notices for the cluster's status, each with its remedy.
    pub async fn notices(&self, state: Arc<State>) -> Vec<Problem> {
        let mut last = self.0.lock().await;
        let started = Instant::now();
        if let Some((expires, notices)) = &*last
            && started < *expires
        {
            return notices.clone();
        }

        let search = task::blocking(move || describe(&rebalance::concentrations(&state)));
        let notices = task::catch_panic("status", "redundancy", search)
            .await
            .unwrap_or_else(|error| vec![super::check_failed("the spread of the workloads", &error)]);
        *last = Some((started + started.elapsed() * TTL_FACTOR, notices.clone()));
        notices
    }
}

fn describe(all: &[Concentration]) -> Vec<Problem> {
    let remedies = [
        (None, "Run `hactl cluster rebalance`"),
        (Some(Hindrance::StopsFirst), "A new pod cannot start before the old one stops, so delete a pod to move it"),
        (
            Some(Hindrance::Undeclared),
            "A move would delete a pod's local data. If that does no harm, annotate the workload with \
             `hactl.io/stateless=true`",
        ),
        (Some(Hindrance::LocalData), "A pod that moves loses its local data, so save that before you delete one"),
    ];

    let mut notices = Vec::new();
    for (hindrance, remedy) in remedies {
        let mut matching = all.iter().filter(|found| found.hindrance == hindrance);
        let examples = matching.by_ref().take(MAX_EXAMPLES).map(|Concentration { workload, node, .. }| {
            format!("{}/{}/{} on {node}", workload.resource, workload.namespace, workload.name)
        });
        let names = Vec::from_iter(examples).join(", ");
        let more = match matching.count() {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        if !names.is_empty() {
            let message = format!("all replicas run on one machine although they could spread ({names}{more})");
            notices.push(Problem::new(Code::ReplicasNotSpread, message, remedy));
        }
    }
    notices
}

#[cfg(test)]
mod tests {
    use state::resource::DEPLOYMENTS;

    use super::*;

    #[test]
    fn a_rebalance_is_advised_only_for_a_workload_that_it_would_spread() {
        assert_eq!(describe(&[]), []);

        for (hindrance, remedy) in [
            (None, "`hactl cluster rebalance`"),
            (Some(Hindrance::StopsFirst), "delete a pod"),
            (Some(Hindrance::Undeclared), "hactl.io/stateless"),
            (Some(Hindrance::LocalData), "save that"),
        ] {
            let found = Concentration { workload: DEPLOYMENTS.key("shop", "web"), node: "a".into(), hindrance };
            let [notice] = <[Problem; 1]>::try_from(describe(&[found])).expect("one notice");
            assert_eq!(notice.code, Code::ReplicasNotSpread);
            assert!(notice.message.contains("deployments/shop/web on a"), "{notice:?}");
            assert!(notice.remedy.contains(remedy), "{notice:?}");
        }
    }
}
