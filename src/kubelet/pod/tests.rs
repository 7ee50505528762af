//! Runs the kubelet's pure stages over valid but extreme pods, with a time and memory budget for each
//! (docs/internals/fuzzing.md).

#[path = "../../../tests/support/budget.rs"]
mod budget;

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1 as core;
use objects::extreme::{self, ExtremeObject, NOW};
use objects::meta;
use serde::de::DeserializeOwned;

use crate::plan::allocation::PodResourceAllocation;
use crate::plan::{self, PlanInputs, PodGoal, PodWorkerState};
use crate::pod::status;
use crate::runtime::{ContainerConfig, RuntimeContainer, RuntimeContainerState};
use crate::spec::env::{self, DownwardApiValues, NodeResourceAmounts, ObjectSource};
use crate::spec::{container, dns, roles, security};
use crate::store::checkpoint::PodCheckpoint;

struct ExtremeObjects(Vec<ExtremeObject>);

impl ExtremeObjects {
    fn named<T: DeserializeOwned>(&self, resource: &str, name: &str) -> Option<T> {
        let found = self.0.iter().find(|one| one.kind.plural == resource && meta::name(&one.object) == name)?;
        T::deserialize(&found.object).ok()
    }
}

impl ObjectSource for ExtremeObjects {
    fn config_map(&self, name: &str) -> Option<core::ConfigMap> {
        self.named("configmaps", name)
    }
    fn secret(&self, name: &str) -> Option<core::Secret> {
        self.named("secrets", name)
    }
    fn services(&self) -> Vec<core::Service> {
        let services = self.0.iter().filter(|one| one.kind.plural == "services");
        services.filter_map(|one| serde_json::from_value(one.object.clone()).ok()).collect()
    }
}

/// Builds the sandbox and container configurations for a pod. An error is an acceptable result for an extreme pod.
fn specs(pod: &core::Pod, scene: &ExtremeObjects) -> Vec<ContainerConfig> {
    let node = NodeResourceAmounts { cpu_millis: 2000, memory_bytes: 1 << 30, disk_bytes: 1 << 30 };
    let facts = DownwardApiValues { node, ..DownwardApiValues::default() };
    drop((security::admit(pod, true), PodResourceAllocation::from_pod(pod)));
    drop((dns::hosts_file(pod, &[[10, 1, 0, 5].into()], true, ""), dns::resolv_conf(pod, "", None, "")));
    let container = |desired: &core::Container| {
        let place = container::ContainerCreateContext {
            hash: "abcd",
            sandbox_id: "0",
            target_id: None,
            attempt: 0,
            back_off_step: 0,
            node_memory_bytes: 1 << 30,
            mounts: Vec::new(),
            security: security::SecurityContextInputs { image_user: "1000", ..Default::default() },
        };
        let environment = env::build(pod, desired, &facts, &Default::default(), scene).ok()?;
        container::container_config(pod, desired, place, &environment, scene).ok()
    };
    let network = Some(crate::runtime::SandboxNetwork { bridge: "bridge".into(), address: [10, 1, 0, 5].into() });
    let sandbox = container::sandbox_config("abcd", pod, network, 0, scene);
    let sandbox =
        sandbox.map(|sandbox| ContainerConfig { name: sandbox.name, labels: sandbox.labels, ..Default::default() });
    sandbox.into_iter().chain(security::containers(pod).filter_map(container)).collect()
}

fn created(index: usize, spec: &ContainerConfig, state: RuntimeContainerState) -> RuntimeContainer {
    RuntimeContainer {
        id: index.to_string(),
        name: spec.name.clone(),
        labels: spec.labels.clone(),
        state,
        exit_code: 1,
        oom_killed: false,
        error: String::new(),
        created: NOW,
        started: Some(NOW),
        finished: (state == RuntimeContainerState::Exited).then_some(NOW),
        image: spec.image.clone(),
        image_id: String::new(),
        stop_signal: String::new(),
    }
}

fn plan_and_report(pod: &core::Pod, containers: &[RuntimeContainer]) {
    let grace_seconds = pod.metadata.deletion_grace_period_seconds.unwrap_or_else(|| roles::grace_seconds(pod));
    let memory = &PodWorkerState::default();
    let checkpoint = PodCheckpoint::default();
    let empty = &BTreeMap::new();
    let previous = pod.status.as_ref();
    let begun = previous.and_then(|status| status.start_time.as_ref()).map_or(NOW, |start| start.0);
    for order in [PodGoal::Run, PodGoal::Stop { grace_seconds, since: NOW }] {
        plan::compute_pod_actions(&PlanInputs {
            pod: Some(pod),
            desired_state: order,
            containers,
            worker_state: memory,
            progress: checkpoint.progress(),
            start_time: begun,
            now: NOW,
        });
        status::generate_pod_status(&status::PodStatusInputs {
            runtime: &crate::runtime::docker::PROFILE,
            pod,
            desired_state: order,
            containers,
            worker_state: memory,
            progress: checkpoint.progress(),
            messages: empty,
            digests: empty,
            previous,
            pod_ips: Vec::new(),
            host_ips: Vec::new(),
            now: NOW,
        });
    }
}

#[test]
fn extreme_pods_stay_within_their_budget() {
    for seed in extreme::seeds(0..4) {
        let scene = ExtremeObjects(extreme::scene_of(seed, &["pods", "configmaps", "secrets", "services"]));
        for object in scene.0.iter().filter(|one| one.kind.plural == "pods") {
            let pod: core::Pod =
                serde_json::from_value(object.object.clone()).unwrap_or_else(|e| panic!("{object}: {e}"));
            budget::within_budget(object, || {
                let specs = specs(&pod, &scene);
                plan_and_report(&pod, &[]);
                for state in [RuntimeContainerState::Running, RuntimeContainerState::Exited] {
                    let state_of = |index| if index == 0 { RuntimeContainerState::Running } else { state };
                    let containers =
                        specs.iter().enumerate().map(|(index, spec)| created(index, spec, state_of(index)));
                    plan_and_report(&pod, &Vec::from_iter(containers));
                }
            });
        }
    }
}
