//! A machine that shuts down ends its pods first: those of the lowest priority first, each with its grace as far as time allows.
//!
//! systemd-logind says that it will, and waits while a delay inhibitor is held; elsewhere SIGPWR or the cloud says so. Not here: a kubelet that
//! is merely stopped, whose pods run on. Static pods are left to the engine, and run again after the boot.

use std::collections::BTreeMap;
use std::io;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::roles;
use crate::shared::Shared;
use crate::verdict::{self, End};

const LOGIND: [&str; 3] = ["org.freedesktop.login1", "/org/freedesktop/login1", "org.freedesktop.login1.Manager"];
/// Before logind is looked for again.
const AGAIN: Duration = Duration::from_secs(60);
/// For the last words of the pods to reach the masters.
const TELL: Duration = Duration::from_secs(1);
/// A machine that still runs after this was not shut down after all, and takes pods again.
const CALLED_OFF: Duration = Duration::from_secs(120);

/// Until `stop`; `grace` is for all pods together.
pub async fn run(shared: Arc<Shared>, grace: Duration, interrupted: Arc<tokio::sync::Notify>, stop: CancellationToken) {
    let mut power = match signal(SignalKind::from_raw(libc::SIGPWR)) {
        Ok(power) => power,
        Err(error) => return tracing::error!(%error, "pods will not be ended before a shutdown"),
    };
    let watching = async {
        loop {
            let (inhibitor, grace) = tokio::select! {
                _ = power.recv() => (None, grace),
                () = interrupted.notified() => (None, grace),
                (inhibitor, delay) = announced() => (Some(inhibitor), grace.min(delay.saturating_sub(TELL))),
            };
            tracing::warn!(?grace, "the machine shuts down: ending its pods");
            shared.shutting_down.send_replace(true);
            end_pods(&shared, Instant::now() + grace).await;
            tokio::time::sleep(TELL).await;
            drop(inhibitor);
            while tokio::time::timeout(CALLED_OFF, interrupted.notified()).await.is_ok() {}
            shared.shutting_down.send_replace(false);
        }
    };
    stop.run_until_cancelled(watching).await;
}

/// Each priority has an equal part of the time that is left when its turn comes.
async fn end_pods(shared: &Shared, deadline: Instant) {
    let mut by_priority: BTreeMap<i32, Vec<(String, i64)>> = BTreeMap::new();
    for object in shared.objects_of("pods").into_iter().filter(|pod| !shared.record(&pod.uid).finished) {
        let Ok(pod) = serde_json::from_str::<core::Pod>(object.json.get()) else { continue };
        let priority = pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0);
        by_priority.entry(priority).or_default().push((object.uid, roles::grace_seconds(&pod)));
    }
    while let Some((priority, pods)) = by_priority.pop_first() {
        let part = deadline.saturating_duration_since(Instant::now()).div_f64((by_priority.len() + 1) as f64);
        let seconds = i64::try_from(part.as_secs()).unwrap_or(i64::MAX);
        let ends = pods.iter().map(|(uid, own)| verdict::carry_out(shared, uid, End::shut_down(seconds.min(*own))));
        if !tokio::time::timeout(part, futures::future::join_all(ends))
            .await
            .is_ok_and(|all| all.iter().all(Result::is_ok))
        {
            tracing::warn!(priority, "not all pods have stopped in their time");
        }
    }
}

/// Waits until logind shuts the machine down: what holds it up while it lives, and for how long at most.
async fn announced() -> (Child, Duration) {
    loop {
        match inhibit().await {
            Ok(held) => return held,
            Err(error) => tracing::debug!(%error, "no systemd-logind tells of shutdowns"),
        }
        tokio::time::sleep(AGAIN).await;
    }
}

async fn inhibit() -> io::Result<(Child, Duration)> {
    property("PreparingForShutdown").await?;
    let mut command = Command::new("systemd-inhibit");
    command.args(["--what=shutdown", "--mode=delay", "--who=hactl", "--why=Pods are ended first", "sh", "-c"]);
    // It ends with its input, and so with this process, however that ends.
    command
        .arg("{ busctl monitor --match=\"member='PrepareForShutdown'\"; kill 0; } & read -r _; kill 0")
        .process_group(0);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    let mut said = BufReader::new(child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?).lines();
    while let Some(line) = said.next_line().await? {
        // Anybody may send such a signal: it only says to ask.
        if line.contains("PrepareForShutdown") && property("PreparingForShutdown").await? == "true" {
            let delay = property("InhibitDelayMaxUSec").await?.parse().map_err(io::Error::other)?;
            child.stdout = Some(said.into_inner().into_inner());
            return Ok((child, Duration::from_micros(delay)));
        }
    }
    Err(io::Error::other("systemd-inhibit has ended"))
}

/// The value, which busctl prints after its type.
async fn property(name: &str) -> io::Result<String> {
    let output = Command::new("busctl").arg("get-property").args(LOGIND).arg(name).output().await?;
    let value = String::from_utf8_lossy(&output.stdout).split_whitespace().nth(1).map(str::to_owned);
    value.ok_or_else(|| io::Error::other(String::from_utf8_lossy(&output.stderr).into_owned()))
}
