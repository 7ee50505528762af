//! Tests of sites that move to the cluster: the checks of their names, and their copied Secrets.

use std::time::Duration;

use objects::kinds::builtin::SECRET;
use serde_json::json;

use super::authority::Front;
use super::{Cluster, START, hosts};
use crate::operations::acme::plan::{self, Action, Advice, Inputs, MAX_TRIALS, StepError, UNCONFIRMED_DELAY_S};
use crate::operations::acme::requests::Request;
use crate::operations::acme::secret;
use crate::storage::acme::{Check, Destination, Ledger, Order};

const A: &str = "a.shop.test";
const B: &str = "b.shop.test";
const BOTH: &str = "a.shop.test b.shop.test";

#[tokio::test]
async fn a_host_is_ordered_when_its_name_moves_whatever_has_failed_before() {
    let cluster = Cluster::start().await;
    cluster.authority.lock().fronts.insert(A.into(), Front::OldServer);
    cluster.authority.lock().failing_hosts = hosts(A);
    cluster.settle(A).await;
    cluster.assert_event("waiting for http://a.shop.test to lead to this cluster: another server responds");
    for orders in 0..2 {
        assert_eq!(cluster.orders_after(UNCONFIRMED_DELAY_S - 1, A).await, orders);
        assert_eq!(cluster.orders_after(1, A).await, orders + 1);
    }

    cluster.authority.lock().fronts.insert(A.into(), Front::Redirect("http://www.shop.test"));
    cluster.authority.lock().failing_hosts.clear();
    assert_eq!(cluster.settle(A).await, A);
    assert!(cluster.observe().await.ledger.checks.is_empty());
}

#[tokio::test]
async fn a_move_is_noticed_a_day_after_the_check_began() {
    let cluster = Cluster::start().await;
    cluster.authority.lock().fronts.insert(A.into(), Front::OldServer);
    cluster.authority.lock().failing_hosts = hosts(A);
    cluster.settle(A).await;
    assert_eq!(cluster.orders_after(plan::DAY_S - 10, A).await, 1);
    assert_eq!(cluster.step(A).await, 11, "the issuer wakes when the check expires");

    cluster.authority.lock().now += 11;
    cluster.authority.lock().fronts.clear();
    cluster.authority.lock().failing_hosts.clear();
    assert_eq!(cluster.settle(A).await, A);
}

#[tokio::test]
async fn a_name_that_only_the_authority_sees_is_issued_late_and_renewed_on_time() {
    let cluster = Cluster::start().await;
    cluster.authority.lock().fronts.insert(B.into(), Front::Redirect("http://b.shop.test"));
    assert_eq!(cluster.settle(BOTH).await, A);
    assert_eq!(cluster.orders_after(UNCONFIRMED_DELAY_S, BOTH).await, 2);
    assert_eq!(cluster.orders_after(60 * plan::DAY_S, BOTH).await, 3);
    assert_eq!(cluster.settle(BOTH).await, BOTH);
}

#[tokio::test]
async fn a_copied_certificate_stays_until_all_of_its_hosts_have_moved() {
    let cluster = Cluster::start().await;
    let lifetime = Duration::from_secs(30 * 24 * 3600);
    let old = rpc::pki::authority::self_signed_server("*.shop.test", lifetime, START).unwrap();
    let mut copy = secret::empty(&cluster.secret);
    secret::fill(&mut copy, &old, "");
    copy["metadata"]["uid"] = json!("copy");
    copy["metadata"]["annotations"] = json!({"cert-manager.io/certificate-name": "site", "hactl.io/acme": "true"});
    cluster.put(&SECRET, copy).await;

    cluster.authority.lock().fronts.insert(B.into(), Front::OldServer);
    assert_eq!(cluster.orders_after(0, BOTH).await, 0);
    cluster.authority.lock().fronts.clear();
    assert_eq!(cluster.settle(BOTH).await, BOTH);
    assert!(cluster.observe().await.secret.unwrap()["metadata"]["annotations"]["hactl.io/acme"].is_null());
}

/// Returns how many of 120 sites are ordered at once. The orders fail unless the names lead to the cluster.
fn order_sites(ledger: &mut Ledger, destination: Destination) -> usize {
    let before = ledger.ordered_at.len();
    let advice = Advice::default();
    let check = Check { response: String::new(), started_at: START, destination: None };
    for name in (0..120).map(|number| format!("site{number}.test")) {
        let request = Request { hosts: hosts(&name), reachable: hosts(&name), ..Request::default() };
        plan::begin_checks(ledger, &request.hosts, &check);
        plan::record_checks(ledger, &[(name.clone(), destination)].into());
        let inputs = Inputs { name: &name, request: &request, current: None, advice: &advice, ledger, now: START };
        let Action::Begin(hosts) = inputs.reconcile() else { continue };

        plan::begin(ledger, &name, &Order { hosts, updated_at: START, ..Order::default() });
        if destination != Destination::Cluster {
            plan::fail(ledger, &name, &StepError::HostsRejected([(name.clone(), String::new())].into()), START);
        }
    }
    ledger.ordered_at.len() - before
}

#[test]
fn many_sites_spend_few_orders_before_their_move_and_are_all_ordered_after_it() {
    let mut ledger = Ledger::default();
    assert_eq!(order_sites(&mut ledger, Destination::Elsewhere), 0);
    assert_eq!(order_sites(&mut ledger, Destination::Unreachable), MAX_TRIALS);
    assert_eq!(order_sites(&mut ledger, Destination::Cluster), 120);
}
