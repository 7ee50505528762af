//! A machine loses power with a stateless pod, an at-most-once pod and a default StatefulSet pod on it.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use problem::Code;

use super::cluster::await_recovery;
use super::failover::check_failover;
use super::record::{ContainerStartEvent, PodRole, PowerOffObservations, micros, now};
use crate::run::trials::cluster::{Cluster, MASTERS, ready_pods};
use crate::run::wait::eventually;

/// The machine that is powered off. It has neither the database nor the kubeconfig's master.
const VICTIM: &str = "m3";
const SURVIVORS: [&str; 2] = ["m1", "m2"];
const FENCED_POD: &str = "fenced-0";
const WAITING_POD: &str = "waiting-0";
/// Time within which the pods of a dead machine must run elsewhere, as the README promises.
const FAILOVER_LIMIT: Duration = Duration::from_secs(15);

/// Powers the machine off, runs the command that hactl advises, powers it on again, and prints the measured times.
/// `wait` is how long the default StatefulSet pod is left waiting after the others have moved.
///
/// # Errors
/// When a pod moves late or never, or runs twice; when hactl prints no command; or when the machine does not rejoin.
pub async fn run(cluster: &Cluster, wait: Duration) -> Result<()> {
    place_stateful_pods(cluster).await?;
    eprintln!("{VICTIM} is powered off");
    let mut record = PowerOffObservations {
        machine: VICTIM.into(),
        powered_off: now(),
        limit: micros(FAILOVER_LIMIT),
        ..Default::default()
    };
    cluster.inject(VICTIM, lab::Fault::PowerOff).await?;
    fail_over(cluster, wait, &mut record).await?;
    // Read early and again at the end, because Docker keeps only its last 256 events.
    collect_starts(cluster, &SURVIVORS, &mut record).await?;
    println!("{}", record.summary().join("\n"));

    rejoin(cluster).await?;
    collect_starts(cluster, &MASTERS, &mut record).await?;
    let violations = check_failover(&record);
    ensure!(violations.is_empty(), "{}", violations.join("; "));
    Ok(())
}

async fn fail_over(cluster: &Cluster, wait: Duration, record: &mut PowerOffObservations) -> Result<()> {
    eventually("the stateless pod and the at-most-once pod run elsewhere", async || {
        let mut ready = ready_pods(cluster.api()).await?;
        ready.retain(|_, node| node != VICTIM);
        let web = ready.keys().filter(|name| name.starts_with("web-")).count();
        ensure!(web == MASTERS.len() && ready.contains_key(FENCED_POD), "ready elsewhere: {ready:?}");
        Ok(())
    })
    .await?;
    tokio::time::sleep(wait).await;
    let command = advice_of_why(cluster).await?;
    let in_status = advice_of_status(cluster).await?;
    ensure!(command == in_status, "`hactl why` prints `{command}`, but `hactl cluster status` `{in_status}`");
    record.released = Some(now());
    cluster.workstation(&command).await?;
    eventually("the default StatefulSet pod runs elsewhere", async || {
        let ready = ready_pods(cluster.api()).await?;
        ensure!(ready.get(WAITING_POD).is_some_and(|node| node != VICTIM), "ready: {ready:?}");
        Ok(())
    })
    .await
}

async fn place_stateful_pods(cluster: &Cluster) -> Result<()> {
    let survivors = SURVIVORS.join(" ");
    cluster.workstation(&format!("kubectl cordon {survivors}")).await?;
    cluster.apply(include_str!("failover.yaml")).await?;
    eventually(&format!("the StatefulSets' pods and one web server run on {VICTIM}"), async || {
        let mut ready = ready_pods(cluster.api()).await?;
        ready.retain(|_, node| node == VICTIM);
        let has = |prefix: &str| ready.keys().any(|name| name.starts_with(prefix));
        ensure!(has(FENCED_POD) && has(WAITING_POD) && has("web-"), "ready there: {ready:?}");
        Ok(())
    })
    .await?;
    cluster.workstation(&format!("kubectl uncordon {survivors}")).await?;
    await_recovery(cluster).await
}

/// Waits until `hactl why` prints the command that releases the waiting pod, and returns it.
async fn advice_of_why(cluster: &Cluster) -> Result<String> {
    eventually(&format!("`hactl why` says how to release {WAITING_POD}"), async || {
        // It may report a problem through its exit code.
        let printed = cluster.sh(SURVIVORS[0], &format!("hactl why {WAITING_POD} 2>&1 || true")).await?;
        let advice = taint_command(&printed).with_context(|| format!("it prints: {printed}"))?;
        eprintln!("$ hactl why {WAITING_POD}\n{printed}");
        Ok(advice)
    })
    .await
}

/// Waits until the status lists the waiting pod below the dead machine, and returns the command of its remedy.
async fn advice_of_status(cluster: &Cluster) -> Result<String> {
    eventually(&format!("the status says how to release {WAITING_POD}"), async || {
        let status = cluster.status().await?;
        let machine = status.find(Code::NodeUnreachable, VICTIM, "off or disconnected")?;
        let blocked = status.find(Code::FailoverBlocked, VICTIM, WAITING_POD)?;
        ensure!(machine.consequences.contains(blocked), "they are separate entries: {}", status.codes());

        let advice = taint_command(&blocked.remedy).with_context(|| format!("it says: {blocked}"))?;
        eprintln!("status: {}\n{blocked}", status.codes());
        Ok(advice)
    })
    .await
}

/// Returns the first `kubectl taint node NAME TAINT` command in a text.
fn taint_command(printed: &str) -> Option<String> {
    let rest = &printed[printed.find("kubectl taint node ")?..];
    let tokens: Vec<&str> = rest.split_whitespace().take(5).collect();
    Some(tokens.join(" ").trim_end_matches(['`', '.', ',', ';', ')']).to_owned())
}

/// Powers the machine on, and waits until it has removed its old containers.
async fn rejoin(cluster: &Cluster) -> Result<()> {
    cluster.heal(VICTIM, lab::Fault::PowerOff).await?;
    eventually(&format!("{VICTIM} has removed the containers of the pods that moved"), async || {
        let script = r#"docker ps --all --format '{{.Label "hactl.io/container"}}'"#;
        let names = cluster.sh(VICTIM, script).await?;
        ensure!(names.lines().all(|name| role(name).is_none()), "it has: {names}");
        Ok(())
    })
    .await?;
    cluster.workstation(&format!("kubectl taint node {VICTIM} node.kubernetes.io/out-of-service-")).await?;
    await_recovery(cluster).await
}

/// Adds the container starts that Docker reports on the machines and that the record lacks.
async fn collect_starts(cluster: &Cluster, machines: &[&str], record: &mut PowerOffObservations) -> Result<()> {
    let since = record.powered_off;
    let script = format!(
        r#"docker events --since {}.{:06} --until "$(date +%s.%N)" --filter type=container --filter event=start \
           --format '{{{{.TimeNano}}}} {{{{index .Actor.Attributes "hactl.io/container"}}}}'"#,
        since / 1_000_000,
        since % 1_000_000
    );
    for machine in machines {
        for line in cluster.sh(machine, &script).await?.lines() {
            let (nanos, name) = line.split_once(' ').unwrap_or((line, ""));
            let at = nanos.parse::<u64>().with_context(|| format!("docker events printed {line}"))? / 1000;
            let is_new = !record.starts.iter().any(|start| start.at == at && start.machine == *machine);
            if is_new && let Some(role) = role(name) {
                record.starts.push(ContainerStartEvent { at, machine: (*machine).to_owned(), role });
            }
        }
    }
    Ok(())
}

/// Returns the role of a container, by its name in the manifests.
fn role(container: &str) -> Option<PodRole> {
    match container {
        "web" => Some(PodRole::Stateless),
        "fenced" => Some(PodRole::AtMostOnce),
        "waiting" => Some(PodRole::DefaultStateful),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_taint_command_is_found_in_prose() {
        let command = "kubectl taint node m3 node.kubernetes.io/out-of-service=nodeshutdown:NoExecute";
        for text in [format!("If it is off, run `{command}`. Then"), format!("run:\n  {command}\n")] {
            assert_eq!(taint_command(&text).as_deref(), Some(command));
        }
        assert_eq!(taint_command("the pod waits"), None);
    }
}
