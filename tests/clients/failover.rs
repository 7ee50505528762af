//! Tests that informers see every change exactly once and in order, without relisting, while masters are killed.

use futures::StreamExt;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, DeleteParams, Patch, PatchParams, PostParams};
use kube_runtime::watcher;
use serde_json::{Value, json};

use crate::program::{BackgroundClientProcess, CapturedProcessOutput};
use crate::support::{LocalTestCluster, eventually_async};
use crate::tools::ClientTools;

const NAMESPACE: &str = "default";

/// Runs the kube crate's watcher and records one line for each event.
async fn informer(maps: Api<ConfigMap>, output: CapturedProcessOutput) {
    let line = |kind: &str, map: &ConfigMap| {
        let value = map.data.as_ref().and_then(|data| data.get("k")).cloned().unwrap_or_default();
        format!("{kind} {} {value}", map.metadata.name.as_deref().unwrap_or_default())
    };
    let mut events = watcher(maps, watcher::Config::default()).boxed();
    while let Some(event) = events.next().await {
        match event {
            Ok(watcher::Event::Init) => output.add("LIST".into()),
            Ok(watcher::Event::Apply(map)) => output.add(line("APPLIED", &map)),
            Ok(watcher::Event::Delete(map)) => output.add(line("DELETED", &map)),
            Ok(watcher::Event::InitApply(_) | watcher::Event::InitDone) => {}
            // The watcher retries by itself, but leaves the back-off to its caller.
            Err(_) => tokio::time::sleep(std::time::Duration::from_millis(100)).await,
        }
    }
}

/// Kills and restarts each master once, starting with the leader, while objects are created, updated and deleted.
pub async fn informers_miss_no_event(local: &LocalTestCluster, tools: &ClientTools) {
    let maps: Api<ConfigMap> = Api::namespaced(local.client("local").await, NAMESPACE);
    let output: [CapturedProcessOutput; 3] = Default::default();
    let start = |(script, output): (&&str, &CapturedProcessOutput)| {
        BackgroundClientProcess::start(tools.command(local, script).arg(NAMESPACE), output)
    };
    let programs: Vec<BackgroundClientProcess> =
        ["informer.py", "informer.js"].iter().zip(&output).map(start).collect();
    let watching = tokio::spawn(informer(maps.clone(), output[2].clone()));
    // An informer that reports this object has started its watch.
    eventually_async("all informers watch", async || {
        change(&maps, "first", &["0"]).await;
        let watches = |output: &CapturedProcessOutput| output.lines().iter().any(|line| line.contains("first"));
        if output.iter().all(watches) { Ok(()) } else { Err("some have reported nothing yet") }
    })
    .await;
    let seen = output.each_ref().map(|output| output.lines().len());

    // kubectl waits like Kubernetes' own controllers, with a watch that starts with the existing objects.
    let rollout = CapturedProcessOutput::default();
    local.kubectl(&["create", "deployment", "late", "--image=hactl.local/sample:1"]);
    let waits = |far: Value| {
        let spec = json!({"spec": {"template": {"spec": {"nodeSelector": {"far": far}}}}});
        local.kubectl(&["patch", "deployment", "late", "-p", &spec.to_string()]);
    };
    waits(json!("away"));
    let mut kubectl = std::process::Command::new(tools.program("kubectl"));
    kubectl.args(["rollout", "status", "deployment/late"]).env("KUBECONFIG", local.kubeconfig());
    let waiting = BackgroundClientProcess::start(&mut kubectl, &rollout);
    rollout.wait_for_line("Waiting for deployment");

    let leader = local.leader();
    let others = local.masters().into_iter().filter(|master| *master != leader);
    let mut expected = Vec::new();
    for master in std::iter::once(leader.clone()).chain(others) {
        local.ok(&["local", "kill", &master]);
        for number in 0..5 {
            let name = format!("{master}-{number}");
            change(&maps, &name, &["1", "2"]).await;
            expected.extend([format!("ADDED {name} 1"), format!("MODIFIED {name} 2"), format!("DELETED {name} 2")]);
        }
        local.ok(&["local", "start", &master]);
    }
    change(&maps, "last", &["0"]).await;
    expected.extend(["ADDED last 0".into(), "DELETED last 0".into()]);
    output.iter().for_each(|output| output.wait_for_line("DELETED last"));
    for (output, seen) in output.iter().zip(seen) {
        let lines: Vec<String> =
            output.lines().split_off(seen).into_iter().filter(|line| !line.contains("first")).collect();
        // The kube crate does not distinguish new objects from changed ones.
        let applied = lines.iter().any(|line| line.starts_with("APPLIED"));
        let expected: Vec<String> = if applied {
            expected.iter().map(|line| line.replace("ADDED", "APPLIED").replace("MODIFIED", "APPLIED")).collect()
        } else {
            expected.clone()
        };
        assert_eq!(lines, expected);
    }
    waits(json!(null));
    rollout.wait_for_line("successfully rolled out");
    watching.abort();
    drop((programs, waiting));
}

/// Creates a ConfigMap, sets each value in turn and deletes it. Each write is retried until it succeeds.
async fn change(maps: &Api<ConfigMap>, name: &str, values: &[&str]) {
    for (number, value) in values.iter().enumerate() {
        let data = json!({"metadata": {"name": name}, "data": {"k": value}});
        eventually_async("the write is accepted", async || {
            let written = if number == 0 {
                let map = serde_json::from_value(data.clone()).expect("a map");
                maps.create(&PostParams::default(), &map).await.map(drop)
            } else {
                maps.patch(name, &PatchParams::default(), &Patch::Merge(&data)).await.map(drop)
            };
            match written {
                // An earlier attempt succeeded, but its response was lost.
                Err(kube::Error::Api(status)) if status.is_already_exists() => Ok(()),
                written => written,
            }
        })
        .await;
    }
    eventually_async("the deletion is accepted", async || match maps.delete(name, &DeleteParams::default()).await {
        Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
        deleted => deleted.map(drop),
    })
    .await;
}
