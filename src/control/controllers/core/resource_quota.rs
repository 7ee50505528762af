//! Writes `status.hard` and `status.used` of each ResourceQuota. The state machine counts usage and enforces the
//! limits; this controller only reports them.
//!
//! A pod on a failed node stays terminating, and must not block its replacement (kubernetes/kubernetes#52436). The
//! state machine has no clock, so reconciling the pod's key releases its quota when its grace period has passed.
//! Reconciling the key of a generic ephemeral claim makes it exempt for as long as its pod is.

use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, ResourceQuota, ResourceQuotaStatus};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use objects::quota;
use objects::typed::DecodeError;
use state::resource::{CLAIMS, PODS, RESOURCE_QUOTAS};
use state::{ChangeEvent, Key, Record, Resource, State, namespace_quota};

use crate::controllers::keys_of;
use crate::object::conditions::{self, ConditionStatus, StatusConditionFields};
use crate::object::header::{NodeHeader, ObjectHeader, PodHeader};
use crate::object::{query, record};
use crate::{Controller, ReconcileContext, ReconcilePlan, storage};

/// Interval at which the Ready node of a pod that is terminating beyond its grace period is checked again.
const NODE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The condition of a pod or a claim whose quota is released.
const RELEASED: StatusConditionFields<'static> = StatusConditionFields {
    kind: quota::RELEASED_CONDITION,
    status: ConditionStatus::True,
    reason: "NodeLost",
    message: "",
};

/// The controller that maintains the status of ResourceQuotas.
pub const CONTROLLER: Controller = Controller { name: "resourcequota", watches: &[], keys, reconcile, resync };

fn resync(state: &State) -> Vec<Key> {
    let quotas = keys_of(state, RESOURCE_QUOTAS);
    let mut namespaces = Vec::from_iter(quotas.iter().map(|key| key.namespace.as_str()));
    namespaces.dedup();
    let objects = Vec::from_iter(namespaces.into_iter().flat_map(|namespace| release_candidates(state, namespace)));
    [quotas, objects].concat()
}

/// Returns the pods and claims of a namespace whose exemption may have to change.
fn release_candidates(state: &State, namespace: &str) -> Vec<Key> {
    let pods = state.list(PODS, Some(namespace)).filter(|(_, pod)| awaits_release(pod));
    let claims = state.list(CLAIMS, Some(namespace)).filter(|(_, claim)| may_be_exempt(state, claim));
    pods.map(|(key, _)| key.clone()).chain(claims.map(|(key, _)| key.clone())).collect()
}

fn is_exempt(record: &Record) -> bool {
    namespace_quota::is_exempt(namespace_quota::scope_tags(&record.header))
}

fn may_be_exempt(state: &State, claim: &Record) -> bool {
    is_exempt(claim) || exempt_owner(state, claim).is_some()
}

fn exempt_owner<'a>(state: &'a State, claim: &Record) -> Option<&'a Record> {
    let owner: &Record = state.get(state.by_uid(query::controller_of(claim)?)?)?;
    if is_exempt(owner) { Some(owner) } else { None }
}

/// Returns whether a pod is terminating on a node, and still consumes quota.
fn awaits_release(pod: &Record) -> bool {
    pod.header.deletion_ms != 0 && !pod.header.node.is_empty() && !PodHeader::new(pod).is_finished() && !is_exempt(pod)
}

fn keys(state: &State, event: &ChangeEvent) -> Vec<Key> {
    let key = &event.key;
    if Resource::of(key) == RESOURCE_QUOTAS {
        // Nothing is released in a namespace without a quota, so a new one catches up.
        if event.old.is_none() {
            let mut found = vec![key.clone()];
            found.extend(release_candidates(state, &key.namespace));
            return found;
        }
        return vec![key.clone()];
    }
    let mut quotas = state.namespace_quotas(&key.namespace).map(|(quota, _)| quota.clone()).peekable();
    if quotas.peek().is_none() {
        return Vec::new();
    }
    let counts_alike = |old: &Record, new: &Record| {
        namespace_quota::usage(&old.header).eq(namespace_quota::usage(&new.header))
            && ObjectHeader::new(old).quota_scope_tags() == ObjectHeader::new(new).quota_scope_tags()
    };
    let unchanged = event.old.as_ref().zip(event.new.as_ref()).is_some_and(|(old, new)| counts_alike(old, new));

    let mut found = if unchanged { Vec::new() } else { quotas.collect() };
    if Resource::of(key) == PODS && event.new.as_deref().is_some_and(awaits_release) {
        found.push(key.clone());
    }
    if Resource::of(key) == CLAIMS && event.new.as_deref().is_some_and(|claim| may_be_exempt(state, claim)) {
        found.push(key.clone());
    }
    if Resource::of(key) == PODS && !unchanged {
        let exempt = event.old.iter().chain(&event.new).filter(|pod| is_exempt(pod));
        found.extend(exempt.flat_map(|pod| storage::claims_of(&key.namespace, pod)));
    }
    found
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    let Some(current) = state.get(key) else { return Ok(plan) };
    if key.resource == "pods" {
        return release_pod(state, key, current, cx);
    }
    if key.resource == CLAIMS.name {
        return sync_claim(state, key, current, cx);
    }

    let mut quota = record::read::<ResourceQuota>(current)?;
    let limits = state.namespace_quotas(&key.namespace).find(|(quota, _)| *quota == key).map(|(_, limits)| limits);
    let usage = |name: &String| {
        let limit = limits.and_then(|limits| Some((limits, limits.limits.iter().find(|limit| limit.name == *name)?)));
        let used = limit.map_or(0, |(limits, limit)| state.quota_used(&key.namespace, limits, &limit.resource));
        (name.clone(), Quantity(quota::quantity(name, used).to_string()))
    };
    let hard = quota.spec.as_ref().and_then(|spec| spec.hard.clone());
    // A resource that is never counted, such as `count/events`, has no usage.
    let used = Some(quota::limits(quota.raw()).iter().map(|limit| usage(&limit.name)).collect());
    quota.edit().status = Some(ResourceQuotaStatus { hard, used });
    if let Some(quota) = quota.changed() {
        plan.update_status(key, current, &quota, cx);
    }
    Ok(plan)
}

/// Releases the quota of a terminating pod once its grace period has passed, if its node is not Ready.
fn release_pod(state: &State, key: &Key, pod: &Record, cx: &ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    if !awaits_release(pod) || !plan.is_due(pod.header.deletion_ms, cx) {
        return Ok(plan);
    }
    if state.get(&Key::node(&pod.header.node)).is_some_and(|node| NodeHeader::new(node).is_ready()) {
        plan.requeue_after(NODE_CHECK_INTERVAL);
        return Ok(plan);
    }

    let mut object = record::parse(pod)?;
    conditions::set_on_pod(&mut object, &RELEASED, cx.now);
    plan.update_status(key, pod, &object, cx);
    Ok(plan)
}

/// Releases the quota of a generic ephemeral claim while its pod is exempt, and takes it back afterwards.
fn sync_claim(state: &State, key: &Key, claim: &Record, cx: &ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    let is_released = exempt_owner(state, claim).is_some_and(|pod| storage::is_ephemeral(state, key, pod));
    if is_released == is_exempt(claim) {
        return Ok(plan);
    }

    let mut object = record::read::<PersistentVolumeClaim>(claim)?;
    let status = object.edit().status.get_or_insert_default();
    conditions::remove(&mut status.conditions, RELEASED.kind);
    if is_released {
        conditions::set(&mut status.conditions, &RELEASED, cx.now);
    }
    plan.update_status(key, claim, &object.to_json(), cx);
    Ok(plan)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use state::resource::{DEPLOYMENTS, REPLICA_SETS};

    use super::*;
    use crate::harness::{ControllerTestHarness, deployment, pod};
    use crate::object::json;

    fn quota(name: &str, spec: Value) -> Value {
        json!({
            "apiVersion": "v1", "kind": "ResourceQuota", "metadata": { "name": name, "namespace": "default" },
            "spec": spec,
        })
    }

    fn key(name: &str) -> Key {
        RESOURCE_QUOTAS.key("default", name)
    }

    #[test]
    fn the_status_reports_usage() {
        let mut world = ControllerTestHarness::with_nodes(1);
        let hard = json!({ "pods": "2", "cpu": "1", "secrets": "3", "count/events": "9" });
        world.create(RESOURCE_QUOTAS, quota("q", json!({ "hard": hard })));
        world.create(RESOURCE_QUOTAS, quota("best", json!({ "hard": { "pods": "5" }, "scopes": ["BestEffort"] })));
        world.settle_and_verify();
        let status = |world: &ControllerTestHarness, name: &str| json::at(&world.object(&key(name)), "status").clone();
        let zero = json!({ "pods": "0", "cpu": "0", "secrets": "0" });
        assert_eq!(status(&world, "q"), json!({ "hard": hard, "used": zero }));
        let asks =
            json!({ "containers": [{ "name": "c", "image": "i:1", "resources": { "requests": { "cpu": "250m" } } }] });
        let one = world.create(PODS, pod("one", asks));
        world.settle_and_verify();
        let used = json!({ "pods": "1", "cpu": "250m", "secrets": "0" });
        assert_eq!(status(&world, "q")["used"], used);
        assert_eq!(status(&world, "best")["used"], json!({ "pods": "0" }));
        // A finished pod consumes no quota.
        let mut ended = world.object(&one);
        ended["status"]["phase"] = "Succeeded".into();
        world.put(&ended, &one);
        world.settle_and_verify();
        assert_eq!(status(&world, "q")["used"], zero);
    }

    #[test]
    fn a_replica_set_creates_pods_up_to_the_quota_and_reports_the_failure() {
        let mut world = ControllerTestHarness::with_nodes(1);
        world.create(RESOURCE_QUOTAS, quota("q", json!({ "hard": { "pods": "2" } })));
        world.create(DEPLOYMENTS, deployment("web", 4));
        world.settle();
        assert_eq!(world.pods().len(), 2);
        let (set, object) = world.list(REPLICA_SETS, "default").remove(0);
        let failed = json::condition(&object, "ReplicaFailure").expect("said");
        let has_usage = "exceeded quota: q, requested: pods=1, used: pods=2, limited: pods=2";
        assert!(json::text(failed, "message").ends_with(&format!("\" is forbidden: {has_usage}")), "{failed}");
        let message = format!("Error creating: pods \"{}-\" is forbidden: {has_usage}", set.name);
        assert!(world.events_about(&set.name).contains(&("FailedCreate".into(), message)));
        world.edit(&key("q"), |quota| quota["spec"]["hard"]["pods"] = "9".into());
        world.advance(std::time::Duration::from_secs(60));
        assert_eq!(world.pods().len(), 4);
        world.settle_and_verify();
    }
}
