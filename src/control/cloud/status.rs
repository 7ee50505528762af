//! Publishes the cloud controller's status for operators: a ConfigMap that `hactl cloud status` shows, and an Event on
//! it for each problem.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::ConfigMap;
use objects::typed::{self, TypedJson as _};
use state::State;
use state::resource::CONFIG_MAPS;

use super::node_groups::{self, sum_over_group};
use super::spec::{self, CloudClusterSpec};
use super::{ObservedCloudState, read_or_warn, warn};
use crate::cloud_resources::journal;
use crate::cloud_resources::model::{CloudError, CloudErrorKind};
use crate::object::{reserved, write};
use crate::{ReconcileContext, WriteBatch};

const MAX_PROBLEMS: usize = 20;

pub(super) fn reconcile(state: &State, observed: &ObservedCloudState, cx: &mut ReconcileContext) -> Vec<WriteBatch> {
    if observed.listed_ms == 0 && observed.list_error.is_none() {
        return Vec::new();
    }
    let spec = state.get(&spec::key()).map(|map| CloudClusterSpec::from_record(map)).transpose();
    let mut problems = Vec::from_iter(
        spec.as_ref()
            .err()
            .map(|why| CloudErrorKind::Invalid.with_message(why))
            .into_iter()
            .chain(observed.list_error.clone()),
    );
    problems.extend(observed.machine_types.values().filter_map(|shape| shape.clone().err()));
    for (name, effect) in journal::all(state, "") {
        let failure = effect.failure().or(effect
            .backoff
            .as_ref()
            .filter(|(until_ms, _)| *until_ms > cx.now_ms())
            .map(|(_, why)| why));
        problems.extend(
            failure.map(|one| one.cause.with_message(format!("{} {name}: {}", effect.resource.kind(), one.message))),
        );
    }
    problems.extend(orphaned_machines(state, observed));
    let lines =
        spec.ok().flatten().map(|spec| machine_summary(state, observed, &spec, &mut problems)).unwrap_or_default();
    problems.truncate(MAX_PROBLEMS);
    let data = Some(BTreeMap::from([
        ("ready".to_owned(), (!lines.is_empty() && lines.iter().all(|(_, is_ready)| *is_ready)).to_string()),
        ("machines".to_owned(), Vec::from_iter(lines.into_iter().map(|(line, _)| line)).join("\n")),
        ("problems".to_owned(), Vec::from_iter(problems.iter().map(CloudError::to_string)).join("\n")),
    ]));
    let key = reserved::CLOUD_STATUS.key();
    let Some(current) = state.get(&key) else {
        let map = ConfigMap { metadata: typed::named(&key.namespace, &key.name), data, ..ConfigMap::default() };
        return vec![write::create(CONFIG_MAPS, map.to_json(), cx)];
    };
    let mut writes = Vec::new();
    let Some(mut map) = read_or_warn::<ConfigMap>(state, current, &mut writes, cx) else { return writes };
    map.edit().data = data;
    writes.extend(problems.iter().filter_map(|problem| warn(state, map.raw(), problem, cx)));
    writes.extend(map.changed().and_then(|map| write::update(&key, current, &map, cx)));
    writes
}

/// Returns errors about machines that cost money but are not used: pools that the journal does not know, and masters
/// that failed to join.
fn orphaned_machines(state: &State, observed: &ObservedCloudState) -> Vec<CloudError> {
    let pools =
        BTreeSet::from_iter(observed.instances.values().map(|(one, _)| &one.pool).filter(|pool| !pool.is_empty()));
    let unknown = pools.into_iter().filter(|pool| journal::get(state, pool).is_none());
    let unknown =
        unknown.map(|pool| format!("pool {pool} is not in the journal, as after a restore; delete it in the cloud"));
    let machines = journal::all(state, "machine").into_iter();
    let failed =
        machines.filter(|(_, effect)| !effect.is_wanted() && effect.owner.is_empty() && !effect.outputs.id.is_empty());
    let failed = failed.map(|(name, _)| {
        format!("master {name} did not join, and is terminated; check masters.image, install.url and install.sha256")
    });
    unknown.chain(failed).map(|why| CloudErrorKind::Invalid.with_message(why)).collect()
}

/// Returns a status line for the masters and for each node group, and whether each has reached its minimum.
fn machine_summary(
    state: &State,
    observed: &ObservedCloudState,
    spec: &CloudClusterSpec,
    problems: &mut Vec<CloudError>,
) -> Vec<(String, bool)> {
    let voters = observed.members.iter().filter(|member| member.voter && member.unresponsive_for.is_none()).count();
    let mut lines = vec![(format!("masters: {voters} of {} vote", spec.masters.count), voters >= spec.masters.count)];
    if !spec.instance_identity && observed.has_instance_identity {
        lines.push(("joining: by token alone; to turn on instanceIdentity, see docs/reference/cloud.md".into(), true));
    }
    let fleet = node_groups::fleet(state, observed);
    for (name, group) in &spec.groups {
        let ready = sum_over_group(&fleet, name, |pool_state| pool_state.ready(state));
        let size = sum_over_group(&fleet, name, |pool_state| pool_state.pool.size);
        let outdated =
            match sum_over_group(
                &fleet,
                name,
                |pool_state| if pool_state.is_up_to_date(spec) { 0 } else { pool_state.pool.size },
            ) {
                0 => String::new(),
                some => format!(", {some} outdated"),
            };
        lines.push((
            format!("group {name}: {ready} of {size} ready{outdated} (min {}, max {})", group.min, group.max()),
            ready >= group.min,
        ));
        let is_nowhere = |one: &&String| matches!(observed.machine_types.get(*one), Some(Ok(shape)) if !spec.zones.iter().any(|zone| shape.zones.contains(zone)));
        problems.extend(group.types.iter().filter(is_nowhere).map(|one| {
            CloudErrorKind::Invalid.with_message(format!("groups.{name}.types: none of the zones has {one}"))
        }));
    }
    lines
}
