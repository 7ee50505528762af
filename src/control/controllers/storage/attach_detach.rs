//! The attach/detach controller. It creates and deletes the VolumeAttachments of CSI volumes, which the attacher of
//! their driver carries out. Counterpart of `pkg/controller/volume/attachdetach`.
//!
//! ```text
//! PersistentVolume: a pod on a node uses it ─▶ VolumeAttachment created
//! VolumeAttachment: no pod uses it, and the node has unmounted it ─▶ deleted
//! Node:             its attached volumes ─▶ status.volumesAttached
//! ```
//!
//! **Invariant:** a volume stays attached while a pod on its node may run. After that, one that the Node lists in
//! `status.volumesInUse` is detached only if its pod is fenced, if the Node is out of service or deleted, or if the
//! Node is not Ready and this leader has waited for six minutes. A node learns of an attachment only after it has
//! listed the volume.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::{AttachedVolume, Node};
use objects::typed::{self, DecodeError, PartialObjectMetadata, items};
use serde_json::json;
use state::resource::{CLAIMS, CSI_DRIVERS, NODES, PODS, VOLUME_ATTACHMENTS, VOLUMES};
use state::{ChangeEvent, Key, Precondition, Record, Resource, State};

use crate::context::TimerClock;
use crate::controllers::keys_of;
use crate::failover::health::taints::{OUT_OF_SERVICE, is_out_of_service};
use crate::failover::timing::{self, MAX_UNMOUNT_WAIT};
use crate::object::event::{self, EventSpec, EventType};
use crate::object::header::{AttachmentHeader, NodeHeader, PodHeader, VolumeHeader};
use crate::object::{query, record, write};
use crate::storage;
use crate::storage::csi::{self, CONTROLLER_MANAGED, CsiVolume};
use crate::timers::monotonic::Timers;
use crate::{Controller, ReconcileContext, ReconcilePlan};

const COMPONENT: &str = "attachdetach-controller";
const FAILED: (EventType, &str) = (EventType::Warning, "FailedAttachVolume");
/// Interval at which a volume is checked while it waits for a detachment, which may be that of another
/// PersistentVolume with the same handle.
const DETACH_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of pods per volume and node that get an Event about the attachment.
const MAX_NOTIFIED_PODS: usize = 16;

/// The controller that attaches CSI volumes to the nodes of their pods.
pub const CONTROLLER: Controller = Controller {
    name: "attach-detach",
    watches: &[PODS, NODES, CLAIMS, VOLUMES, VOLUME_ATTACHMENTS, CSI_DRIVERS],
    keys,
    reconcile,
    resync: |state| {
        let volumes = state.list(VOLUMES, None).filter(|(_, volume)| csi::has_external_driver(volume));
        let nodes = state.list(NODES, None).filter(|(_, node)| may_be_managed(node));
        let keys = volumes.chain(nodes).map(|(key, _)| key.clone());
        keys.chain(keys_of(state, VOLUME_ATTACHMENTS)).collect()
    },
};

/// Returns whether a Node may have the annotation [`CONTROLLER_MANAGED`], without decoding it.
fn may_be_managed(node: &Record) -> bool {
    str::from_utf8(&node.body).is_ok_and(|body| body.contains(CONTROLLER_MANAGED))
}

fn is_managed(node: &Record) -> Result<bool, DecodeError> {
    Ok(typed::annotation(&record::decode::<PartialObjectMetadata>(node)?.metadata, CONTROLLER_MANAGED).is_some())
}

fn keys(state: &State, event: &ChangeEvent) -> Vec<Key> {
    let key = &event.key;
    let records = [&event.old, &event.new].into_iter().flatten();
    let mut found = Vec::new();
    let mut volumes = BTreeSet::new();
    match Resource::of(key) {
        PODS if query::changes(event, |pod| {
            (&pod.header.node, PodHeader::new(pod).is_finished(), PodHeader::new(pod).is_fenced())
        }) =>
        {
            let claims = records.flat_map(|pod| storage::claims_of(&key.namespace, pod));
            volumes.extend(claims.filter_map(|claim| storage::volume_of(state.get(&claim)?)));
        }
        PODS => {}
        NODES if query::changes(event, |node| (is_out_of_service(node), may_be_managed(node))) => {
            volumes = csi::volumes_on_node(state, &key.name);
            found.extend(csi::attachments_of_node(state, &key.name).into_iter().map(|(key, _)| key.clone()));
            if !found.is_empty() {
                found.push(key.clone());
            }
        }
        NODES => {
            let attachments = csi::attachments_of_node(state, &key.name);
            let used = if attachments.is_empty() { BTreeSet::new() } else { csi::volumes_on_node(state, &key.name) };
            let unused = attachments.into_iter().filter(|(_, attachment)| !used.contains(&volume_of(attachment)));
            found.extend(unused.map(|(key, _)| key.clone()));
        }
        CLAIMS if query::changes(event, storage::volume_of) => {
            volumes.extend(records.filter_map(|claim| storage::volume_of(claim)));
        }
        CLAIMS => {}
        VOLUMES => volumes.extend([key.clone()]),
        VOLUME_ATTACHMENTS => {
            for attachment in records {
                found.extend([key.clone(), volume_of(attachment), Key::node(AttachmentHeader::new(attachment).node())]);
            }
        }
        _ => {
            let of_driver = |volume: &Record| ["", key.name.as_str()].contains(&VolumeHeader::new(volume).driver());
            volumes.extend(state.list(VOLUMES, None).filter(|(_, one)| of_driver(one)).map(|(key, _)| key.clone()));
        }
    }
    for volume in
        volumes.into_iter().filter(|key| state.get(key).is_some_and(|volume| csi::has_external_driver(volume)))
    {
        found.extend(csi::attachments_of_volume(state, &volume.name).into_iter().map(|(key, _)| key.clone()));
        found.push(volume);
    }
    found
}

fn volume_of(attachment: &Record) -> Key {
    storage::volume_key(AttachmentHeader::new(attachment).volume_name())
}

fn read_volume(state: &State, key: &Key) -> Result<Option<CsiVolume>, DecodeError> {
    state.get(key).map_or(Ok(None), |volume| CsiVolume::from_record(volume))
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    match (Resource::of(key), state.get(key)) {
        (VOLUMES, Some(current)) => attach(state, key, current, &mut plan, cx)?,
        (NODES, Some(current)) => report_attached(state, key, current, &mut plan, cx)?,
        (VOLUMES | NODES, None) => {}
        (_, current) => {
            let mut timers = Timers::load(key, cx);
            if let Some(current) = current {
                detach(state, key, current, &mut timers, &mut plan, cx)?;
            }
            timers.save(key);
        }
    }
    Ok(plan)
}

/// Attaches a PersistentVolume to the nodes of its pods, and tells pending pods how that went.
fn attach(
    state: &State,
    key: &Key,
    current: &Record,
    plan: &mut ReconcilePlan,
    cx: &mut ReconcileContext,
) -> Result<(), DecodeError> {
    let Some(volume) = CsiVolume::from_record(current)?.filter(|one| one.requires_attach(state)) else { return Ok(()) };
    let is_bound = |claim: &&Key| state.get(claim).and_then(|claim| storage::volume_of(claim)).as_ref() == Some(key);
    let Some(claim) = state.by_uid(&volume.claim_uid).filter(is_bound) else { return Ok(()) };
    let mut pods = BTreeMap::<&str, Vec<(&Key, &Record)>>::new();
    for (pod_key, pod) in storage::pods_using(state, claim) {
        pods.entry(&pod.header.node).or_default().push((pod_key, pod.as_ref()));
    }
    let attachments = csi::attachments_of_volume(state, &key.name);
    let mut holder = attachments.first().map(|(_, attachment)| AttachmentHeader::new(attachment).node());
    // A volume whose attachment was deleted returns to the node that has mounted it.
    let mut nodes = Vec::from_iter(&pods);
    nodes.sort_by_key(|(_, users)| users.iter().all(|(_, pod)| PodHeader::new(pod).is_pending()));
    for (&node, users) in nodes {
        let attachment_key = volume.attachment_key(node);
        let subject = format!("for volume {:?}", key.name);
        let mut since = u64::MAX;
        let ((event_type, reason), message) = match (state.get(&attachment_key), holder) {
            (Some(attachment), _) if attachment.header.deletion_ms != 0 => {
                plan.requeue_after(DETACH_POLL_INTERVAL);
                continue;
            }
            (Some(attachment), _) if AttachmentHeader::new(attachment).is_usable() => {
                since = attachment.created;
                ((EventType::Normal, "SuccessfulAttachVolume"), format!("AttachVolume.Attach succeeded {subject} "))
            }
            (Some(attachment), _) => {
                // An unreadable attachment must not hold up the other nodes.
                let error = csi::attachment_error(attachment).unwrap_or_default();
                if error.is_empty() {
                    continue;
                }
                (FAILED, format!("AttachVolume.Attach failed {subject} : {error}"))
            }
            // Storage systems release the volume of a terminating pod by deleting its attachment.
            (None, _)
                if users.iter().all(|(_, pod)| pod.header.deletion_ms != 0 || PodHeader::new(pod).is_fenced()) =>
            {
                continue;
            }
            (None, _) if !accepts_attachments(state, node)? => continue,
            (None, Some(holder)) if !volume.allows_multi_attach => {
                let blocking = pods.get(holder).into_iter().flatten().take(MAX_NOTIFIED_PODS);
                let cause = match Vec::from_iter(blocking.map(|(pod, _)| pod.name.as_str())).join(", ").as_str() {
                    "" => "Volume is already exclusively attached to one node and can't be attached to another".into(),
                    names => format!("Volume is already used by pod(s) {names}"),
                };
                (FAILED, format!("Multi-Attach error {subject} {cause}"))
            }
            (None, _) => {
                let source = json!({"persistentVolumeName": key.name});
                let spec = json!({"attacher": volume.driver, "nodeName": node, "source": source});
                plan.create(VOLUME_ATTACHMENTS, json!({"metadata": {"name": attachment_key.name}, "spec": spec}), cx);
                holder = Some(node);
                continue;
            }
        };
        let spec = EventSpec { component: COMPONENT, event_type, reason, message: &message };
        // A pod that came after the attachment did not wait for it.
        let waiting = users.iter().filter(|(_, pod)| PodHeader::new(pod).is_pending() && pod.created <= since);
        for (pod_key, pod) in waiting.take(MAX_NOTIFIED_PODS) {
            let Some(pod) = event::subject(pod_key, pod, cx) else { continue };
            plan.writes.extend(event::record_event_once(state, &pod, &spec, cx));
        }
    }
    Ok(())
}

fn accepts_attachments(state: &State, node: &str) -> Result<bool, DecodeError> {
    state.get(&Key::node(node)).filter(|node| !is_out_of_service(node)).map_or(Ok(false), |node| is_managed(node))
}

/// Deletes a VolumeAttachment that its node no longer needs. One that a client has created under another name stays.
fn detach(
    state: &State,
    key: &Key,
    current: &Record,
    timers: &mut Timers,
    plan: &mut ReconcilePlan,
    cx: &mut ReconcileContext,
) -> Result<(), DecodeError> {
    let node_key = Key::node(AttachmentHeader::new(current).node());
    let volume = read_volume(state, &volume_of(current))?;
    let Some(volume) = volume.filter(|volume| volume.attachment_key(&node_key.name) == *key) else { return Ok(()) };
    // This also holds without a Node, which an at-most-once pod outlives until it is fenced.
    if includes(state, &csi::volumes_on_node(state, &node_key.name), current, &volume)? {
        return Ok(());
    }

    let precondition = match state.get(&node_key) {
        None => Precondition::absent(node_key),
        Some(node) => {
            let header = NodeHeader::new(node);
            let is_released = header.has_taint(OUT_OF_SERVICE)
                || includes(state, &csi::fenced_volumes(state, &node_key.name), current, &volume)?
                || !is_in_use(node, &volume)?;
            let is_healthy = header.is_ready() || header.is_status_late();
            if !is_released && (!is_unmount_overdue(state, current, timers, plan, cx) || is_healthy) {
                return Ok(());
            }
            Precondition::revision(node_key, node.revision)
        }
    };

    if let Some(deletion) = write::delete(key, current, cx) {
        plan.writes.push(deletion.require(precondition));
    }
    Ok(())
}

/// Returns whether a Node lists a volume in `status.volumesInUse`.
fn is_in_use(node: &Record, volume: &CsiVolume) -> Result<bool, DecodeError> {
    let status = record::decode::<Node>(node)?.status.unwrap_or_default();
    Ok(items(&status.volumes_in_use).contains(&volume.unique_name()))
}

/// Runs the timer of an unused attachment, and returns whether it has expired. Each term starts it again, because a
/// pod may have used the volume in between.
fn is_unmount_overdue(
    state: &State,
    attachment: &Record,
    timers: &mut Timers,
    plan: &mut ReconcilePlan,
    cx: &ReconcileContext,
) -> bool {
    // No object records when the last pod left, so only a monotonic timer can tell.
    if matches!(cx.timers, TimerClock::Wall) {
        return false;
    }
    let name = format!("{}/term-{}", attachment.header.uid, state.applied().term);
    let since_ms = timers.first_seen_ms(&name, attachment.header.creation_ms);
    plan.is_due(timing::after(since_ms, MAX_UNMOUNT_WAIT), cx)
}

/// Returns whether the PersistentVolumes `used` include that of an attachment, or another with the same handle.
fn includes(state: &State, used: &BTreeSet<Key>, attachment: &Record, volume: &CsiVolume) -> Result<bool, DecodeError> {
    if used.contains(&volume_of(attachment)) {
        return Ok(true);
    }
    for other in used {
        if read_volume(state, other)?.is_some_and(|other| other.unique_name() == volume.unique_name()) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Sets a Node's `status.volumesAttached`.
fn report_attached(
    state: &State,
    key: &Key,
    current: &Record,
    plan: &mut ReconcilePlan,
    cx: &mut ReconcileContext,
) -> Result<(), DecodeError> {
    let mut names = BTreeSet::new();
    for (_, attachment) in csi::attachments_of_node(state, &key.name) {
        if AttachmentHeader::new(attachment).is_usable() {
            names.extend(read_volume(state, &volume_of(attachment))?.map(|volume| volume.unique_name()));
        }
    }

    let mut node = record::read::<Node>(current)?;
    let listed = node.status.iter().flat_map(|status| items(&status.volumes_attached));
    if listed.map(|volume| &volume.name).eq(&names) || !is_managed(current)? {
        return Ok(());
    }

    let attached = Vec::from_iter(names.into_iter().map(|name| AttachedVolume { name, device_path: String::new() }));
    let status = node.edit().status.get_or_insert_default();
    status.volumes_attached = if attached.is_empty() { None } else { Some(attached) };
    plan.update_status(key, current, &node.into_json(), cx);
    Ok(())
}
