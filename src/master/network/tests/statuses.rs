//! Tests of the statuses that depend on several objects, and of the task that writes them.

use control::network::gateway::{GATEWAYS, HTTP_ROUTES, TLS_POLICIES};
use control::object::json::items;
use replica::memory;
use tokio_util::task::AbortOnDropHandle;

use super::gateways::{key, listeners, route, tls_policy};
use super::*;

#[test]
fn statuses_follow_other_objects_and_leave_other_implementations_alone() {
    let mut cluster = Fixture::with_gateway_api();
    let mut foreign = listeners(&["shop.example"]);
    foreign["spec"]["gatewayClassName"] = "other".into();
    cluster.write_statuses();
    cluster.put(GATEWAYS, "a/front", foreign.clone());
    cluster.put(HTTP_ROUTES, "b/shop", route("a/front", &["shop.example"]));
    cluster.put(TLS_POLICIES, "b/tls", tls_policy("web", "ca"));
    let revision = cluster.root.revision();
    cluster.write_statuses();
    assert_eq!(cluster.root.revision(), revision);

    for (front, entries) in [(listeners(&[""]), 1), (foreign, 0)] {
        cluster.put(GATEWAYS, "a/front", front);
        assert_eq!(items(&cluster.status(HTTP_ROUTES, "b/shop"), "parents").len(), entries);
        assert_eq!(items(&cluster.status(TLS_POLICIES, "b/tls"), "ancestors").len(), entries);
    }

    cluster.put(GATEWAYS, "a/front", listeners(&[""]));
    assert_eq!(cluster.status(GATEWAYS, "a/front")["listeners"][0]["attachedRoutes"], 1);
    cluster.apply(StoreTransactionOp::delete(key(HTTP_ROUTES, "b/shop")));
    assert_eq!(cluster.status(GATEWAYS, "a/front")["listeners"][0]["attachedRoutes"], 0);
}

#[tokio::test(start_paused = true)]
async fn the_writer_is_fenced_retries_and_leaves_nothing_to_its_successor() {
    let mut cluster = Fixture::with_gateway_api();
    cluster.put(GATEWAYS, "a/front", listeners(&[""]));
    for index in 0..100 {
        cluster.put(HTTP_ROUTES, &format!("b/r{index}"), route("a/front", &[]));
    }
    let (replica, controls) = memory::start_controlled(cluster.root.clone());
    let results = watch::Sender::new(cluster.compiler.results.clone());
    let leader = crate::leader::tests::leader(replica.clone());
    let start =
        |term| AbortOnDropHandle::new(tokio::spawn(status_writer::run(results.subscribe(), leader.clone(), term)));
    let writes = async || {
        tokio::time::sleep(Duration::from_secs(5)).await;
        replica.local_state().revision() - cluster.root.revision()
    };

    let first = start(2);
    assert_eq!(writes().await, 0, "the term is another");
    controls.lead(2);
    assert_eq!(writes().await, 102, "the routes, the Gateway and the class");

    drop(first);
    controls.lead(3);
    results.send_replace(FeedCompiler::new(&replica.local_state(), Arc::default(), None).results);
    let _second = start(3);
    assert_eq!(writes().await, 102);
}
