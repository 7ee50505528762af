//! Computes the next size of each ReplicaSet during a rollout, from sizes and availability alone.

use std::cmp::Reverse;

use super::{DeploymentReplicaSets, DeploymentRolloutParams, OwnedReplicaSet, revisions};

/// Upper limit for any replica count. Sums and products of two such values do not overflow.
const MAX_SIZE: i64 = i32::MAX as i64;

/// Whether `spec.replicas` changed since the active sets were sized.
pub fn is_scaling(sets: &DeploymentReplicaSets, params: &DeploymentRolloutParams) -> bool {
    sets.all()
        .filter(|set| set.replicas > 0)
        .any(|set| set.annotation(revisions::DESIRED_REPLICAS).is_some_and(|desired| desired != params.replicas))
}

/// Performs one step of a rolling update. With the Recreate strategy, it scales up the new ReplicaSet after the old
/// ones are empty.
pub fn roll(sets: &mut DeploymentReplicaSets, params: &DeploymentRolloutParams) {
    if !scale_up_new(sets, params) {
        scale_down_old(sets, params);
    }
}

/// Scales up the new ReplicaSet as far as `maxSurge` allows, and returns whether its size changed.
fn scale_up_new(sets: &mut DeploymentReplicaSets, params: &DeploymentRolloutParams) -> bool {
    let headroom = (params.replicas + params.max_surge - sets.size()).max(0);
    let Some(new) = &mut sets.new else { return false };
    let before = new.replicas;
    new.replicas = if before > params.replicas || params.recreate {
        params.replicas
    } else {
        before + headroom.min(params.replicas - before)
    };
    new.replicas != before
}

/// Scales down the old ReplicaSets: unhealthy pods first, then as many available ones as `maxUnavailable` allows.
fn scale_down_old(sets: &mut DeploymentReplicaSets, params: &DeploymentRolloutParams) {
    let available_min = params.replicas - params.max_unavailable;
    let new_unavailable = sets.new.as_ref().map_or(0, |new| new.replicas - new.available.min(new.replicas));
    let mut spare = sets.size() - available_min - new_unavailable;
    for old in &mut sets.old {
        let unhealthy = old.replicas - old.available.min(old.replicas);
        let removed = unhealthy.min(spare).max(0);
        old.replicas -= removed;
        spare -= removed;
    }

    if spare <= 0 {
        return;
    }
    let mut spare = sets.available() - available_min;
    for old in &mut sets.old {
        let removed = old.replicas.min(spare).max(0);
        old.replicas -= removed;
        spare -= removed;
    }
}

/// Scales the ReplicaSets to zero and returns the number of replicas removed.
pub fn scale_to_zero(sets: &mut [OwnedReplicaSet]) -> i64 {
    let removed = sets.iter().map(|set| set.replicas).sum();
    sets.iter_mut().for_each(|set| set.replicas = 0);
    removed
}

/// Sizes the ReplicaSets after `spec.replicas` changed or while paused. A single active ReplicaSet gets all replicas;
/// several share the change proportionally, which preserves the rollout's progress. `before` is the Deployment's last
/// `status.replicas`.
pub fn scale(sets: &mut DeploymentReplicaSets, params: &DeploymentRolloutParams, before: i64) {
    let active = sets.all().filter(|set| set.replicas > 0).count();
    if active <= 1 {
        let newest_old = sets.old.iter().map(OwnedReplicaSet::created_ms).max();
        let only = match active {
            1 => sets.all_mut().find(|set| set.replicas > 0),
            _ => match &mut sets.new {
                Some(new) => Some(new),
                None => sets.old.iter_mut().find(|set| Some(set.created_ms()) == newest_old),
            },
        };
        if let Some(only) = only {
            only.replicas = params.replicas;
        }
        return;
    }

    if is_saturated(sets, params) {
        scale_to_zero(&mut sets.old);
        return;
    }
    if !params.recreate {
        scale_proportionally(sets, params, before);
    }
}

/// Returns whether the new ReplicaSet alone has all desired replicas, and all are available.
fn is_saturated(sets: &DeploymentReplicaSets, params: &DeploymentRolloutParams) -> bool {
    sets.new.as_ref().is_some_and(|new| {
        let desired = new.annotation(revisions::DESIRED_REPLICAS);
        new.replicas == params.replicas && desired == Some(params.replicas) && new.available == params.replicas
    })
}

fn scale_proportionally(sets: &mut DeploymentReplicaSets, params: &DeploymentRolloutParams, before: i64) {
    let allowed = if params.replicas > 0 { params.replicas + params.max_surge } else { 0 };
    let change = allowed - sets.size();
    let mut active: Vec<&mut OwnedReplicaSet> = sets.all_mut().filter(|set| set.replicas > 0).collect();
    // Largest first. Among equal sizes, the newer comes first when scaling up and the older when scaling down.
    active.sort_by_key(|set| (Reverse(set.replicas), if change > 0 { -set.created_ms() } else { set.created_ms() }));

    let mut done = 0;
    for set in &mut active {
        let left = change - done;
        if left == 0 {
            break;
        }
        let desired = fraction(set, params, before);
        let part = if change > 0 { desired.clamp(0, left) } else { desired.clamp(left, 0) };
        set.replicas += part;
        done += part;
    }

    if let Some(first) = active.first_mut() {
        first.replicas += change - done;
    }
    active.iter_mut().for_each(|set| set.replicas = set.replicas.max(0));
}

/// Returns the change in a ReplicaSet's size that preserves its proportion of the total.
fn fraction(set: &OwnedReplicaSet, params: &DeploymentRolloutParams, before: i64) -> i64 {
    if params.replicas == 0 {
        return -set.replicas;
    }
    let whole = set.annotation(revisions::MAX_REPLICAS).filter(|max| *max > 0).unwrap_or(before).max(1);
    let scaled = i128::from(set.replicas) * i128::from(params.replicas + params.max_surge);
    let whole = i128::from(whole);
    // Rounded half up.
    i64::try_from((2 * scaled + whole) / (2 * whole)).unwrap_or(MAX_SIZE) - set.replicas
}
