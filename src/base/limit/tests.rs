//! Tests of the shares that keys get, and of the order in which they wait.

use futures::{FutureExt as _, poll};

use super::*;

#[test]
fn each_key_gets_its_share_and_nothing_is_kept_of_it_afterwards() {
    for (share, counts, error) in [
        (Share::Half, [8, 4, 2], LimitError::Share),
        (Share::Fixed(70), [7, 7, 2], LimitError::Capacity),
        (Share::WithReserve { max: 80, reserve: 30, small: 10 }, [8, 5, 1], LimitError::Capacity),
    ] {
        let limiter: Limiter = Limiter::new(160, share);
        let take_all = |key: &str| Vec::from_iter((0..16).map_while(|_| limiter.try_acquire_many(key, 10).ok()));
        let permits = ["a", "b", "c"].map(take_all);
        assert_eq!(permits.each_ref().map(Vec::len), counts, "{share:?}");
        assert_eq!(limiter.try_acquire("c").err(), Some(error), "{share:?}");

        drop(permits);
        assert_eq!(limiter.used(), 0);
        assert!(limiter.0.usage.lock().by_key.is_empty());
    }
}

#[test]
fn a_request_that_is_larger_than_the_capacity_is_not_starved() {
    let limiter: Limiter = Limiter::new(10, Share::Half);
    let _large = limiter.try_acquire_many("a", 25).expect("a permit");
    assert_eq!(limiter.used_by("a"), 25);
    assert_eq!(limiter.try_acquire("b").err(), Some(LimitError::Capacity));
}

#[tokio::test]
async fn the_backlog_of_one_namespace_does_not_delay_another() {
    let limiter = FairSemaphore::new(2, 1);
    let first = limiter.acquire("busy").await;
    let mut backlog = Box::pin(limiter.acquire("busy"));
    assert!(poll!(&mut backlog).is_pending());
    let other = limiter.acquire("other").now_or_never();
    assert!(other.is_some());
    assert!(limiter.acquire("third").now_or_never().is_none(), "the total is limited too");
    drop(first);
    assert!(poll!(&mut backlog).is_ready());
}

#[tokio::test]
async fn a_flow_does_not_wait_behind_the_backlog_of_others() {
    let limiter = FairSemaphore::new(4, 2).with_shared(4);
    let take_all = |flow| Vec::from_iter((0..8).map_while(|_| limiter.acquire(flow).now_or_never()));
    let mut first = take_all("first");
    let second = take_all("second");
    assert_eq!((first.len(), second.len()), (6, 2));

    let mut backlog = Box::pin(limiter.acquire("first"));
    let mut third = Box::pin(limiter.acquire("third"));
    assert!(poll!(&mut backlog).is_pending() && poll!(&mut third).is_pending());
    first.pop();
    assert!(poll!(&mut backlog).is_pending() && poll!(&mut third).is_ready());
}
