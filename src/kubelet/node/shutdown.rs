//! Graceful node shutdown, like `pkg/kubelet/nodeshutdown`. Pods are terminated in order of rising priority, each with
//! as much of its grace period as time allows.
//!
//! systemd-logind announces a shutdown and waits while a delay inhibitor is held. SIGPWR or a cloud termination notice
//! also start one. Stopping only the kubelet leaves pods running. Static pods are left to the container runtime and run
//! again after the boot.

use std::collections::BTreeMap;
use std::io;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use base::command::Command;
use k8s_openapi::api::core::v1 as core;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Child;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::pod::eviction;
use crate::pod::pod_failure::PodFailure;
use crate::runtime::RuntimeService;
use crate::spec::roles;
use crate::store::Store;

const LOGIND: [&str; 3] = ["org.freedesktop.login1", "/org/freedesktop/login1", "org.freedesktop.login1.Manager"];
/// Delay before trying to connect to systemd-logind again.
const LOGIND_RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// Longer than the 25 seconds after which `busctl` reports a timeout itself.
const BUSCTL_TIMEOUT: Duration = Duration::from_secs(30);
/// Time reserved for the pods' final statuses to reach the masters.
const STATUS_FLUSH_DELAY: Duration = Duration::from_secs(1);
/// If the machine still runs after this time, the shutdown counts as cancelled and the node accepts pods again.
const SHUTDOWN_CANCEL_TIMEOUT: Duration = Duration::from_secs(120);

/// Waits for machine shutdowns and terminates the pods. `grace` is the total time for all pods.
///
/// # Errors
/// Fails if it cannot listen for SIGPWR, and otherwise never returns.
pub async fn run(
    runtime: Arc<dyn RuntimeService>,
    store: Arc<Store>,
    shutting_down: watch::Sender<bool>,
    grace: Duration,
    interrupted: Arc<tokio::sync::Notify>,
) -> io::Result<()> {
    let mut power = signal(SignalKind::from_raw(libc::SIGPWR))?;
    // An earlier run of this task may have failed during a shutdown.
    shutting_down.send_if_modified(std::mem::take);

    loop {
        let (inhibitor, grace) = tokio::select! {
            _ = power.recv() => (None, grace),
            () = interrupted.notified() => (None, grace),
            (inhibitor, delay) = wait_for_logind_shutdown() => {
                (Some(inhibitor), grace.min(delay.saturating_sub(STATUS_FLUSH_DELAY)))
            }
        };

        tracing::warn!(?grace, "the machine is shutting down; terminating pods");
        shutting_down.send_replace(true);
        terminate_pods(&*runtime, &store, Instant::now() + grace).await;
        tokio::time::sleep(STATUS_FLUSH_DELAY).await;
        drop(inhibitor);
        while tokio::time::timeout(SHUTDOWN_CANCEL_TIMEOUT, interrupted.notified()).await.is_ok() {}
        shutting_down.send_replace(false);
    }
}

/// Terminates pods in order of rising priority. Each priority gets an equal share of the remaining time.
async fn terminate_pods(runtime: &dyn RuntimeService, store: &Store, deadline: Instant) {
    let mut by_priority: BTreeMap<i32, Vec<(String, i64)>> = BTreeMap::new();
    for object in store.objects_of("pods").into_iter().filter(|pod| !store.pod_checkpoint(&pod.uid).finished) {
        let Ok(pod) = object.parse::<core::Pod>() else { continue };
        let priority = pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0);
        by_priority.entry(priority).or_default().push((object.uid, roles::grace_seconds(&pod)));
    }
    while let Some((priority, pods)) = by_priority.pop_first() {
        let part = deadline.saturating_duration_since(Instant::now()).div_f64((by_priority.len() + 1) as f64);
        let seconds = i64::try_from(part.as_secs()).unwrap_or(i64::MAX);
        let ends = pods
            .iter()
            .map(|(uid, own)| eviction::fail_pod(runtime, store, uid, PodFailure::shut_down(seconds.min(*own))));
        if !tokio::time::timeout(part, futures::future::join_all(ends))
            .await
            .is_ok_and(|all| all.iter().all(Result::is_ok))
        {
            tracing::warn!(priority, "some pods did not stop within the shutdown grace period");
        }
    }
}

/// Waits until logind announces a shutdown. Returns the process that holds the inhibitor lock, and logind's maximum
/// delay.
async fn wait_for_logind_shutdown() -> (Child, Duration) {
    loop {
        match inhibit().await {
            Ok(held) => return held,
            Err(error) => tracing::debug!(%error, "failed to watch systemd-logind for shutdowns"),
        }
        tokio::time::sleep(LOGIND_RETRY_INTERVAL).await;
    }
}

async fn inhibit() -> io::Result<(Child, Duration)> {
    property("PreparingForShutdown").await?;
    #[expect(clippy::disallowed_methods, reason = "the child holds the inhibitor lock until the machine shuts down")]
    let mut command = tokio::process::Command::new("systemd-inhibit");
    command.args(["--what=shutdown", "--mode=delay", "--who=hactl", "--why=Pods are ended first", "sh", "-c"]);
    // The child exits when its stdin closes, so it never outlives this process.
    command
        .arg("{ busctl monitor --match=\"member='PrepareForShutdown'\"; kill 0; } & read -r _; kill 0")
        .process_group(0);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    let mut lines = BufReader::new(child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?).lines();
    while let Some(line) = lines.next_line().await? {
        // Any process can send this signal, so confirm it with logind.
        if line.contains("PrepareForShutdown") && property("PreparingForShutdown").await? == "true" {
            let delay = property("InhibitDelayMaxUSec").await?.parse().map_err(io::Error::other)?;
            child.stdout = Some(lines.into_inner().into_inner());
            return Ok((child, Duration::from_micros(delay)));
        }
    }
    Err(io::Error::other("systemd-inhibit has ended"))
}

/// Reads a property of systemd-logind. `busctl` prints the value after its type.
async fn property(name: &str) -> io::Result<String> {
    let command = Command::new("busctl", BUSCTL_TIMEOUT).arg("get-property").args(LOGIND).arg(name);
    let output = command.run().await.map_err(io::Error::other)?;
    let value = output.split_whitespace().nth(1).map(str::to_owned);
    value.ok_or_else(|| io::Error::other(format!("busctl printed no value for {name}")))
}
