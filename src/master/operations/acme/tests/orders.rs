//! Tests of orders, renewals and their failures.

use control::object::{encryption, record};
use http::Response;
use objects::kinds::builtin::{RESOURCE_QUOTA, SECRET};
use objects::meta;
use serde_json::json;
use state::resource::SECRETS;

use super::authority::problem;
use super::{Cluster, START, hosts};
use crate::operations::acme::plan::{DAY_S, HOUR_S, MAX_NEW_ORDERS, MINUTE_S};
use crate::operations::acme::transport::ResponseHead;

const A: &str = "a.test";
const B: &str = "b.test";
const BOTH: &str = "a.test b.test";

#[tokio::test]
async fn a_certificate_takes_one_order_and_is_renewed_after_two_thirds() {
    let cluster = Cluster::start().await;
    assert_eq!(cluster.settle(BOTH).await, BOTH);
    cluster.assert_event("Secret site: valid until 2027-04-15T08:00:00Z for a.test, b.test");
    assert!(cluster.observe().await.ledger.orders.is_empty());
    let state = cluster.replica.local_state();
    let keys = state.list(SECRETS, None).map(|(_, secret)| encryption::key_id(secret));
    assert_eq!(Vec::from_iter(keys), [Some("key"); 3], "the account, the ledger and the certificate are encrypted");

    let old = cluster.observe().await.secret.unwrap();
    assert_eq!(cluster.orders_after(60 * DAY_S - 1, BOTH).await, 1);
    assert_eq!(cluster.orders_after(1, BOTH).await, 2);
    assert_ne!(cluster.observe().await.secret.unwrap()["data"]["tls.key"], old["data"]["tls.key"]);
    assert_eq!(cluster.authority.lock().accounts, 1);
}

#[tokio::test]
async fn a_validation_is_deactivated_with_the_last_order_that_needs_it() {
    let mut cluster = Cluster::start().await;
    cluster.begin(B).await;
    cluster.secret.name = "second".into();
    assert_eq!(cluster.settle(BOTH).await, BOTH);
    assert_eq!(cluster.authority.lock().deactivated, hosts(A));

    cluster.secret.name = "site".into();
    assert_eq!(cluster.settle(B).await, B);
    assert_eq!(cluster.authority.lock().deactivated, hosts(BOTH));
}

#[tokio::test]
async fn a_step_whose_result_is_lost_is_repeated_within_the_same_order() {
    for stored_steps in 3..6 {
        let cluster = Cluster::start().await;
        for _ in 0..stored_steps {
            cluster.step(A).await;
        }
        let before = cluster.observe().await.ledger;
        cluster.step(A).await;
        cluster.store().update("shop", |ledger| ledger.clone_from(&before)).await.unwrap();

        assert_eq!(cluster.settle(A).await, A, "{stored_steps}");
        let authority = cluster.authority.lock();
        assert_eq!([authority.orders.len(), authority.validations], [1, 1], "{stored_steps}");
    }
}

#[tokio::test]
async fn renewal_follows_the_advice_within_limits() {
    let cluster = Cluster::start().await;
    cluster.authority.lock().window = Some(START + 10 * DAY_S..START + 11 * DAY_S);
    cluster.settle(A).await;
    assert_eq!(cluster.orders_after(9 * DAY_S, A).await, 1);
    assert_eq!(cluster.orders_after(2 * DAY_S, A).await, 2, "a window in the past causes no loop");
    assert!(cluster.authority.lock().orders[1].request["replaces"].is_string());

    cluster.authority.lock().window = Some(START + 200 * DAY_S..START + 201 * DAY_S);
    cluster.authority.lock().faults.push_back(problem(409, "alreadyReplaced", "it has a replacement order"));
    assert_eq!(cluster.orders_after(62 * DAY_S, A).await, 2);
    assert_eq!(cluster.orders_after(DAY_S, A).await, 3);
    assert!(cluster.authority.lock().orders[2].request["replaces"].is_null());
}

#[tokio::test]
async fn a_wrong_clock_changes_no_renewal_and_leaves_no_delay_behind() {
    for clock_error_s in [-400 * DAY_S, 400 * DAY_S] {
        let mut cluster = Cluster { clock_error_s, ..Cluster::start().await };
        assert_eq!(cluster.orders_after(0, A).await, 1);
        assert_eq!(cluster.orders_after(60 * DAY_S, A).await, 2);

        cluster.authority.lock().faults.push_back(problem(429, "rateLimited", "too many"));
        assert_eq!(cluster.settle(BOTH).await, A);
        cluster.clock_error_s = 0;
        assert_eq!(cluster.settle(BOTH).await, BOTH);
    }
}

#[tokio::test]
async fn validation_waits_for_the_nodes() {
    let mut cluster = Cluster { nodes_are_current: false, ..Cluster::start().await };
    cluster.settle(A).await;
    cluster.orders_after(MINUTE_S, A).await;
    cluster.assert_event("does not serve the challenge for a.test");
    assert_eq!(cluster.authority.lock().validations, 0);

    cluster.nodes_are_current = true;
    assert_eq!(cluster.settle(A).await, A);
}

#[tokio::test]
async fn a_failing_host_is_left_out_and_added_later() {
    let cluster = Cluster::start().await;
    cluster.authority.lock().failing_hosts = hosts(A);
    assert_eq!(cluster.settle(BOTH).await, B);
    cluster.assert_event("a.test: no such domain");
    assert_eq!(cluster.orders_after(2 * MINUTE_S, BOTH).await, 3, "the other host is not issued again");

    cluster.authority.lock().failing_hosts.clear();
    assert_eq!(cluster.orders_after(4 * MINUTE_S - 1, BOTH).await, 3);
    assert_eq!(cluster.orders_after(1, BOTH).await, 4);
    assert_eq!(cluster.settle(BOTH).await, BOTH);
}

#[tokio::test]
async fn a_forbidden_host_is_left_out_also_under_another_secret() {
    let mut cluster = Cluster::start().await;
    cluster.authority.lock().faults.push_back(problem(400, "rejectedIdentifier", "Cannot issue for \"b.test\": no"));
    assert_eq!(cluster.settle(BOTH).await, A);
    cluster.secret.name = "renamed".into();
    assert_eq!(cluster.orders_after(0, B).await, 1);
}

#[tokio::test]
async fn a_slow_host_blocks_no_other_secret_and_times_out() {
    let mut cluster = Cluster::start().await;
    cluster.authority.lock().slow_hosts = hosts(B);
    assert_eq!(cluster.settle(BOTH).await, "");
    cluster.secret.name = "second".into();
    assert_eq!(cluster.settle("c.test").await, "c.test");

    cluster.secret.name = "site".into();
    cluster.authority.lock().now += 11 * MINUTE_S;
    assert_eq!(cluster.settle(BOTH).await, A);
}

#[tokio::test]
async fn a_renewal_drops_a_failing_host_only_in_the_last_week() {
    let cluster = Cluster::start().await;
    cluster.settle(BOTH).await;
    cluster.authority.lock().failing_hosts = hosts(B);
    for (days, expected) in [(60, BOTH), (82, BOTH), (83, A)] {
        cluster.authority.lock().now = START + days * DAY_S;
        assert_eq!(cluster.settle(BOTH).await, expected, "day {days}");
    }
}

#[tokio::test]
async fn errors_of_the_authority_are_reported_and_retried_after_their_delay() {
    let mut limited = problem(429, "rateLimited", "too many orders");
    limited.headers_mut().insert("retry-after", 900.into());
    let page = Response::builder().status(503).header("retry-after", 70).body("<html>".to_owned()).unwrap();
    let deactivated = problem(403, "unauthorized", "Account is not valid, has status \"deactivated\"");
    for (faults, delay_s, accounts, message) in [
        (vec![limited], 900, 1, "too many orders (rateLimited)"),
        (vec![problem(429, "rateLimited", "too many")], HOUR_S, 1, "too many"),
        (vec![page], 70, 1, "503"),
        (vec![problem(400, "badNonce", "stale"); 4], 5, 1, "badNonce"),
        (vec![problem(400, "malformed", "never")], 120, 1, "never"),
        (vec![problem(400, "accountDoesNotExist", "unknown")], 5, 2, "unknown"),
        (vec![deactivated], 5, 2, "deactivated"),
    ] {
        let cluster = Cluster::start().await;
        cluster.authority.lock().faults = faults.into();
        cluster.settle(A).await;
        cluster.assert_event(message);
        assert_eq!(cluster.orders_after(delay_s - 1, A).await, 0, "{message}");
        assert_eq!(cluster.orders_after(1, A).await, 1, "{message}");
        assert_eq!(cluster.authority.lock().accounts, accounts, "{message}");
    }
}

#[test]
fn a_date_in_retry_after_is_relative_to_the_clock_of_the_authority() {
    let response = Response::builder().header("date", "Thu, 01 Jan 1970 00:01:00 GMT");
    let response = response.header("retry-after", "Thu, 01 Jan 1970 00:03:00 GMT").body(()).unwrap();
    assert_eq!(ResponseHead::read(&response.into_parts().0).retry_after_s, Some(120));
}

#[tokio::test]
async fn changes_of_the_hosts_and_of_the_directory_are_followed() {
    let mut cluster = Cluster::start().await;
    for _ in 0..6 {
        cluster.step(BOTH).await;
    }
    assert_eq!(cluster.settle(A).await, A, "a certificate for a lost host is not stored");
    assert_eq!(cluster.settle(BOTH).await, BOTH);
    assert_eq!(cluster.orders_after(0, A).await, 3, "a removed host waits for the renewal");

    cluster.config.directory = cluster.authority.lock().url("directory/production");
    cluster.authority.lock().window = Some(START + 60 * DAY_S..START + 61 * DAY_S);
    assert_eq!(cluster.orders_after(0, A).await, 4);
    assert!(cluster.authority.lock().orders[3].request["replaces"].is_null());
    assert_eq!(cluster.authority.lock().accounts, 2);
}

#[tokio::test]
async fn a_secret_that_is_taken_over_during_a_renewal_is_left_alone() {
    for (path, value, message) in [
        (&["data", "tls.crt"][..], json!("YQ=="), "hactl did not write"),
        (&["metadata", "annotations"], json!({}), "hactl did not write"),
        (&["metadata", "annotations", "cert-manager.io/certificate-name"], json!("site"), "cert-manager"),
        (&["immutable"], json!(true), "immutable"),
    ] {
        let cluster = Cluster::start().await;
        cluster.settle(A).await;
        cluster.begin(BOTH).await;
        let mut secret = cluster.observe().await.secret.unwrap();
        meta::set(&mut secret, path, value);
        cluster.put(&SECRET, secret.clone()).await;

        assert_eq!(cluster.orders_after(0, BOTH).await, 1);
        assert_eq!(cluster.observe().await.secret.unwrap()["data"], secret["data"]);
        cluster.assert_event(message);
    }
}

#[tokio::test]
async fn a_quota_causes_no_further_order() {
    for (steps_before, orders) in [(0, 0), (3, 1)] {
        let cluster = Cluster::start().await;
        for _ in 0..steps_before {
            cluster.step(A).await;
        }
        let metadata = json!({"namespace": "shop", "name": "none", "uid": "none"});
        let limits = json!({"hard": {"secrets": "0"}});
        cluster.put(&RESOURCE_QUOTA, json!({"metadata": metadata, "spec": limits, "status": limits})).await;
        assert_eq!(cluster.settle(A).await, "");
        assert_eq!(cluster.orders_after(DAY_S, A).await, orders);
        cluster.assert_event("exceeded quota");

        cluster.delete(&record::key(&RESOURCE_QUOTA, "shop", "none")).await;
        assert_eq!(cluster.orders_after(HOUR_S, A).await, 1);
        assert_eq!(cluster.settle(A).await, A);
    }
}

#[tokio::test]
async fn the_budget_of_a_namespace_outlasts_its_secrets_and_prefers_hosts_that_work() {
    let mut cluster = Cluster::start().await;
    cluster.authority.lock().failing_hosts = hosts(B);
    cluster.settle(B).await;
    cluster.orders_after(2 * MINUTE_S, B).await;
    assert_eq!(cluster.orders_after(4 * MINUTE_S, B).await, 3);
    cluster.store().update("shop", |ledger| ledger.ordered_at.resize(MAX_NEW_ORDERS - 2, START)).await.unwrap();
    cluster.authority.lock().now += HOUR_S;
    for _ in 0..2 {
        assert_eq!(cluster.settle(BOTH).await, A);
        cluster.delete(&cluster.secret).await;
    }
    assert_eq!(cluster.settle(A).await, "");
    cluster.assert_event("its limit of 150 orders in 3 hours");

    cluster.secret.namespace = "other".into();
    assert_eq!(cluster.settle("c.test").await, "c.test");
    cluster.secret.namespace = "shop".into();
    assert_eq!(cluster.orders_after(2 * HOUR_S + 1, A).await, 7);
}

#[tokio::test]
async fn neither_an_added_host_nor_the_orders_of_new_sites_block_a_renewal() {
    let cluster = Cluster::start().await;
    cluster.settle(A).await;
    let due = START + 60 * DAY_S;
    cluster.authority.lock().now = due;
    cluster.store().update("shop", |ledger| ledger.ordered_at.resize(MAX_NEW_ORDERS, due)).await.unwrap();
    assert_eq!(cluster.orders_after(0, BOTH).await, 2);
    assert_eq!(cluster.settle(BOTH).await, A);
}
