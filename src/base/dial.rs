//! Staggered connection attempts, as in Happy Eyeballs (RFC 8305). A server that does not respond is passed over after
//! a short delay, and one that is merely far away or slow keeps its whole timeout.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::sync::Notify;

/// How long a connection attempt runs alone before the next one starts in parallel.
pub const ATTEMPT_DELAY: Duration = Duration::from_millis(500);
/// Like [`ATTEMPT_DELAY`], for a connection within the cluster for which a client is waiting.
pub const HEDGE_DELAY: Duration = Duration::from_millis(125);

/// Reorders `servers` so that the first `count` are on different nodes, as far as possible. Otherwise keeps the order.
pub fn spread<T>(servers: &mut [T], count: usize, share_node: impl Fn(&T, &T) -> bool) {
    for index in 1..count.min(servers.len()) {
        let (chosen, rest) = servers.split_at_mut(index);
        let is_elsewhere = |server: &T| !chosen.iter().any(|other| share_node(server, other));
        let Some(found) = rest.iter().position(is_elsewhere) else { return };
        rest[..=found].rotate_right(1);
    }
}

/// Starts the attempts in order and returns the first success with its index; the others are dropped. The attempt with
/// index `i` starts `delay(i)` after the one before it, or as soon as an attempt fails. No attempt is polled after
/// another has succeeded.
///
/// # Errors
/// The errors of all attempts, in the order of their failure.
pub async fn first_success<T, E, F>(attempts: Vec<F>, delay: impl Fn(usize) -> Duration) -> Result<(usize, T), Vec<E>>
where
    F: Future<Output = Result<T, E>>,
{
    let mut waiting = attempts.into_iter().enumerate();
    let mut running = FuturesUnordered::new();
    let mut errors = Vec::new();
    let mut started = 0;
    loop {
        if let Some((index, attempt)) = waiting.next() {
            running.push(async move { (index, attempt.await) });
            started += 1;
        }
        let ended = match waiting.len() {
            0 => Some(running.next().await),
            _ => tokio::time::timeout(delay(started), running.next()).await.ok(),
        };
        match ended {
            Some(Some((index, Ok(connection)))) => return Ok((index, connection)),
            Some(Some((_, Err(error)))) => errors.push(error),
            Some(None) => return Err(errors),
            None => {}
        }
    }
}

/// Like [`first_success`] with the attempts `0..count`, but repeats those that failed for as long as another is
/// pending. A server that restarts is thus reached without waiting for the timeout of one that drops packets.
///
/// # Errors
/// The first error of each attempt, in the order of their failure.
pub async fn first_success_with_retries<T, E, F>(
    count: usize,
    attempt: impl Fn(usize) -> F,
    delay: impl Fn(usize) -> Duration,
) -> Result<(usize, T), Vec<E>>
where
    F: Future<Output = Result<T, E>>,
{
    let failures: Vec<Notify> = std::iter::repeat_with(Notify::new).take(count).collect();
    let attempt = &attempt;
    let mut attempts = Vec::new();
    let mut retries = FuturesUnordered::new();
    for (index, failed) in failures.iter().enumerate() {
        attempts.push(async move {
            let outcome = attempt(index).await;
            if outcome.is_err() {
                failed.notify_one();
            }
            outcome
        });
        retries.push(async move {
            failed.notified().await;
            loop {
                tokio::time::sleep(ATTEMPT_DELAY).await;
                if let Ok(connection) = attempt(index).await {
                    return (index, connection);
                }
            }
        });
    }
    tokio::select! {
        biased;
        outcome = first_success(attempts, delay) => outcome,
        Some(success) = retries.next() => Ok(success),
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[test]
    fn the_first_attempts_go_to_different_nodes() {
        let mut servers = ["a1", "a2", "b1", "b2", "c1"];
        spread(&mut servers, 4, |one, other| one[..1] == other[..1]);
        assert_eq!(servers, ["a1", "b1", "c1", "a2", "b2"]);
    }

    #[tokio::test]
    async fn a_restarting_server_is_reached_while_another_drops_packets() {
        let start = Instant::now();
        let attempt = move |index: usize| async move {
            if index == 1 {
                sleep(Duration::from_secs(60)).await;
            }
            if index == 0 && start.elapsed() > Duration::from_millis(200) { Ok(()) } else { Err(index) }
        };
        assert_eq!(first_success_with_retries(2, attempt, |_| ATTEMPT_DELAY).await, Ok((0, ())));
        assert!(start.elapsed() < Duration::from_secs(60));
    }
}
