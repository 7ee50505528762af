//! A claim returns with its volume, if the data still exists.
//!
//! | The saved volume | The claim |
//! |---|---|
//! | exists, and is not being deleted | gets it. While the old claim is being deleted, the volume is retained first |
//! | is gone, but its node has the folder, or it was never provisioned for deletion | gets it, created again |
//! | is gone with its data | starts empty, and the plan says so |
//!
//! **Invariant:** a volume is offered to the claim's name only after every other claim of that name is gone, because
//! that one's deletion would reclaim it.

use objects::kinds::{LOCAL_DRIVER, RECLAIM, VOLUME_CREATED};
use objects::meta;
use serde_json::{Value, json};
use state::{Key, Record};

use super::configuration::{is_provisioned, manifest};
use super::planner::{Planner, awaited, path};
use super::{Action, Awaited, Stage, Step};
use crate::object::header::{ClaimHeader, PodHeader};
use crate::object::{json, record};
use crate::recovery::give_up::BINDING_ANNOTATIONS;
use crate::recovery::merge::live;
use crate::storage;

const POLICY: &str = "spec.persistentVolumeReclaimPolicy";
/// The annotation of a volume that an undo retains until its claim has returned.
const RETAINED: &str = "hactl.io/retained-for-undo";

/// Where the data of a saved claim is.
struct SavedVolume {
    key: Key,
    saved: Value,
    /// The volume, if it exists and is not being deleted.
    current: Option<Value>,
}

impl Planner<'_> {
    /// Returns whether a claim has been created again with another volume, while its saved data still exists.
    pub(super) fn is_displaced(&self, key: &Key, saved: &Record, current: &Record) -> bool {
        current.header.uid != saved.header.uid
            && ClaimHeader::new(current).volume_name() != ClaimHeader::new(saved).volume_name()
            && self.saved_volume(key, saved).is_some()
    }

    /// Returns the step that gives an existing claim the volume that it waits for, as after an interrupted undo.
    pub(super) fn return_volume(&self, key: &Key, saved: &Record, current: &Record) -> Option<Step> {
        let claim = ClaimHeader::new(current);
        if claim.is_bound() || claim.volume_name() != ClaimHeader::new(saved).volume_name() {
            return None;
        }
        let volume = self.saved_volume(key, saved)?;
        let holder = volume.current.as_ref().map(|current| json::text(current, "spec.claimRef.uid"));
        holder.is_none_or(|uid| !["", &current.header.uid].contains(&uid)).then(|| self.offer(volume, Vec::new()))
    }

    /// Completes the step that creates a claim, and returns it with those for its volume.
    pub(super) fn return_claim(&self, key: &Key, saved: &Record, mut step: Step) -> Vec<Step> {
        let now = self.facts.now.state;
        let saved_object = step.object.clone();
        copy_metadata(&mut step.object, &saved_object, &Value::Null);
        let volume = self.saved_volume(key, saved);
        let mut steps = Vec::from_iter(volume.as_ref().and_then(|volume| self.protect(key, volume)));

        let is_newer = live(now, key).is_some();
        let is_held = now.pods_with_claim(key).any(|(pod_key, pod)| {
            let is_leaving = live(now, pod_key).is_none() || self.is_collected(pod);
            !is_leaving && (is_newer || !PodHeader::new(pod).is_pending())
        });
        let obstacle = match now.get(key) {
            Some(_) if is_newer && !self.request.deletes_newer => {
                Some("a newer claim has its name; add --delete-newer to delete that one and get the saved data back")
            }
            Some(_) if is_held => Some("pods hold the claim of this name; scale their workload to 0, and undo again"),
            _ => None,
        };
        if let Some(obstacle) = obstacle {
            steps.push(Step { action: Action::Blocked, details: vec![obstacle.to_owned()], ..step });
            return steps;
        }
        if let Some(newer) = live(now, key) {
            steps.push(Step { stage: Stage::Obstacles, ..self.deletion(key, newer) });
        }

        match volume {
            Some(volume) => {
                step.details.push("with its data".to_owned());
                steps.push(self.offer(volume, step.awaits.clone()));
            }
            None if ClaimHeader::new(saved).volume_name().is_empty() => {}
            None if !ClaimHeader::new(saved).is_bound() => {
                step.details.push("without a volume, as it was then; an earlier snapshot may have that".to_owned());
            }
            None => {
                step.details.push("WITHOUT its data, which is gone: it starts empty".to_owned());
                json::remove(&mut step.object, "spec.volumeName");
            }
        }
        steps.push(step);
        steps
    }

    /// Returns the volume of a saved claim, unless its data is gone or belongs to another claim now.
    fn saved_volume(&self, claim_key: &Key, claim: &Record) -> Option<SavedVolume> {
        let key = storage::volume_of(claim)?;
        let mut saved = record::parse_or_skip(self.facts.saved.state.get(&key)?)?;
        if let Some(stored) = live(self.facts.now.state, &key) {
            let is_free = storage::claim_of(stored).is_none_or(|holder| holder == *claim_key);
            let current = record::parse_or_skip(stored)?;
            // An external provisioner is deleting it.
            let is_doomed = current["status"]["phase"] == "Released" && is_deleted_with_claim(&current);
            return (is_free && !is_doomed).then_some(SavedVolume { key, saved, current: Some(current) });
        }

        let is_lost = is_deleted_with_claim(&saved);
        if saved["spec"]["csi"]["driver"] != LOCAL_DRIVER {
            return (!is_lost).then_some(SavedVolume { key, saved, current: None });
        }
        let node = meta::annotation(&saved, storage::SELECTED_NODE);
        let has_folder = (self.facts.has_folder)(node, json::text(&saved, "spec.csi.volumeHandle"));
        if !has_folder || (is_lost && !self.facts.keeps_deleted_volumes) {
            return None;
        }
        // If the folder is erased meanwhile, the pod must not start on an empty one.
        json::set_entry(&mut saved, "metadata.annotations", VOLUME_CREATED, "true".into());
        Some(SavedVolume { key, saved, current: None })
    }

    /// Returns the step that keeps a volume from being deleted with a claim that is on its way out.
    fn protect(&self, claim: &Key, volume: &SavedVolume) -> Option<Step> {
        let current = volume.current.as_ref().filter(|current| is_deleted_with_claim(current))?;
        if json::text(current, "spec.claimRef.uid").is_empty() {
            return None;
        }
        Some(Step {
            stage: Stage::Obstacles,
            details: vec![format!("is retained, so that the data of {} is not deleted", claim.name)],
            object: json!({"metadata": {"annotations": {RETAINED: "true"}}, "spec": {"persistentVolumeReclaimPolicy": "Retain"}}),
            ..self.step(Action::Patch, &volume.key, current)
        })
    }

    /// Returns the step that reserves a volume for the name of its claim.
    fn offer(&self, volume: SavedVolume, mut awaits: Vec<Awaited>) -> Step {
        let SavedVolume { key, saved, current } = volume;
        let mut object = current.clone().unwrap_or_else(|| manifest(saved.clone()));
        if meta::remove(&mut object, &["metadata", "annotations", RETAINED]).is_some() {
            json::set(&mut object, POLICY, "Delete".into());
        }
        json::copy(&mut object, &saved, "spec.claimRef");
        release(&mut object);
        json::remove_entry(&mut object, "metadata.labels", RECLAIM);

        if current.is_none() {
            awaits.extend(self.facts.now.state.get(&key).map(|stored| awaited(path(&key, &saved), stored)));
        }
        let action = if current.is_some() { Action::Revert } else { Action::Create };
        let details = vec![format!("for the claim {}", json::text(&saved, "spec.claimRef.name"))];
        Step { object, awaits, details, ..self.step(action, &key, &saved) }
    }
}

/// Gives a claim the labels and annotations of `saved`, except that those about its binding are the ones of `current`.
pub(super) fn copy_metadata(claim: &mut Value, saved: &Value, current: &Value) {
    let is_binding = |(name, _): &(String, String)| BINDING_ANNOTATIONS.iter().any(|start| name.starts_with(start));
    let own = meta::annotations(saved).into_iter().filter(|annotation| !is_binding(annotation));
    let all = own.chain(meta::annotations(current).into_iter().filter(is_binding));
    json::set(claim, "metadata.annotations", all.collect());
    json::copy(claim, saved, "metadata.labels");
}

/// Makes a volume's claim reference match any claim of its name.
pub(super) fn release(volume: &mut Value) {
    json::remove(volume, "spec.claimRef.uid");
    json::remove(volume, "spec.claimRef.resourceVersion");
}

fn is_deleted_with_claim(volume: &Value) -> bool {
    is_provisioned(volume) && json::text(volume, POLICY) == "Delete"
}
