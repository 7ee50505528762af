//! The cloud's disks for claims: made in the zone of the first pod, attached where the pod is, grown, and deleted by policy.
//!
//! ```text
//! claim ─▶ disk ─▶ volume ─▶ attached, and the volume says where ─▶ the kubelet mounts it … no pod there ─▶ detached
//! ```
//!
//! **Invariant:** a disk is taken from a machine only when its node has said that it is not mounted, or the cloud or the
//! operator (with the out-of-service taint) that the machine has stopped. A volume names a device only while the disk is there.

use std::collections::BTreeMap;

use objects::kinds::{ATTACHED, CLOUD_DRIVER, disk_in_use};
use objects::{meta, quantity};
use serde_json::{Value, json};
use state::{Command, Key, Record, State};

use super::journal::{self, Effect, Phase};
use super::model::{Cause, Disk, Problem, Resource};
use super::spec::NamespaceLimits;
use super::{Seen, has_finalizer, nodes, warn};
use crate::controllers::node::is_out_of_service;
use crate::controllers::provision;
use crate::storage::{self, CLAIMS, SELECTED_NODE, Sharing, VOLUMES};
use crate::{Context, emit, json, placement, record};

const FINALIZER: &str = "hactl.io/disk-cleanup";

/// The number and total size of one namespace's disks.
#[derive(Clone, Copy, Default)]
struct DiskUsage {
    disks: u64,
    gib: u64,
}

/// Keeps the disks of each namespace within [`NamespaceLimits`].
struct DiskBudget {
    limits: NamespaceLimits,
    usage: BTreeMap<String, DiskUsage>,
}

impl DiskBudget {
    fn new(root: &State, known: &BTreeMap<String, Effect>) -> Self {
        let mut usage = BTreeMap::<_, DiskUsage>::new();
        for effect in known.values().filter(|effect| effect.phase != Phase::Removed) {
            // A retained disk outlives its claim, and still counts.
            let from_volume = || {
                let volume = record::parse(root.get(&storage::volume_key(&provision::name(&effect.owner)))?);
                Some(json::text(&volume, "spec.claimRef.namespace").to_owned())
            };
            let namespace = root.by_uid(&effect.owner).map(|claim| claim.namespace.to_string()).or_else(from_volume);
            if let (Resource::Disk(disk), Some(namespace)) = (&effect.resource, namespace) {
                let used = usage.entry(namespace).or_default();
                *used = DiskUsage { disks: used.disks + 1, gib: used.gib + u64::from(disk.gib) };
            }
        }
        Self { limits: NamespaceLimits::of(root), usage }
    }

    /// Adds `more` to the usage of the claim's namespace, unless that would exceed a limit.
    fn reserve(&mut self, claim: &Value, more: DiskUsage) -> Result<(), Problem> {
        let used = self.usage.entry(meta::namespace(claim).to_owned()).or_default();
        let total = DiskUsage { disks: used.disks + more.disks, gib: used.gib + more.gib };
        if more.disks > 0 && total.disks > self.limits.disks {
            return Err(NamespaceLimits::exceeded("disks", self.limits.disks));
        }
        if more.gib > 0 && total.gib > self.limits.disk_gib {
            return Err(NamespaceLimits::exceeded("diskGiB", self.limits.disk_gib));
        }
        *used = total;
        Ok(())
    }
}

pub(super) fn plan(root: &State, seen: &Seen, cx: &mut Context) -> Vec<Command> {
    let (known, mut commands) = (journal::all(root, "disk"), Vec::new());
    let mut budget = DiskBudget::new(root, &known);
    for (key, present) in root.list("", CLAIMS, None).filter(|(_, claim)| emit::field(claim, "phase") == "Pending") {
        let (name, claim) =
            (format!("{}-{}", seen.cloud.cluster, provision::name(&present.header.uid)), record::parse(present));
        let Some(class) = storage::maker(root, &claim).ok().filter(|class| class["provisioner"] == CLOUD_DRIVER) else {
            continue;
        };
        if present.header.deletion_ms == 0
            && !storage::offers(root, key, &claim).iter().any(storage::Offer::is_reserved)
        {
            let made = provide(root, seen, (&name, known.get(&name)), (key, &claim), &class, &mut budget, cx);
            commands.extend(made.unwrap_or_else(|problem| warn(root, &claim, &problem, cx)));
        }
    }
    let users = if known.is_empty() { BTreeMap::new() } else { users(root) };
    for (name, effect) in &known {
        let (Resource::Disk(disk), key) = (&effect.resource, storage::volume_key(&provision::name(&effect.owner)))
        else {
            continue;
        };
        let is_awaited = root
            .by_uid(&effect.owner)
            .and_then(|key| root.get(key))
            .is_some_and(|claim| emit::field(claim, "phase") == "Pending");
        commands.extend(match root.get(&key) {
            Some(present) => {
                Volume { root, seen, name, effect, disk, key: &key, present }.plan(&users, &mut budget, cx)
            }
            None if !effect.is_wanted() || is_awaited => None,
            None if disk.id.is_empty() => journal::unwant(root, name, cx),
            // No data goes for something that is absent.
            None => journal::forget(root, name),
        });
    }
    commands
}

/// The node that has each claim.
fn users(root: &State) -> BTreeMap<Key, &str> {
    let placed = root.list("", "pods", None).filter(|(_, pod)| !pod.header.node.is_empty() && !emit::is_finished(pod));
    placed
        .flat_map(|(key, pod)| storage::claims_of(&key.namespace, pod).map(|claim| (claim, pod.header.node.as_str())))
        .collect()
}

fn gib(claim: &Value) -> u32 {
    quantity::value(json::text(claim, "spec.resources.requests.storage"))
        .unsigned_abs()
        .div_ceil(1 << 30)
        .try_into()
        .unwrap_or(u32::MAX)
}

/// First the disk, then its volume.
fn provide(
    root: &State,
    seen: &Seen,
    (name, effect): (&str, Option<&Effect>),
    (key, claim): (&Key, &Value),
    class: &Value,
    budget: &mut DiskBudget,
    cx: &mut Context,
) -> Result<Option<Command>, Problem> {
    let Some(mut effect) = effect.cloned() else {
        let disk = design(root, seen, claim, class).map_err(|why| Cause::Invalid.because(why))?;
        if let Some(disk) = &disk {
            budget.reserve(claim, DiskUsage { disks: 1, gib: disk.gib.into() })?;
        }
        return Ok(disk.and_then(|disk| {
            journal::put(
                root,
                name,
                &Effect { owner: meta::uid(claim).into(), ..Effect::new(Resource::Disk(disk), cx) },
            )
        }));
    };
    effect.trouble().cloned().map_or(Ok(()), Err)?;
    let (Resource::Disk(disk), Phase::Done) = (&mut effect.resource, effect.phase) else { return Ok(None) };
    disk.id.clone_from(&effect.made.id);
    let mut volume = provision::volume(claim, class);
    let zone = json!({"key": placement::ZONE, "operator": "In", "values": [disk.zone]});
    json::set(&mut volume, "metadata.finalizers", json!([FINALIZER]));
    json::set(&mut volume, "spec.capacity.storage", format!("{}Gi", disk.gib).into());
    json::set(&mut volume, "spec.csi.volumeHandle", disk.id.as_str().into());
    json::set(&mut volume, "spec.nodeAffinity.required.nodeSelectorTerms", json!([{"matchExpressions": [zone]}]));
    let mut made = emit::create(root, "", VOLUMES, volume, cx).map_err(|why| Cause::Invalid.because(why))?;
    made.expects.push(state::Expect::uid(key.clone(), meta::uid(claim)));
    Ok(Some(emit::told(made, journal::put(root, name, &effect))))
}

/// `None` while its zone is not known.
fn design(root: &State, seen: &Seen, claim: &Value, class: &Value) -> Result<Option<Disk>, String> {
    let mut parameters = meta::strings(class, &["parameters"]);
    let disk_type = parameters.remove("type").unwrap_or_default();
    if let Some(other) = parameters.keys().next() {
        return Err(format!("parameters.{other} of StorageClass {}: the only one is type", meta::name(class)));
    }
    if Sharing::of(claim) == Sharing::Any {
        return Err("spec.accessModes: a disk is ReadWriteOnce or ReadWriteOncePod".into());
    }
    let instance = match meta::annotation(claim, SELECTED_NODE) {
        "" if storage::waits_for_consumer(root, claim) => None,
        "" => {
            let open = root.list("", "nodes", None).filter(|(_, node)| storage::makes_on(class, &node.header.labels));
            open.filter_map(|(key, _)| seen.instance(&key.name))
                .max_by_key(|one| super::digest(&format!("{}{}", one.name, meta::uid(claim))))
        }
        node => seen.instance(node),
    };
    Ok(instance.map(|instance| Disk { zone: instance.zone.clone(), gib: gib(claim), disk_type, ..Disk::default() }))
}

/// With its disk.
struct Volume<'a> {
    root: &'a State,
    seen: &'a Seen,
    name: &'a str,
    effect: &'a Effect,
    disk: &'a Disk,
    key: &'a Key,
    present: &'a Record,
}

impl Volume<'_> {
    fn plan(&self, users: &BTreeMap<Key, &str>, budget: &mut DiskBudget, cx: &mut Context) -> Option<Command> {
        let Self { root, name, effect, key, present, .. } = *self;
        let mut volume = record::parse(present);
        let bound_to = json::text(&volume, "spec.claimRef.uid");
        let claim = root.by_uid(bound_to).and_then(|key| root.get(key)).map(|claim| record::parse(claim));
        let deletes =
            claim.is_none() && !bound_to.is_empty() && volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete";
        if let Some(told) =
            effect.trouble().and_then(|problem| warn(root, claim.as_ref().unwrap_or(&volume), problem, cx))
        {
            return Some(told);
        }
        let node = root.by_uid(bound_to).and_then(|claim| users.get(claim).copied()).unwrap_or_default();
        if let Some(holder) = self.mounted_on().filter(|holder| *holder != node) {
            let waits = Cause::Pending.because(format!("the disk comes when node {holder} has unmounted it"));
            return warn(root, claim.as_ref().filter(|_| !node.is_empty())?, &waits, cx);
        }
        let mut disk = match self.moved_to(node) {
            Ok(disk) => disk,
            Err(problem) => return warn(root, claim.as_ref().unwrap_or(&volume), &problem, cx),
        };
        let has = quantity::value(json::text(&volume, "spec.capacity.storage")) >> 30;
        // It grows where it is: a growth that the cloud refuses keeps no pod from it.
        let is_in_place = disk.instance == self.disk.instance
            && (disk.instance.is_empty() || !meta::annotation(&volume, ATTACHED).is_empty());
        disk.gib = claim.as_ref().filter(|_| is_in_place).map_or(0, gib).max(has.try_into().unwrap_or(disk.gib));
        let growth = DiskUsage { disks: 0, gib: disk.gib.saturating_sub(self.disk.gib).into() };
        if let Some(claim) = &claim
            && let Err(problem) = budget.reserve(claim, growth)
        {
            disk.gib = self.disk.gib;
            if let Some(warning) = warn(root, claim, &problem, cx) {
                return Some(warning);
            }
        }
        match effect.phase {
            Phase::Unwanted => return None,
            Phase::Removed => return Some(emit::remove(key, present)),
            _ if disk != *self.disk => {
                if disk.instance != self.disk.instance {
                    json::remove_entry(&mut volume, "metadata.annotations", ATTACHED);
                }
                return Some(emit::told(
                    journal::want(root, name, Resource::Disk(disk), cx)?,
                    emit::update(key, present, &volume),
                ));
            }
            _ if deletes => return journal::unwant(root, name, cx),
            Phase::Wanted if effect.trouble().is_none_or(|problem| problem.cause != Cause::NotFound) => return None,
            _ if claim.is_none() && present.header.deletion_ms != 0 && has_finalizer(present, FINALIZER) => {
                return emit::drop_finalizer(key, present, FINALIZER);
            }
            Phase::Wanted => return None,
            Phase::Done => {}
        }
        json::set(&mut volume, "spec.capacity.storage", quantity::canonical(&format!("{}Gi", disk.gib)).into());
        if !disk.instance.is_empty() {
            json::set_entry(
                &mut volume,
                "metadata.annotations",
                ATTACHED,
                format!("{node} {}", effect.made.devices.join(" ")).into(),
            );
        }
        emit::update(key, present, &volume)
    }

    /// The Node of the machine that has it, and whether its word is current.
    fn holder(&self) -> Option<(&Key, &Record, bool)> {
        let mut nodes = self.root.list("", "nodes", None).take_while(|_| !self.disk.instance.is_empty());
        let (key, node) = nodes.find(|(_, node)| nodes::instance_id(node) == self.disk.instance)?;
        Some((key, node, emit::field(node, "ready") != "unknown" && !self.seen.silent.contains_key(&key.name)))
    }

    /// That its pods have ended or were deleted by force does not mean that all they wrote is on it.
    fn mounted_on(&self) -> Option<&str> {
        let (key, node, speaks) = self.holder()?;
        (speaks && super::drain::mentions(node, &disk_in_use(&self.present.header.uid))).then_some(&key.name)
    }

    /// The disk, attached to this node's machine or to none.
    ///
    /// # Errors
    /// Where it must stay.
    fn moved_to(&self, node: &str) -> Result<Disk, Problem> {
        let Self { root, seen, disk, .. } = *self;
        let instance = root.get(&Key::node(node)).map_or("", |node| nodes::instance_id(node));
        if instance == disk.instance || disk.instance.is_empty() {
            let force = disk.force && self.effect.phase != Phase::Done;
            return Ok(Disk { instance: instance.into(), force, ..disk.clone() });
        }
        let listed = seen.instances.values().map(|(one, _)| one).find(|one| one.id == disk.instance);
        let holder = self.holder();
        let speaks = holder.is_some_and(|(.., speaks)| speaks);
        let is_stopped = seen.is_current() && listed.map_or(holder.is_none(), |one| one.stopped);
        let is_dead = !speaks && (is_stopped || holder.is_some_and(|(_, node, _)| is_out_of_service(node)));
        if !speaks && !is_dead {
            return Err(Cause::Pending.because(format!(
                "the disk stays with {}, which is silent and may be writing to it; stop that machine",
                disk.instance
            )));
        }
        Ok(Disk { instance: instance.into(), force: is_dead, ..disk.clone() })
    }
}
