//! Observers that record leadership (from `/metrics`), pod placement, and the final state of the API and the container
//! runtimes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use control::object::json::items;
use futures::StreamExt as _;
use http::Request;
use k8s_openapi::api::core::v1::Pod;
use kube::core::WatchEvent;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use super::checkers::final_state::{check_containers_match_pods, check_replicas, check_views_equal};
use super::checkers::objects::check_objects;
use super::checkers::pods::{ListedContainer, find_duplicates};
use super::clients::{ApiClient, ApiClients, revision};
use super::context::NemesisContext;
use super::history::{FinalState, History, LeadershipStatus, ObjectSummary, PodObservation, Recorder};
use super::targets::Target;
use crate::controllers::{self, TEMPLATE_LABEL};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const CONTAINER_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Shortest pause between two checks of the history while it is being recorded.
const MIN_CHECK_PAUSE: Duration = Duration::from_secs(15);
/// A pause is at least this many times as long as the check before it, so that a long history does not slow the run.
const CHECK_PAUSE_FACTOR: u32 = 30;
/// Shortest interval between two lines with the totals of a run.
const TOTALS_INTERVAL: Duration = Duration::from_secs(120);
const TIMELINE_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A master that does not send its timeline within this time counts as unreachable.
const TIMELINE_TIMEOUT: Duration = Duration::from_secs(1);
/// A master renders its metrics even if the client has left, so an abandoned scrape only adds load.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest pause between two scrapes of a master's metrics.
const MAX_SCRAPE_PAUSE: Duration = Duration::from_secs(5);
/// Factor by which the pause grows after a scrape that shows no change.
const SCRAPE_BACKOFF: u32 = 4;
const CONVERGENCE_POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The Docker label that identifies the cluster of a container.
const CLUSTER_LABEL: &str = "hactl.io/cluster";
/// The name of a container with which a node tests its runtime. It belongs to no pod.
const TEST_CONTAINER: &str = "-test-";
const POD_LABEL: &str = "hactl.io/pod-uid";
const POD_NAME_LABEL: &str = "hactl.io/pod-name";
const CONTAINER_LABEL: &str = "hactl.io/container";
const SANDBOX: &str = "-sandbox-";
/// API groups whose objects are not stored, or also appear in another group.
const SKIPPED_GROUPS: [&str; 2] = ["metrics.k8s.io", "events.k8s.io"];

/// Periodically checks the history so far and prints new violations, until stopped, so that a long run can be diagnosed
/// while its cluster still exists.
pub async fn report_progress(history: &Recorder, stop: CancellationToken) {
    let mut printed = BTreeSet::new();
    let mut pause = MIN_CHECK_PAUSE;
    let mut last_totals = Instant::now();
    while stop.run_until_cancelled(tokio::time::sleep(pause)).await.is_some() {
        let began = Instant::now();
        let at = history.now() as f64 / 1e6;
        let writes = history.acknowledged();
        let record = history.record().clone();
        let faults = record.faults.len();
        let jobs = record.completed_jobs.len();
        let recorded = record.violations.len();
        let checking = tokio::task::spawn_blocking(move || super::checkers::check_so_far(record));
        let Some(checked) = stop.run_until_cancelled(checking).await else { return };
        let found = checked.unwrap_or_else(|error| vec![format!("the checkers failed: {error}")]);
        let violations = found.len() + recorded;
        for violation in found.into_iter().filter(|violation| printed.insert(violation.clone())) {
            eprintln!("{at:>8.1} s  BROKEN {violation}");
        }
        if last_totals.elapsed() >= TOTALS_INTERVAL {
            eprintln!("{at:>8.1} s  so far {faults} faults, {writes} writes, {jobs} Jobs, {violations} violations");
            last_totals = Instant::now();
        }
        pause = MIN_CHECK_PAUSE.max(began.elapsed() * CHECK_PAUSE_FACTOR);
    }
}

/// Records a master's leadership status whenever it changes, and the snapshots that it installs, until stopped.
///
/// Frequent scrapes would overload an unoptimized master. They therefore back off until the status changes, or the
/// master's timeline, which is cheap to read and lists each election.
pub async fn record_leadership(master_client: ApiClient, history: &Recorder, stop: CancellationToken) {
    let mut last: Option<LeadershipStatus> = None;
    let mut last_timeline = None;
    let mut last_installed = 0;
    let mut pause = POLL_INTERVAL;
    let mut next_scrape = Instant::now();
    while !stop.is_cancelled() {
        let timeline = read_timeline(&master_client).await.ok();
        let is_reachable = timeline.is_some();
        if timeline != last_timeline {
            last_timeline = timeline;
            pause = POLL_INTERVAL;
            next_scrape = Instant::now();
        }

        if next_scrape <= Instant::now() {
            let metrics = if is_reachable { scrape(&master_client).await } else { None };
            if let Some(metrics) = &metrics {
                // A restart resets the counter.
                let installed = metric(metrics, "hactl_raft_snapshots_installed_total") as u64;
                if installed > 0 && installed != last_installed {
                    let at = history.now();
                    history.record().installed_snapshots.push(at);
                }
                last_installed = installed;
            }

            let sample = parse_leadership(&master_client, history, metrics);
            let has_changed = !last.as_ref().is_some_and(|last| is_same_status(last, &sample));
            // Confirm a new leader with a second sample, because the metrics are not updated or read atomically.
            if has_changed && (!sample.leads || is_confirmed(&master_client, history, &sample).await) {
                history.record().leadership.push(sample.clone());
                last = Some(sample);
            }
            pause = if has_changed { POLL_INTERVAL } else { MAX_SCRAPE_PAUSE.min(pause * SCRAPE_BACKOFF) };
            next_scrape = Instant::now() + pause;
        }
        tokio::select! { () = tokio::time::sleep(TIMELINE_POLL_INTERVAL) => {}, () = stop.cancelled() => {} }
    }
}

fn is_same_status(one: &LeadershipStatus, other: &LeadershipStatus) -> bool {
    (one.reachable, one.leads, one.term) == (other.reachable, other.leads, other.term)
}

async fn read_timeline(master_client: &ApiClient) -> Result<Value> {
    let text = master_client.text("/hactl/v1/history", TIMELINE_TIMEOUT).await?;
    let mut document: Value = text.parse()?;
    document.get_mut("timeline").map(Value::take).context("the history has no timeline")
}

async fn is_confirmed(master_client: &ApiClient, history: &Recorder, sample: &LeadershipStatus) -> bool {
    let metrics = scrape(master_client).await;
    is_same_status(sample, &parse_leadership(master_client, history, metrics))
}

async fn scrape(master_client: &ApiClient) -> Option<String> {
    master_client.text("/metrics", SCRAPE_TIMEOUT).await.ok()
}

/// Returns the value of a metric without labels, or 0 if it is absent.
fn metric(metrics: &str, name: &str) -> f64 {
    let line = metrics.lines().find(|line| line.starts_with(name));
    line.and_then(|line| line.rsplit(' ').next()?.parse().ok()).unwrap_or_default()
}

fn parse_leadership(master_client: &ApiClient, history: &Recorder, metrics: Option<String>) -> LeadershipStatus {
    let text = metrics.as_deref().unwrap_or_default();
    LeadershipStatus {
        at: history.now(),
        master: master_client.master.clone(),
        reachable: metrics.is_some(),
        leads: metric(text, "hactl_raft_is_leader") > 0.5,
        term: metric(text, "hactl_raft_term") as u64,
    }
}

/// Watches the pods of a namespace and records every change of node, phase or deletion, until stopped.
pub async fn record_pods(master_clients: ApiClients, namespace: String, history: &Recorder, stop: CancellationToken) {
    let mut at = 0;
    let mut last = BTreeMap::new();
    while !stop.is_cancelled() {
        let master_client = &master_clients.0[at % master_clients.0.len()];
        at += 1;
        tokio::select! {
            _ = follow_pods(master_client, &namespace, history, &mut last) => {}
            () = stop.cancelled() => return,
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The latest observation of each pod, by uid.
type LatestPodObservations = BTreeMap<String, PodObservation>;

async fn follow_pods(
    master_client: &ApiClient,
    namespace: &str,
    history: &Recorder,
    last: &mut LatestPodObservations,
) -> Result<()> {
    let path = format!("/api/v1/namespaces/{namespace}/pods");
    let list = master_client.get(&path).await?;
    let pods: Vec<Pod> = serde_json::from_value(list["items"].clone())?;
    pods.into_iter().for_each(|pod| record_pod(history, last, pod));
    let request = Request::get(format!("{path}?watch=1&resourceVersion={}", revision(&list))).body(Vec::new())?;
    let events = master_client.client().request_events::<Pod>(request).await?;
    let mut events = std::pin::pin!(events);
    while let Some(event) = events.next().await {
        if let WatchEvent::Added(pod) | WatchEvent::Modified(pod) | WatchEvent::Deleted(pod) = event? {
            record_pod(history, last, pod);
        }
    }
    Ok(())
}

fn record_pod(history: &Recorder, last: &mut LatestPodObservations, pod: Pod) {
    let node = pod.spec.and_then(|spec| spec.node_name).unwrap_or_default();
    let phase = pod.status.and_then(|status| status.phase).unwrap_or_default();
    let ending = pod.metadata.deletion_timestamp.is_some();
    let uid = pod.metadata.uid.unwrap_or_default();
    let name = pod.metadata.name.unwrap_or_default();
    let seen = PodObservation { at: history.now(), uid, name, node, phase, ending };
    let known =
        |before: &PodObservation| (&before.node, &before.phase, before.ending) == (&seen.node, &seen.phase, ending);
    if !last.get(&seen.uid).is_some_and(known) {
        last.insert(seen.uid.clone(), seen.clone());
        history.record().pods.push(seen);
    }
}

/// Polls the cluster until it has converged or the timeout expires, and returns the last state read.
pub async fn wait_for_final_state(context: &NemesisContext, namespace: &str, within: Duration) -> Result<FinalState> {
    let since = Instant::now();
    loop {
        let (converged, looked) = match read_cluster_state(context, namespace).await {
            Ok(final_state) => {
                let (converged, final_state) = has_converged(final_state);
                (converged, Ok(final_state))
            }
            Err(error) => (false, Err(error)),
        };
        if converged || since.elapsed() > within {
            return looked;
        }
        tokio::time::sleep(CONVERGENCE_POLL_INTERVAL).await;
    }
}

fn has_converged(final_state: FinalState) -> (bool, FinalState) {
    let record = History { final_state, ..History::default() };
    (final_state_violations(&record).is_empty(), record.final_state)
}

/// Returns the violations of all checks that need only the final state.
pub fn final_state_violations(record: &History) -> Vec<String> {
    let checkers = [check_views_equal, check_replicas, check_containers_match_pods, check_objects];
    let wrong_pods = record.final_state.workloads.values().flatten().flatten().cloned();
    checkers.iter().flat_map(|check| check(record).violations).chain(wrong_pods).collect()
}

async fn read_cluster_state(context: &NemesisContext, namespace: &str) -> Result<FinalState> {
    let has_nodes = !context.target.nodes().is_empty();
    let mut final_state = read_api_state(&context.master_clients, namespace, has_nodes).await?;
    if has_nodes {
        let cluster = cluster_id(&*context.target).await?;
        add_containers(&mut final_state, running_containers(&*context.target, &cluster).await?);
    }
    Ok(final_state)
}

/// Reads the final state without its containers. The workloads are those of `namespace`.
///
/// # Errors
/// Fails if a master does not respond.
pub async fn read_api_state(master_clients: &ApiClients, namespace: &str, has_nodes: bool) -> Result<FinalState> {
    let mut final_state = FinalState::default();
    let Some(master_client) = master_clients.0.first() else { return Ok(final_state) };
    // List each resource on all masters before the next resource, so that the responses are close in time.
    for (path, resource) in resources(master_client).await? {
        for (at, master_client) in master_clients.0.iter().enumerate() {
            let list = master_client
                .get(&path)
                .await
                .with_context(|| format!("{} does not list {path}", master_client.master))?;
            let view = final_state.views.entry(master_client.master.clone()).or_default();
            for item in list["items"].as_array().map(Vec::as_slice).unwrap_or_default() {
                let meta = &item["metadata"];
                let name = format!("{path} {}/{}", text(&meta["namespace"]), text(&meta["name"]));
                view.insert(name, format!("{}@{}", text(&meta["uid"]), text(&meta["resourceVersion"])));
                if at == 0 {
                    final_state.objects.push(summarize(&resource, item));
                }
            }
        }
    }
    let pods = master_client.get("/api/v1/pods").await?;
    let pods = pods["items"].as_array().cloned().unwrap_or_default();
    let deployments = master_client.get(&format!("/apis/apps/v1/namespaces/{namespace}/deployments")).await?;
    let stateful_sets = master_client.get(&format!("/apis/apps/v1/namespaces/{namespace}/statefulsets")).await?;
    for deployment in items(&deployments, "items").iter().chain(items(&stateful_sets, "items")) {
        let name = text(&deployment["metadata"]["name"]);
        let wanted = deployment["spec"]["replicas"].as_u64().unwrap_or(1);
        let template = &deployment["spec"]["template"]["metadata"]["labels"][TEMPLATE_LABEL];
        // A terminated pod remains in the API but is not a replica.
        let own = |pod: &&Value| {
            let labels = &pod["metadata"]["labels"];
            let ended = matches!(text(&pod["status"]["phase"]), "Succeeded" | "Failed");
            text(&pod["metadata"]["namespace"]) == namespace && text(&labels["app"]) == name && !ended
        };
        let right = |pod: &&Value| &pod["metadata"]["labels"][TEMPLATE_LABEL] == template;
        let there = pods.iter().filter(own).count() as u64;
        let good = pods.iter().filter(own).filter(right).filter(|pod| !has_nodes || is_ready(pod)).count() as u64;
        // An extra pod, or one of another template, is as wrong as a missing one.
        final_state.replicas.insert(name.to_owned(), (wanted, if there == wanted { good } else { there }));
    }
    if has_nodes {
        let nodes = master_client.get("/api/v1/nodes").await?;
        for (group, resource) in controllers::RESOURCES {
            let list = master_client.get(&format!("/apis/{group}/v1/namespaces/{namespace}/{resource}")).await?;
            let check = |one: &Value| controllers::check_converged(resource, one, &pods, items(&nodes, "items")).err();
            final_state.workloads.insert(resource, items(&list, "items").iter().map(check).collect());
        }
    }
    for pod in pods.iter().filter(|pod| text(&pod["status"]["phase"]) == "Running") {
        final_state.pods.insert(text(&pod["metadata"]["uid"]).to_owned(), text(&pod["metadata"]["name"]).to_owned());
    }
    Ok(final_state)
}

/// Returns the path and plural name of every stored resource, using API discovery.
async fn resources(master_client: &ApiClient) -> Result<Vec<(String, String)>> {
    let mut bases = vec!["/api/v1".to_owned()];
    for group in master_client.get("/apis").await?["groups"].as_array().map(Vec::as_slice).unwrap_or_default() {
        if !SKIPPED_GROUPS.contains(&text(&group["name"])) {
            bases.push(format!("/apis/{}", text(&group["preferredVersion"]["groupVersion"])));
        }
    }
    let mut all = Vec::new();
    for base in bases {
        for resource in master_client.get(&base).await?["resources"].as_array().map(Vec::as_slice).unwrap_or_default() {
            let verbs = resource["verbs"].as_array().map(Vec::as_slice).unwrap_or_default();
            // A resource that cannot be watched is computed for each request and not stored.
            if verbs.iter().any(|verb| verb == "watch") {
                let name = text(&resource["name"]);
                all.push((format!("{base}/{name}"), name.to_owned()));
            }
        }
    }
    Ok(all)
}

fn summarize(resource: &str, item: &Value) -> ObjectSummary {
    let meta = &item["metadata"];
    let spec = &item["spec"];
    let all = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let mut allocations = Vec::new();
    match resource {
        "nodes" if !text(&spec["podCIDR"]).is_empty() => {
            allocations.push(format!("the pod range {}", text(&spec["podCIDR"])));
        }
        "services" => {
            let ip = text(&spec["clusterIP"]);
            if !matches!(ip, "" | "None") {
                allocations.push(format!("the ClusterIP {ip}"));
            }
            for port in all(&spec["ports"]).iter().filter(|port| port["nodePort"].is_number()) {
                allocations.push(format!("the node port {}/{}", text(&port["protocol"]), port["nodePort"]));
            }
        }
        _ => {}
    }
    ObjectSummary {
        resource: resource.to_owned(),
        namespace: text(&meta["namespace"]).to_owned(),
        name: text(&meta["name"]).to_owned(),
        uid: text(&meta["uid"]).to_owned(),
        owners: all(&meta["ownerReferences"]).iter().map(|owner| text(&owner["uid"]).to_owned()).collect(),
        node: if resource == "pods" { text(&spec["nodeName"]).to_owned() } else { String::new() },
        allocations,
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Tells whether a pod has the condition Ready.
pub fn is_ready(pod: &Value) -> bool {
    let all = pod["status"]["conditions"].as_array().map(Vec::as_slice).unwrap_or_default();
    all.iter().any(|one| one["type"] == "Ready" && one["status"] == "True")
}

/// Returns the id and start time of each machine's `hactl run`; `None` where it cannot be found.
pub async fn processes(target: &dyn Target) -> BTreeMap<String, Option<String>> {
    let mut all = BTreeMap::new();
    for machine in target.masters().into_iter().chain(target.nodes()) {
        let lock = format!("{}/lock", target.data_dir(&machine.name));
        let script =
            format!(r#"set -- $(cat "/proc/$(cat '{lock}')/stat") && [ "${{3:-Z}}" != Z ] && echo "$1 ${{22}}""#);
        let process = target.shell(&machine.name, &script).await.ok();
        all.insert(machine.name, process.map(|text| text.trim().to_owned()));
    }
    all
}

/// Adds the running containers of all nodes to a final state.
pub fn add_containers(final_state: &mut FinalState, containers: Vec<ListedContainer>) {
    final_state.engines = true;
    final_state.containers = containers.into_iter().map(|container| (container.pod_uid, container.name)).collect();
}

async fn cluster_id(target: &dyn Target) -> Result<String> {
    let status: Value = serde_json::from_str(&target.hactl(&["cluster", "status", "-o", "json"]).await?)?;
    Ok(text(&status["clusterId"]).to_owned())
}

/// Returns the running containers of this cluster.
async fn running_containers(target: &dyn Target, cluster: &str) -> Result<Vec<ListedContainer>> {
    let filter = format!("label={CLUSTER_LABEL}={cluster}");
    let lines = target.docker(&["ps", "--filter", &filter, "--format", &container_format()]).await?;
    Ok(lines.lines().filter_map(container).collect())
}

/// Returns the format in which `docker ps` prints the lines that [`container`] parses.
pub fn container_format() -> String {
    [POD_LABEL, CONTAINER_LABEL, POD_NAME_LABEL].map(|key| format!("{{{{.Label \"{key}\"}}}}")).join(" ")
}

/// Periodically records containers that run more than once, until stopped. A container runtime that is down reports
/// none.
pub async fn record_duplicate_containers(target: Arc<dyn Target>, history: &Recorder, stop: CancellationToken) {
    let mut cluster = None;
    while !stop.is_cancelled() {
        if cluster.is_none() {
            cluster = cluster_id(&*target).await.ok();
        }
        if let Some(cluster) = &cluster
            && let Ok(containers) = running_containers(&*target, cluster).await
        {
            let mut found = find_duplicates(&containers, history.now());
            // The nodes are inspected one after another, so a pod and its successor can both be listed. They have run
            // at the same time only if both are listed again.
            if found.iter().any(|duplicate| duplicate.pod_uids.len() > 1) {
                let again = running_containers(&*target, cluster).await.unwrap_or_default();
                let again = find_duplicates(&again, history.now());
                found.retain(|one| one.pod_uids.len() == 1 || again.iter().any(|other| other.pod_uids == one.pod_uids));
            }
            let mut record = history.record();
            // An inspection that finds no containers checks nothing.
            record.container_inspections += usize::from(!containers.is_empty());
            record.duplicate_containers.extend(found);
        }
        tokio::select! { () = tokio::time::sleep(CONTAINER_POLL_INTERVAL) => {}, () = stop.cancelled() => {} }
    }
}

/// Parses a line in the [`container_format`]. Returns `None` for a container that belongs to no pod.
pub fn container(line: &str) -> Option<ListedContainer> {
    let mut words = line.split_whitespace().map(str::to_owned);
    let pod_uid = words.next()?;
    let name = words.next().filter(|name| name != TEST_CONTAINER)?;
    let name = if name == SANDBOX { String::new() } else { name };
    Some(ListedContainer { pod_uid, name, pod_name: words.next().unwrap_or_default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summaries_list_exclusive_allocations() {
        let service = serde_json::json!({
            "metadata": { "name": "a", "namespace": "d", "uid": "u", "ownerReferences": [{ "uid": "o" }] },
            "spec": { "clusterIP": "10.0.0.1", "ports": [{ "port": 1 }, { "protocol": "TCP", "nodePort": 30000 }] },
        });
        let one = summarize("services", &service);
        assert_eq!(one.allocations, ["the ClusterIP 10.0.0.1", "the node port TCP/30000"]);
        assert_eq!((one.name().as_str(), one.uid.as_str(), one.owners[0].as_str()), ("services d/a", "u", "o"));
        let headless = serde_json::json!({ "spec": { "clusterIP": "None" } });
        assert_eq!(summarize("services", &headless).allocations, Vec::<String>::new());
        let node = serde_json::json!({ "spec": { "podCIDR": "10.1.0.0/24" } });
        assert_eq!(summarize("nodes", &node).allocations, ["the pod range 10.1.0.0/24"]);
    }

    #[test]
    fn docker_ps_lines_are_parsed() {
        let parsed = |line: &str| container(line).map(|one| [one.pod_uid, one.name, one.pod_name].join(","));
        assert_eq!(parsed("u-1 -sandbox- p").as_deref(), Some("u-1,,p"));
        assert_eq!(parsed("u-1 web p").as_deref(), Some("u-1,web,p"));
        assert_eq!(parsed(""), None);
    }
}
