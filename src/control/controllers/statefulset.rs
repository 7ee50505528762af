//! StatefulSets: pods with a number, a name and claims that stay theirs.
//!
//! Unlike in Kubernetes, a pod that never got ready on a template that was taken back is replaced without waiting for it
//! (kubernetes #67250).
//!
//! **Invariant:** an identity is a name, so there is one pod of it; the next is made when that is gone, which means that
//! it is known to have stopped.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use objects::meta;
use serde_json::{Value, json};
use state::{Key, Record, State};

use super::history::{HASH, REVISIONS, Revision};
use super::workload::{self, Owned, REMAKE_MS, Workload};
use super::{deployment::share, keys_of};
use crate::scheduler::CLAIMS_MAX;
use crate::storage::{self, CLAIMS};
use crate::{Context, Plan, Row, emit, json, record};

const SETS: (&str, &str) = ("apps", "statefulsets");
/// For a claim that is on its way out, or a name that is another's.
const AGAIN: Duration = Duration::from_secs(1);

pub const ROW: Row = Row {
    name: "statefulset",
    watches: &[SETS, ("", "pods"), REVISIONS],
    keys: |root, event| workload::keys(root, event, SETS),
    plan,
    resync: |root| keys_of(root, SETS.0, SETS.1),
};

struct Set<'a, 'b> {
    own: &'b mut Workload<'a>,
    pods: BTreeMap<usize, Owned<'a>>,
    wanted: Range<usize>,
    /// Ordinals from here on get the newest template.
    partition: usize,
    ordered: bool,
    rolls: bool,
    current: &'b Revision<'a>,
    newest: &'b Revision<'a>,
}

fn ordinal(set: &Key, pod: &Key) -> Option<usize> {
    let digits = pod.name.strip_prefix(&set.name)?.strip_prefix('-')?;
    digits.parse().ok().filter(|ordinal: &usize| ordinal.to_string() == digits)
}

fn is_of(pod: &Record, revision: &Revision<'_>) -> bool {
    pod.header.labels.get(HASH) == Some(revision.name())
}

fn plan(root: &State, key: &Key, cx: &mut Context) -> Plan {
    let Some(mut own) = Workload::read(root, key, "statefulset-controller", cx).filter(Workload::is_alive) else {
        return Plan::default();
    };
    if json::items(&own.object, "spec.volumeClaimTemplates").len() > CLAIMS_MAX {
        own.warn("FailedCreate", &format!("spec.volumeClaimTemplates has more than the limit of {CLAIMS_MAX} items"));
        return own.plan;
    }
    let Some((newest, older)) = own.revisions() else { return own.plan };
    let pods = own.claim(("", "pods"), |pod| ordinal(key, pod).is_some());
    let (spec, first) = (&own.object["spec"], json::size(&own.object, "spec.ordinals.start"));
    let mut set = Set {
        pods: pods.iter().filter_map(|pod| Some((ordinal(key, pod.0)?, *pod))).collect(),
        wanted: first..first + json::size(spec, "replicas"),
        partition: first + json::size(spec, "updateStrategy.rollingUpdate.partition"),
        ordered: spec["podManagementPolicy"] != "Parallel",
        rolls: spec["updateStrategy"]["type"] != "OnDelete",
        current: older.iter().find(|one| own.object["status"]["currentRevision"] == one.name()).unwrap_or(&newest),
        newest: &newest,
        own: &mut own,
    };
    // No pod goes before its claims know whether they go with it.
    if set.own.may_start(!pods.is_empty()) && set.settle_claims() && set.fill() && set.shrink() && set.rolls {
        set.roll();
    }
    set.count();
    own.forget_revisions(&older, &pods);
    own.finish()
}

impl Set<'_, '_> {
    fn deletes_claims(&self, when: &str) -> bool {
        self.own.object["spec"]["persistentVolumeClaimRetentionPolicy"][when] == "Delete"
    }

    fn claims(&self, ordinal: usize) -> impl Iterator<Item = (Key, &Value)> {
        let (set, templates) = (self.own.key, json::items(&self.own.object, "spec.volumeClaimTemplates"));
        templates.iter().map(move |template| {
            (storage::claim_key(&set.namespace, &format!("{}-{}-{ordinal}", meta::name(template), set.name)), template)
        })
    }

    /// Gives each claim the owner that it is to go with: its pod, the set, or none. Whether all have it.
    fn settle_claims(&mut self) -> bool {
        let (root, set_key, set) = (self.own.root, self.own.key, self.own.present);
        // While a wanted pod is unavailable, a condemned pod that is evicted must not take its claims with it.
        let may_shrink = !self.ordered
            || self
                .wanted
                .clone()
                .all(|ordinal| self.pods.get(&ordinal).is_some_and(|(_, pod)| self.own.is_available(pod)));
        let with_set = self.deletes_claims("whenDeleted").then_some(set);
        let left = root
            .owned_by(&set.header.uid)
            .filter(|key| key.resource == CLAIMS && key.namespace == self.own.key.namespace);
        let mut owners = BTreeMap::from_iter(left.map(|key| (key.clone(), (with_set, set))));
        for (ordinal, (_, pod)) in &self.pods {
            let with_pod = (!self.wanted.contains(ordinal) && self.deletes_claims("whenScaled")).then_some(&***pod);
            for (key, _) in self.claims(*ordinal) {
                let Some(claim) = root.get(&key) else { continue };
                let is_handed_over = emit::controller_of(claim) == Some(pod.header.uid.as_str());
                owners.insert(key, (with_pod.filter(|_| may_shrink || is_handed_over).or(with_set), &***pod));
            }
        }
        let changes = owners.iter().filter_map(|(key, (wanted, pod))| {
            let (present, is_ours) = (root.get(key)?, |uid: &str| uid == set.header.uid || uid == pod.header.uid);
            let has = present.header.owners.iter().map(|owner| &owner.uid).filter(|uid| is_ours(uid));
            if has.eq(wanted.map(|owner| &owner.header.uid))
                || emit::controller_of(present).is_some_and(|uid| !is_ours(uid))
            {
                return None;
            }
            let mut claim = record::parse(present);
            let references = json::list(&mut claim, "metadata.ownerReferences");
            references.retain(|one| !is_ours(json::text(one, "uid")));
            references.extend(wanted.map(|owner| meta::owner_reference(&record::parse(owner))));
            // The policy or the replicas may have changed in the meantime, or the set was deleted with its claims orphaned.
            Some(emit::if_unchanged(emit::update(key, present, &claim)?, set_key, set))
        });
        let mut changes = changes.peekable();
        if changes.peek().is_none() {
            return true;
        }
        self.own.plan.commands.extend(changes);
        self.own.plan.look_again(Duration::ZERO);
        false
    }

    /// Makes the pods that are missing. Whether the set may go on to other things.
    fn fill(&mut self) -> bool {
        for ordinal in self.wanted.clone() {
            match self.pods.get(&ordinal).copied() {
                Some((_, pod)) if self.own.is_available(pod) => continue,
                Some((key, pod)) => {
                    let ended =
                        emit::is_finished(pod) && self.own.plan.is_due(pod.header.creation_ms + REMAKE_MS, self.own.cx);
                    // Of the current one only where no pod ever ran it well.
                    let fails = emit::field(pod, "status.phase") == "Pending" || emit::keeps_crashing(pod);
                    let is_proven = is_of(pod, self.current) && (self.pods.len() > 1 || !fails);
                    let stuck = self.rolls
                        && ordinal >= self.partition
                        && !emit::is_ready(pod)
                        && !is_of(pod, self.newest)
                        && !is_proven;
                    // Whoever gives up a lost node's volume deletes its claim: the next pod comes with a new one.
                    let waits = pod.header.node.is_empty();
                    let is_bereft = waits && self.claims(ordinal).any(|(claim, _)| self.own.root.get(&claim).is_none());
                    if waits {
                        self.own.plan.look_again(workload::RETRY);
                    }
                    if ended || stuck || is_bereft {
                        self.own.delete((key, pod));
                        self.rolls = false;
                    }
                }
                None if !self.own.has_room() || !self.make(ordinal) => return false,
                None => {}
            }
            if self.ordered {
                return false;
            }
        }
        true
    }

    /// Its claims first, so that admission sees how they are shared. False when refused.
    fn make(&mut self, ordinal: usize) -> bool {
        let (root, set) = (self.own.root, self.own.key);
        let (name, claims) = (
            format!("{}-{ordinal}", set.name),
            Vec::from_iter(self.claims(ordinal).map(|(key, one)| (key, one.clone()))),
        );
        let goes = |claim: &Record| {
            claim.header.deletion_ms != 0 || emit::controller_of(claim).is_some_and(|uid| root.by_uid(uid).is_none())
        };
        let is_taken = root.get(&Key::new("", "pods", &set.namespace, &name)).is_some();
        if is_taken || claims.iter().any(|(key, _)| root.get(key).is_some_and(|claim| goes(claim))) {
            self.own.warn(
                "FailedCreate",
                &format!("pod {name} waits until another pod of its name, or an earlier claim of it, is gone"),
            );
            self.own.plan.look_again(AGAIN);
            return true;
        }
        let missing = Vec::from_iter(claims.iter().filter(|(key, _)| root.get(key).is_none()));
        if !missing.is_empty() {
            let made = missing.into_iter().all(|(key, template)| {
                let claim = self.new_claim(key, template);
                self.own.create(("", CLAIMS), claim)
            });
            self.own.plan.look_again(if made { Duration::ZERO } else { workload::RETRY });
            return made;
        }
        let revision = if ordinal < self.partition { self.current } else { self.newest };
        let mut pod = self.own.pod(Some(&revision.template), &format!("{}-", set.name));
        for (label, value) in [
            (HASH, revision.name()),
            ("statefulset.kubernetes.io/pod-name", &name),
            ("apps.kubernetes.io/pod-index", &ordinal.to_string()),
        ] {
            json::set_entry(&mut pod, "metadata.labels", label, value.into());
        }
        (pod["metadata"]["name"], pod["spec"]["hostname"]) = (json!(name), json!(name));
        pod["spec"]["subdomain"] = self.own.object["spec"]["serviceName"].clone();
        for (key, template) in &claims {
            let volumes = json::list(&mut pod, "spec.volumes");
            volumes.retain(|volume| volume["name"] != meta::name(template));
            volumes.push(json!({"name": meta::name(template), "persistentVolumeClaim": {"claimName": key.name}}));
        }
        self.own.create(("", "pods"), pod)
    }

    fn new_claim(&self, key: &Key, template: &Value) -> Value {
        let mut labels = meta::labels(template);
        labels.extend(meta::strings(&self.own.object, &["spec", "selector", "matchLabels"]));
        let owners = self.deletes_claims("whenDeleted").then(|| [meta::owner_reference(&self.own.object)]);
        let metadata = json!({
            "name": key.name, "namespace": key.namespace, "labels": labels, "annotations": template["metadata"]["annotations"],
            "ownerReferences": owners,
        });
        json!({"metadata": metadata, "spec": template["spec"]})
    }

    /// Deletes the condemned pods, the highest ordinal first. Returns whether the set may go on to a rolling update.
    ///
    /// An OrderedReady set deletes one at a time, and an unavailable pod only if no lower ordinal is unavailable too.
    /// Upstream: `processCondemned`.
    fn shrink(&mut self) -> bool {
        let condemned = self.pods.iter().filter(|(ordinal, _)| !self.wanted.contains(ordinal));
        let condemned = Vec::from_iter(condemned.map(|(_, pod)| *pod));
        if !self.ordered {
            condemned.into_iter().rev().for_each(|pod| self.own.delete(pod));
            return true;
        }
        let Some((&highest, lower)) = condemned.split_last() else { return true };
        // The wanted pods are all available, or `fill` would have stopped the set.
        if self.own.is_available(highest.1) || lower.iter().all(|(_, pod)| self.own.is_available(pod)) {
            self.own.delete(highest);
        }
        false
    }

    /// Deletes pods of older templates, the highest first, while few enough are unavailable.
    fn roll(&mut self) {
        let stated = json::at(&self.own.object, "spec.updateStrategy.rollingUpdate.maxUnavailable");
        let allowed = if stated.is_null() { 1 } else { share(stated, self.wanted.len() as i64, false).max(1) as usize };
        let available = self.pods.range(self.wanted.clone()).filter(|(_, (_, pod))| self.own.is_available(pod)).count();
        let mut spare = allowed.saturating_sub(self.wanted.len() - available);
        let mut under_way = 0;
        for ordinal in (self.partition..self.wanted.end).rev() {
            match self.pods.get(&ordinal).copied() {
                Some((_, pod)) if is_of(pod, self.newest) && self.own.is_available(pod) => continue,
                // One that is down already costs nothing.
                Some((key, pod)) if !is_of(pod, self.newest) && (spare > 0 || !emit::is_ready(pod)) => {
                    spare = spare.saturating_sub(self.own.is_available(pod).into());
                    self.own.delete((key, pod));
                }
                Some((_, pod)) if !is_of(pod, self.newest) && pod.header.deletion_ms == 0 => continue,
                _ => {}
            }
            under_way += 1;
            if under_way == allowed {
                return;
            }
        }
    }

    fn count(&mut self) {
        let pods = || self.pods.values().map(|(_, pod)| pod).filter(|pod| emit::is_active(pod));
        let of = |revision| pods().filter(|pod| is_of(pod, revision)).count();
        let (ready, available) =
            (pods().filter(|pod| emit::is_ready(pod)).count(), pods().filter(|pod| self.own.is_available(pod)).count());
        let current = if [self.pods.len(), ready, of(self.newest)] == [self.wanted.len(); 3] {
            self.newest
        } else {
            self.current
        };
        let collisions = json::size(&self.own.object, "status.collisionCount");
        self.own.count(
            &[("replicas", self.pods.len()), ("availableReplicas", available), ("collisionCount", collisions)],
            &[("readyReplicas", ready), ("currentReplicas", of(current)), ("updatedReplicas", of(self.newest))],
        );
        json::set(&mut self.own.object, "status.currentRevision", current.name().into());
        json::set(&mut self.own.object, "status.updateRevision", self.newest.name().into());
    }
}
