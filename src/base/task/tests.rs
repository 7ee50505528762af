use std::future::pending;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::supervisor::RECOVERY_TIME;
use super::*;
use crate::health::Registry;

const SECOND: Duration = Duration::from_secs(1);
const ENDS: [&str; 3] = ["panicked", "returned unexpectedly", "failed: no disk"];

async fn end_as(end: &str) -> Result<(), &'static str> {
    match end {
        "panicked" => panic!("an injected panic"),
        "returned unexpectedly" => Ok(()),
        "failed: no disk" => Err("no disk"),
        _ => pending().await,
    }
}

fn group() -> (Tasks, Registry<()>) {
    let health = Registry::default();
    (Tasks::new(&CancellationToken::new(), &health), health)
}

fn message(health: &Registry<()>) -> Option<String> {
    health.current().get(()).map(|problem| problem.message.clone())
}

#[tokio::test(start_paused = true)]
async fn any_end_of_an_essential_task_fails_the_group() {
    for end in ENDS {
        let (mut tasks, health) = group();
        tasks.essential("port", end_as(end));

        assert_eq!(tasks.failed().await.to_string(), format!("the task port {end}"));
        assert_eq!(message(&health), Some(format!("the task port {end}")));
        assert_eq!(health.current().get(()).map(|problem| problem.code), Some(problem::Code::TaskFailed));
    }
}

#[tokio::test(start_paused = true)]
async fn a_restarting_task_is_reported_until_it_has_recovered() {
    for end in ENDS {
        let (mut tasks, health) = group();
        let (started, starts) = mpsc::unbounded_channel();
        let mut ends = [end, end].into_iter();
        tasks.restarting("feed", move || {
            started.send(()).unwrap();
            end_as(ends.next().unwrap_or("never"))
        });

        sleep(4 * SECOND).await;
        assert_eq!(starts.len(), 3);
        assert_eq!(message(&health), Some(format!("the task feed {end}")));

        sleep(RECOVERY_TIME).await;
        assert_eq!(message(&health), None);
        assert!(tasks.failed().now_or_never().is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_task_that_runs_once_may_return() {
    for end in ENDS {
        let (mut tasks, health) = group();
        tasks.once("join", end_as(end));

        sleep(2 * RECOVERY_TIME).await;
        assert_eq!(message(&health).is_none(), end == "returned unexpectedly");
        assert!(tasks.failed().now_or_never().is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_waits_for_graceful_tasks_and_is_no_failure() {
    let (tasks, health) = group();
    let stop = tasks.stop_token();
    tasks.essential("idle", pending::<()>());
    tasks.graceful().essential("drain", async move {
        stop.cancelled().await;
        sleep(SECOND).await;
    });

    let started = tokio::time::Instant::now();
    tasks.shut_down(5 * SECOND).await;
    assert_eq!(started.elapsed(), SECOND);
    assert_eq!(message(&health), None);
}

#[tokio::test(start_paused = true)]
async fn a_graceful_task_is_dropped_after_the_limit() {
    let (tasks, _) = group();
    let (mut alive, dropped) = oneshot::channel::<()>();
    tasks.graceful().essential("stuck", async move { alive.closed().await });

    tasks.shut_down(SECOND).await;
    assert!(tokio::time::timeout(SECOND, dropped).await.is_ok());
}

#[tokio::test]
async fn a_panic_reaches_the_owner_of_the_work() {
    assert!(spawn("request", end_as("panicked")).await.unwrap_err().is_panic());

    let result = catch_panic("pod_worker", "key", blocking::<()>(|| panic!("a secret"))).await;
    assert_eq!(result.unwrap_err().to_string(), "internal error in the pod worker; see the log");
}
