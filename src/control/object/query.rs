//! Finds stored objects by owner and by label selector, using only record headers and the state's indexes.

use std::collections::BTreeMap;
use std::sync::Arc;

use objects::selector::LabelSelector;
use state::{ChangeEvent, CompactedError, Key, Record, Resource, Revision, State, StringMap, WatchTopic};

/// Returns whether a pod's status shows a running container.
pub fn runs_container(pod: &k8s_openapi::api::core::v1::Pod) -> bool {
    let Some(status) = &pod.status else { return false };
    let mut containers = status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
    containers.any(|container| container.state.as_ref().is_some_and(|state| state.running.is_some()))
}

/// Iterates over all API objects of all kinds, in key order.
pub fn all_objects(state: &State) -> impl Iterator<Item = (&Key, &Arc<Record>)> {
    state.iter().filter(|(key, _)| !objects::is_internal_group(&key.group))
}

/// Returns the objects of a resource whose controller reference has this UID. References across namespaces are ignored.
pub fn controlled_by<'a>(
    state: &'a State,
    uid: &'a str,
    resource: Resource<'a>,
) -> impl Iterator<Item = (&'a Key, &'a Arc<Record>)> {
    dependents(state, uid, resource).filter(move |(_, one)| controller_of(one) == Some(uid))
}

/// The objects of a resource that have this uid among their owners. A reference from another namespace does not count.
pub fn dependents<'a>(
    state: &'a State,
    uid: &'a str,
    resource: Resource<'a>,
) -> impl Iterator<Item = (&'a Key, &'a Arc<Record>)> {
    let owner_namespace = state.by_uid(uid).map(|owner| &owner.namespace).filter(|namespace| !namespace.is_empty());
    state
        .dependents_of_resource(uid, resource)
        .filter(move |(key, _)| owner_namespace.is_none_or(|owner_namespace| *owner_namespace == key.namespace))
}

/// Returns whether an event creates or deletes the object, or changes the value that `part` extracts from it.
pub fn changes<'a, T: PartialEq>(event: &'a ChangeEvent, part: impl Fn(&'a Record) -> T) -> bool {
    event.old.as_deref().map(&part) != event.new.as_deref().map(&part)
}

/// Iterates over the events of some resources after `revision`, in order.
///
/// # Errors
/// Fails if one of them may have been dropped from the history. Evictions of other resources do not matter.
pub fn events_of<'a>(
    state: &'a State,
    resources: &'a [Resource<'a>],
    revision: Revision,
) -> Result<impl Iterator<Item = &'a Arc<ChangeEvent>>, CompactedError> {
    if revision < state.complete_after() {
        for resource in resources {
            state.check_complete(&[WatchTopic::resource(*resource)], revision)?;
        }
    }
    Ok(state.retained_events(revision).filter(move |event| resources.contains(&Resource::of(&event.key))))
}

/// Returns the last version of the object at `key`, if the history that is still kept shows its deletion after
/// `revision`.
pub fn deleted_after<'a>(state: &'a State, key: &'a Key, revision: Revision) -> Option<&'a Record> {
    let topic = WatchTopic::name(Resource::of(key), &key.name);
    let deletions = state.retained_events_on(topic, revision).filter(|event| event.new.is_none() && event.key == *key);
    deletions.last()?.old.as_deref()
}

/// Returns whether the selector matches the object's labels.
pub fn is_selected(selector: &LabelSelector, record: &Record) -> bool {
    matches(selector, &record.header.labels)
}

/// Whether the selector selects these labels. The cost is the sum of their sizes, not the product.
pub fn matches(selector: &LabelSelector, labels: &StringMap) -> bool {
    // A look-up in `StringMap` reads through all entries, which is fastest for an ordinary selector.
    const FEW_REQUIREMENTS: usize = 8;
    if selector.requirements.len() <= FEW_REQUIREMENTS {
        return selector.matches_with(|label| labels.get(label));
    }
    let labels = BTreeMap::from_iter(labels);
    selector.matches_with(|label| labels.get(label).copied())
}

/// Returns the objects of a resource and namespace that match the selector. The cost is proportional to the number of
/// objects with the selector's rarest label.
pub fn selected<'a>(
    state: &'a State,
    resource: Resource<'a>,
    namespace: &'a str,
    selector: &LabelSelector,
) -> Vec<(&'a Key, &'a Arc<Record>)> {
    let mut found = candidates(state, resource, namespace, selector);
    found.retain(|(_, record)| is_selected(selector, record));
    found
}

/// A superset of [`selected`]: the objects that have the labels whose exact values the selector requires.
pub fn candidates<'a>(
    state: &'a State,
    resource: Resource<'a>,
    namespace: &'a str,
    selector: &LabelSelector,
) -> Vec<(&'a Key, &'a Arc<Record>)> {
    let pairs = selector.required_labels();
    match pairs.is_empty() {
        true => state.list(resource, Some(namespace)).collect(),
        false => state.list_by_labels(resource, namespace, &pairs),
    }
}

/// Returns the UID in the object's controller reference.
pub fn controller_of(record: &Record) -> Option<&str> {
    record.header.owners.iter().find(|owner| owner.controller).map(|owner| owner.uid.as_str())
}

/// Returns whether a pod has a controller that is no built-in workload, such as the custom resource of an operator.
pub fn has_operator(state: &State, pod: &Record) -> bool {
    let controller = controller_of(pod).and_then(|uid| state.by_uid(uid));
    controller.is_some_and(|owner| !matches!(owner.group.as_str(), "" | "apps" | "batch"))
}
