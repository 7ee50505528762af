//! Volumes that hactl makes for claims: directories, and volumes of Docker's drivers. Here only the objects: a node makes the thing
//! itself when a pod first needs it.
//!
//! ```text
//! claim ─▶ volume, kept for it ─▶ bound … claim gone ─(policy Delete)─▶ volume deleted, labelled for a node ─▶ data removed ─▶ gone
//! ```
//!
//! **Invariant:** data is removed only of a volume that was made here, whose policy is Delete and whose claim is gone; never for
//! something that is absent.

use objects::kinds::{LOCAL_DRIVER, RECLAIM};
use objects::{meta, quantity};
use serde_json::{Value, json};
use state::{Command, Expect, Key, Record, State};

use crate::storage::{self, SELECTED_NODE, VOLUMES};
use crate::{Context, emit, json, placement, record};

const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// The parameter of a class whose driver shows the same volume on every node.
const SHARED: &str = "shared";

/// Of the volume for the claim of this uid.
pub fn name(claim: &str) -> String {
    format!("pvc-{claim}")
}

fn ready_nodes(root: &State) -> impl Iterator<Item = (&Key, &std::sync::Arc<Record>)> {
    root.list("", "nodes", None).filter(|(_, node)| emit::is_ready(node))
}

/// # Errors
/// Why there can be none now.
pub fn make(root: &State, (key, claim): (&Key, &Value), class: &Value, cx: &mut Context) -> Result<Command, String> {
    let name = name(meta::uid(claim));
    let node = match meta::annotation(claim, SELECTED_NODE) {
        "" => {
            let open =
                |node: &Record| placement::taints(node).is_empty() && storage::makes_on(class, &node.header.labels);
            let nodes = ready_nodes(root).filter(|(_, node)| open(node)).map(|(key, _)| key.name.as_str());
            nodes.max_by_key(|node| json::fnv32(format!("{node}{name}").as_bytes())).ok_or("no node is there for it")?
        }
        node => node,
    };
    let mut attributes = meta::strings(class, &["parameters"]);
    let is_shared =
        attributes.remove(SHARED).is_some_and(|shared| shared == "true") && class["provisioner"] != LOCAL_DRIVER;
    attributes.values_mut().for_each(|value| *value = value.replace("${pv.name}", &name));
    let mut volume = volume(claim, class);
    json::set_entry(&mut volume, "metadata.annotations", SELECTED_NODE, node.into());
    if !attributes.is_empty() {
        json::set(&mut volume, "spec.csi.volumeAttributes", json!(attributes));
    }
    if !is_shared {
        json::set(&mut volume, "spec.nodeAffinity.required", placement::only(node));
    }
    let mut command = emit::create(root, "", VOLUMES, volume, cx)?;
    command.expects.push(Expect::uid(key.clone(), meta::uid(claim)));
    Ok(command)
}

/// What the volumes of all provisioners have.
pub fn volume(claim: &Value, class: &Value) -> Value {
    let name = name(meta::uid(claim));
    json!({
        "metadata": {"name": name, "annotations": {PROVISIONED_BY: class["provisioner"]}},
        "spec": {
            "accessModes": claim["spec"]["accessModes"],
            "capacity": {"storage": claim["spec"]["resources"]["requests"]["storage"]},
            "claimRef": storage::reference(claim),
            "csi": {"driver": class["provisioner"], "volumeHandle": name},
            "persistentVolumeReclaimPolicy": class["reclaimPolicy"],
            "storageClassName": meta::name(class),
        },
    })
}

/// Who made it; "" for one made by hand.
pub fn maker(volume: &Value) -> &str {
    meta::annotation(volume, PROVISIONED_BY)
}

/// Gives a claim that asks for more what it asks for: sizes are counted by quotas, and bound nothing on the disk.
pub fn expand((key, present): (&Key, &Record), volume: (&Key, &Record)) -> Option<Command> {
    let (mut claim, mut object) = (record::parse(present), record::parse(volume.1));
    let asked = json::text(&claim, "spec.resources.requests.storage");
    if storage::is_ours(maker(&object))
        && quantity::value(asked) > quantity::value(json::text(&object, "spec.capacity.storage"))
    {
        json::set(&mut object, "spec.capacity.storage", asked.into());
    }
    json::set(&mut claim, "status.capacity", object["spec"]["capacity"].clone());
    Some(emit::told(emit::update(key, present, &claim)?, emit::update(volume.0, volume.1, &object)))
}

/// Tells a node to remove the data of a volume whose claim is gone. If the node has left, its data stays on its disk.
pub fn reclaim(root: &State, (key, present): (&Key, &Record), mut volume: Value, cx: &Context) -> Option<Command> {
    let home = Key::node(meta::annotation(&volume, SELECTED_NODE));
    let (node_key, node) = match (root.get(&home), volume["spec"]["nodeAffinity"].is_null()) {
        (Some(node), is_shared) if !is_shared || emit::is_ready(node) => (&home, node),
        (_, true) => ready_nodes(root).next()?,
        (_, false) => {
            return emit::delete(key, present, cx)
                .or_else(|| emit::drop_finalizer(key, present, storage::VOLUME_PROTECTION));
        }
    };
    if present.header.deletion_ms == 0 {
        emit::kind("", VOLUMES)?.mark_deleted(&mut volume, cx.now, None);
    }
    json::set(&mut volume, "status.phase", "Released".into());
    json::set_entry(&mut volume, "metadata.labels", RECLAIM, node.header.uid.as_str().into());
    // A node's session watches its Node, not all volumes.
    let mut woken = record::parse(node);
    json::set_entry(&mut woken, "metadata.annotations", RECLAIM, key.name.as_str().into());
    Some(emit::told(emit::update(key, present, &volume)?, emit::update(node_key, node, &woken)))
}
