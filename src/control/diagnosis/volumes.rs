//! Finds what the attachable volumes of a pod wait for: another node, or their driver.
//!
//! **Invariant:** the out-of-service taint is recommended only with its precondition, and never for a node whose pods
//! may still serve.

use objects::kinds::ATTACHED;
use objects::typed::{self, PartialObjectMetadata};
use problem::Code;
use problem::Severity::Notice;
use state::{Key, Record};

use super::{CONTROLLER_GRACE_MS, Cause, Cluster, kinds, worst};
use crate::failover::health::taints::OUT_OF_SERVICE;
use crate::object::header::{AttachmentHeader, NodeHeader};
use crate::object::record;
use crate::storage;
use crate::storage::csi::{self, CsiVolume};

/// Returns the worst wait among the claims of a bound pod. An ordinary handover is a notice.
pub(super) fn cause(cluster: &Cluster<'_>, key: &Key, pod: &Record) -> Option<Cause> {
    worst(storage::claims_of(&key.namespace, pod).filter_map(|claim| of_claim(cluster, &claim, pod)))
}

/// Unreadable objects explain nothing here. They are problems of their own in the status.
fn of_claim(cluster: &Cluster<'_>, claim: &Key, pod: &Record) -> Option<Cause> {
    let state = cluster.state;
    let volume_key = storage::volume_of(state.get(claim)?)?;
    let stored = state.get(&volume_key)?;
    if !cluster.budget.spend(claim, stored.body.len()) {
        return None;
    }

    let Some(volume) = CsiVolume::from_record(stored).ok()? else {
        let disk = record::decode_or_skip::<PartialObjectMetadata>(stored)?;
        let (holder, _) = typed::annotation(&disk.metadata, ATTACHED)?.split_once(' ')?;
        return held_by(cluster, claim, pod, holder, "when the cloud reports that the machine has stopped");
    };
    let own = volume.attachment_key(&pod.header.node);
    if let Some(attachment) = state.get(&own) {
        return awaits_driver(cluster, claim, &own, attachment);
    }
    if volume.allows_multi_attach {
        return None;
    }

    let (key, attachment) = csi::attachments_of_volume(state, &volume_key.name).into_iter().next()?;
    if attachment.header.deletion_ms != 0 {
        return awaits_driver(cluster, claim, key, attachment);
    }
    held_by(
        cluster,
        claim,
        pod,
        AttachmentHeader::new(attachment).node(),
        "six minutes after its last pod there has gone",
    )
}

/// Explains a volume that is attached to `holder`. The clause `release` says when it leaves a failed node by itself.
fn held_by(cluster: &Cluster<'_>, claim: &Key, pod: &Record, holder: &str, release: &str) -> Option<Cause> {
    if holder == pod.header.node {
        return None;
    }
    let node = NodeHeader::new(cluster.state.get(&Key::node(holder))?);
    let name = kinds::word(holder);
    let message = format!("Claim {} waits for node {name} to unmount its volume", claim.name);
    if node.is_ready() {
        let remedy = format!("Repair the driver or the storage there. `kubectl describe node {name}` shows its state");
        let cause = Cause::new(Code::VolumeInUse, message, remedy);
        let is_late = cluster.elapsed_ms(pod.header.creation_ms) > CONTROLLER_GRACE_MS;
        return Some(if is_late { cause } else { cause.with_severity(Notice) });
    }

    let remedy = if node.pods_unreachable_since_ms().is_some() || cluster.state.on_node(holder).next().is_none() {
        format!(
            "Bring the node back. Or, only if the machine is really off (otherwise two pods may write the same data), \
             run `kubectl taint node {name} {OUT_OF_SERVICE}=nodeshutdown:NoExecute`"
        )
    } else {
        format!("Repair the node, which may still write to the volume. `hactl why node/{name}` says how")
    };
    let message = format!("{message}. That node is not Ready, and the volume is detached {release}");
    Some(Cause::new(Code::VolumeInUse, message, remedy))
}

/// Explains a VolumeAttachment that its driver has yet to attach or detach.
fn awaits_driver(cluster: &Cluster<'_>, claim: &Key, key: &Key, attachment: &Record) -> Option<Cause> {
    let header = AttachmentHeader::new(attachment);
    if header.is_usable() || !cluster.budget.spend(claim, attachment.body.len()) {
        return None;
    }
    let action = if attachment.header.deletion_ms == 0 { "attach its volume to" } else { "detach its volume from" };
    let error = csi::attachment_error(attachment).ok()?;

    let message = format!(
        "Claim {} waits for driver {} to {action} node {}. {error}",
        claim.name,
        header.driver(),
        header.node()
    );
    let remedy = format!(
        "Check that the driver's controller runs, and read its log and `kubectl describe volumeattachment {}`",
        kinds::word(&key.name)
    );
    let cause = Cause::new(Code::AttachmentPending, message, remedy);
    let requested_ms = attachment.header.creation_ms.max(attachment.header.deletion_ms);
    let has_failed = !error.is_empty() || cluster.elapsed_ms(requested_ms) > CONTROLLER_GRACE_MS;
    Some(if has_failed { cause } else { cause.with_severity(Notice) })
}
