//! Lets a workload with `hactl.io/restart-on-change` be created again over its orphaned pods without restarting them.
//!
//! That is the usual way to change the `volumeClaimTemplates` of a StatefulSet. The exported manifest lacks the
//! [private annotation](crate::object::private) of the last restart, so it is taken from the pods.

use objects::kinds::apps::workload::{RESTART_ON_CHANGE, RESTARTED_FOR};
use objects::meta;
use objects::selector::LabelSelector;
use state::State;
use state::resource::PODS;

use super::{AdmissionError, AdmissionRequest};
use crate::object::{json, query, record};

const TEMPLATE_ANNOTATIONS: &str = "spec.template.metadata.annotations";

pub(super) fn inherit_last(request: &mut AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    let workload = &mut *request.object;
    if meta::annotation(workload, RESTART_ON_CHANGE) != "true" {
        return Ok(());
    }

    let selector = LabelSelector::from_stored(json::at(workload, "spec.selector"));
    let pods = query::selected(state, PODS, meta::namespace(workload), &selector);
    let newest = pods.into_iter().map(|(_, pod)| pod).max_by_key(|pod| pod.created);
    // An unreadable pod costs only a restart.
    let Some(newest) = newest.and_then(|pod| record::parse_or_skip(pod)) else { return Ok(()) };

    let cause = meta::annotation(&newest, RESTARTED_FOR);
    if !cause.is_empty() && json::entry(workload, TEMPLATE_ANNOTATIONS, RESTARTED_FOR).is_none() {
        json::set_entry(workload, TEMPLATE_ANNOTATIONS, RESTARTED_FOR, cause.into());
    }
    Ok(())
}
