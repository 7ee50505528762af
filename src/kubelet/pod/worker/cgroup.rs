//! Tells the cgroup manager which cgroup the pod needs.

use std::collections::BTreeMap;

use super::PodWorkerContext;
use super::facts::PodFacts;
use super::observe::Observation;
use crate::cgroups::PodCgroup;
use crate::runtime::{RuntimeContainer, label};
use crate::spec::{podspec, resources};

/// Declares the pod's cgroup as its allocated resources require, or gives it up once the pod has finished and stopped.
pub fn sync(context: &PodWorkerContext, facts: &PodFacts, observed: &Observation) {
    let Some(pod) = &observed.pod else { return };
    if facts.checkpoint.finished && !observed.containers.iter().any(RuntimeContainer::is_running) {
        context.cgroups.release(&facts.uid);
        return;
    }

    let progress = facts.checkpoint.progress();
    let mut running = BTreeMap::new();
    for container in observed.containers.iter().filter(|container| container.is_running()) {
        if let Some(resources) = progress.resources(container) {
            running.insert(container.label(label::CONTAINER), resources);
        }
    }
    let cgroup = PodCgroup { qos_class: podspec::qos_class(pod), resources: resources::for_pod(pod, &running) };
    context.cgroups.declare(&facts.uid, cgroup);
}
