//! Reports the volumes whose storage or driver does not respond, as problems of the node and in Events of their pods.
//!
//! **Invariants:** it only reports, so the node stays Ready and no pod is stopped. A pod's Event has the text of the
//! node's problem, which is how the masters' diagnosis connects the two.

mod mounts;
mod probe;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use objects::typed::text;
use problem::{Code, Problem};
use rpc::node_problems::{NodeCheck, NodeProblemRegistry};
use tokio::time::{Instant, sleep};

use self::mounts::{Backend, MountTable};
pub use self::probe::require_response;
use crate::client::events::EventRecorder;
use crate::spec::podspec;
use crate::util::blocking;
use crate::volumes::error::VolumeError;
use crate::volumes::manager::{VolumeManager, pod_volumes};
use crate::volumes::plugins::BoundVolume;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// A driver is stalled if it completes no call about a volume in this time. Formatting a disk can take a minute.
const DRIVER_STALL_LIMIT: Duration = Duration::from_secs(120);
/// Interval at which a pod's Event is repeated, because Events expire and can be lost.
const EVENT_INTERVAL: Duration = Duration::from_secs(120);
/// Maximum number of problems, which leaves room for the node's others. Further volumes get only Events.
const MAX_PROBLEMS: usize = 16;
const REMEDY: &str = "Repair the storage, its driver or the network to it; `dmesg` on the node may name the cause. \
                      The pods continue when it responds";

/// One volume of one pod.
struct VolumeUse {
    pod: Arc<core::Pod>,
    /// The message of its problem, which the pods of one claim share.
    message: String,
    backend: Option<Backend>,
    /// The time for which its driver has owed a result.
    driver_wait: Option<Duration>,
}

impl VolumeUse {
    /// Returns the volume if it is stalled, with the time in Unix seconds since which it is known to be.
    async fn check(self) -> Option<(Self, i64)> {
        let mut waited = self.driver_wait.filter(|waited| *waited >= DRIVER_STALL_LIMIT);
        if waited.is_none() && probe::is_stalled(self.backend.as_ref()?).await {
            waited = Some(probe::STALL_LIMIT);
        }
        Some((self, Timestamp::now().as_second().saturating_sub_unsigned(waited?.as_secs())))
    }
}

/// A stalled volume.
struct Stall {
    problem: Problem,
    /// The time of the last Event of each pod, by its UID.
    notified: BTreeMap<String, Instant>,
}

/// The stalled volumes, by the message of their problem.
#[derive(Default)]
struct Stalls(BTreeMap<String, Stall>);

impl Stalls {
    /// Replaces the stalls and their problems. Returns the pods that are due an Event, each with its message.
    fn update(
        &mut self,
        found: Vec<(VolumeUse, i64)>,
        problems: &NodeProblemRegistry,
    ) -> Vec<(Arc<core::Pod>, String)> {
        let mut previous = std::mem::take(&mut self.0);
        let mut events = Vec::new();
        for (VolumeUse { pod, message, .. }, since) in found {
            let problem = Problem::new(Code::VolumeStalled, message.as_str(), REMEDY).since(since);
            let known = previous.remove(&message).unwrap_or(Stall { problem, notified: BTreeMap::new() });
            let stall = self.0.entry(message).or_insert(known);
            stall.notified.retain(|_, at| at.elapsed() < EVENT_INTERVAL);
            if !stall.notified.contains_key(podspec::uid(&pod)) {
                stall.notified.insert(podspec::uid(&pod).to_owned(), Instant::now());
                events.push((pod, stall.problem.to_string()));
            }
        }

        // Numbered subjects also clear what a failed run of this task has left.
        let mut stalls = self.0.values();
        for number in 0..MAX_PROBLEMS {
            let subject = problems.about(&number.to_string());
            match stalls.next() {
                Some(stall) => subject.raise(NodeCheck::Storage, stall.problem.clone()),
                None => subject.clear(NodeCheck::Storage),
            }
        }
        events
    }
}

/// Checks the volumes of the node's pods regularly. Never returns.
pub async fn run(volumes: Arc<VolumeManager>, recorder: Arc<EventRecorder>, problems: NodeProblemRegistry) {
    let mut stalls = Stalls::default();
    loop {
        sleep(CHECK_INTERVAL).await;
        match find_stalled(volumes.clone()).await {
            Ok(found) => {
                for (pod, message) in stalls.update(found, &problems) {
                    recorder.record_pod_event(&pod, None, "Warning", Code::VolumeStalled.as_str(), &message);
                }
            }
            Err(error) => tracing::warn!(%error, "failed to check whether the volumes respond"),
        }
    }
}

async fn find_stalled(volumes: Arc<VolumeManager>) -> Result<Vec<(VolumeUse, i64)>, VolumeError> {
    let all = blocking::call(move || list(&volumes)).await??;
    let checks = Vec::from_iter(all.into_iter().map(VolumeUse::check));
    let results = futures::future::join_all(checks).await;
    Ok(results.into_iter().flatten().collect())
}

/// Lists the claims, inline volumes and host paths of the node's pods. Blocks.
fn list(volumes: &VolumeManager) -> Result<Vec<VolumeUse>, VolumeError> {
    let table = MountTable::read()?;
    // The node's own disk has its own check.
    let node_disk = table.backend(&volumes.data_dir);
    let mut all = Vec::new();
    for object in volumes.store.pods() {
        // The pod manager reports a pod that cannot be read, and the pod's worker an unbound claim.
        let Ok(pod) = object.decode::<core::Pod>().map(Arc::new) else { continue };
        for volume in pod_volumes(&pod) {
            let Ok(bound) = BoundVolume::resolve(&volumes.store, &pod, volume) else { continue };
            let (name, path) = match (&bound, &volume.host_path) {
                (Some(bound), _) => (describe(bound), volumes.pod_dir(&object.uid).volume(&volume.name)),
                (None, Some(host)) if !volumes.store.pod_checkpoint(&object.uid).finished => {
                    (format!("hostPath {}", host.path), PathBuf::from(&host.path))
                }
                (None, _) => continue,
            };
            all.push(VolumeUse {
                pod: pod.clone(),
                message: format!("{name} does not respond"),
                backend: table.backend(&path).filter(|backend| Some(backend) != node_disk.as_ref()),
                driver_wait: bound.and_then(|bound| volumes.plugin(&bound.spec)?.driver_wait(&bound.spec)),
            });
        }
    }
    Ok(all)
}

/// Names a volume, its claim or pod, and its server or driver.
fn describe(volume: &BoundVolume) -> String {
    let namespace = podspec::namespace(&volume.pod);
    let owner = match &volume.claim {
        Some(claim) => format!("claim {namespace}/{claim}"),
        None => format!("pod {namespace}/{}", podspec::name(&volume.pod)),
    };
    let provider = match (&volume.spec.nfs, &volume.spec.csi) {
        (Some(nfs), _) => format!(" (NFS server {})", nfs.server),
        (None, Some(csi)) => format!(" (driver {})", csi.driver),
        (None, None) => String::new(),
    };
    format!("volume {} of {owner}{provider}", text(&volume.metadata.name))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn volume(uid: &str, message: &str) -> VolumeUse {
        let pod = Arc::new(serde_json::from_value(json!({"metadata": {"uid": uid}})).expect("a pod"));
        VolumeUse { pod, message: message.to_owned(), backend: None, driver_wait: None }
    }

    #[tokio::test(start_paused = true)]
    async fn a_volume_has_one_problem_until_it_recovers() {
        let problems = NodeProblemRegistry::default();
        let raised = || Vec::from_iter(problems.current().iter().map(|(_, problem)| (problem.code, problem.since)));
        let shared = |since: i64| vec![(volume("a", "data"), since), (volume("b", "data"), since)];
        let mut stalls = Stalls::default();
        assert_eq!(stalls.update(shared(1), &problems).len(), 2);
        assert_eq!(stalls.update(shared(2), &problems).len(), 0);
        tokio::time::advance(EVENT_INTERVAL).await;
        assert_eq!(stalls.update(shared(3), &problems).len(), 2);
        assert_eq!(raised(), [(Code::VolumeStalled, Some(1))]);

        let many = (0..100_i64).map(|number| (volume("a", &number.to_string()), number));
        assert_eq!(stalls.update(many.collect(), &problems).len(), 100);
        assert_eq!(raised().len(), MAX_PROBLEMS);
        stalls.update(Vec::new(), &problems);
        assert!(raised().is_empty());
    }

    #[tokio::test]
    async fn a_slow_driver_is_not_stalled() {
        let check = |waited| VolumeUse { driver_wait: Some(waited), ..volume("a", "data") }.check();
        assert!(check(DRIVER_STALL_LIMIT / 2).await.is_none());
        assert!(check(DRIVER_STALL_LIMIT).await.is_some());
    }
}
