//! The `Priority` plugin: resolves a pod's priority and preemption policy from its PriorityClass. A pod cannot choose
//! other values directly.

use objects::kinds::SYSTEM_PRIORITIES;
use objects::meta;
use serde_json::{Value, json};
use state::State;
use state::resource::PRIORITY_CLASSES;

use super::{AdmissionError, AdmissionOperation, AdmissionRequest};
use crate::object::header::PriorityClassHeader;
use crate::object::record;

const DEFAULT_PREEMPTION_POLICY: &str = "PreemptLowerPriority";

/// The name, priority and preemption policy that a pod gets from its PriorityClass.
struct ResolvedPriorityClass {
    name: String,
    value: i64,
    policy: String,
}

impl ResolvedPriorityClass {
    fn from_object(class: &Value) -> Self {
        let policy = match meta::text(class, &["preemptionPolicy"]) {
            "" => DEFAULT_PREEMPTION_POLICY,
            policy => policy,
        };
        Self {
            name: meta::name(class).to_owned(),
            value: meta::int(class, &["value"]).unwrap_or(0),
            policy: policy.to_owned(),
        }
    }

    /// Looks up a PriorityClass by name. The system classes are found even before their objects are created.
    /// An unreadable class is not found.
    fn find(state: &State, name: &str) -> Option<Self> {
        let system = || {
            let (name, value) = SYSTEM_PRIORITIES.iter().find(|(system, _)| *system == name)?;
            Some(Self { name: (*name).to_owned(), value: *value, policy: DEFAULT_PREEMPTION_POLICY.to_owned() })
        };
        state
            .get(&PRIORITY_CLASSES.key("", name))
            .and_then(|class| record::parse_or_skip(class))
            .map(|class| Self::from_object(&class))
            .or_else(system)
    }

    /// Returns the PriorityClass with `globalDefault`. If a race left several, the lowest priority wins.
    fn global_default(state: &State) -> Option<Self> {
        let all = state.list(PRIORITY_CLASSES, None);
        let named = all.filter(|(_, class)| PriorityClassHeader::new(class).is_global_default());
        // An unreadable class is not the default, because it would otherwise block every new pod.
        let classes = named.filter_map(|(_, class)| record::parse_or_skip(class));
        classes.map(|class| Self::from_object(&class)).min_by_key(|class| class.value)
    }
}

pub(super) fn resolve_pod_priority(request: &mut AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    if let (AdmissionOperation::Update, Some(old)) = (request.operation, request.old) {
        for field in ["priority", "preemptionPolicy"] {
            if meta::at(request.object, &["spec", field]).is_none() {
                meta::copy(request.object, old, &["spec", field]);
            }
        }
        return Ok(());
    }
    let forbidden = |reason: String| Err(AdmissionError::Forbidden(reason));
    let pod = &mut *request.object;
    let named = meta::text(pod, &["spec", "priorityClassName"]).to_owned();
    let class = match named.as_str() {
        "" => ResolvedPriorityClass::global_default(state).unwrap_or(ResolvedPriorityClass {
            name: String::new(),
            value: 0,
            policy: DEFAULT_PREEMPTION_POLICY.to_owned(),
        }),
        name => match ResolvedPriorityClass::find(state, name) {
            Some(class) => class,
            None => return forbidden(format!("no PriorityClass with name {name} was found")),
        },
    };
    if let Some(given) = meta::int(pod, &["spec", "priority"]).filter(|given| *given != class.value) {
        return forbidden(format!(
            "the integer value of priority ({given}) must not be provided in pod spec; priority admission controller computed {} from the given PriorityClass name",
            class.value
        ));
    }
    let given = meta::text(pod, &["spec", "preemptionPolicy"]);
    if meta::at(pod, &["spec", "preemptionPolicy"]).is_some() && given != class.policy {
        return forbidden(format!(
            "the string value of PreemptionPolicy ({given}) must not be provided in pod spec; priority admission controller computed {} from the given PriorityClass name",
            class.policy
        ));
    }
    if !class.name.is_empty() {
        meta::set(pod, &["spec", "priorityClassName"], class.name.into());
    }
    for (field, value) in [("priority", json!(class.value)), ("preemptionPolicy", json!(class.policy))] {
        meta::set(pod, &["spec", field], value);
    }
    Ok(())
}

pub(super) fn reject_second_default(request: &AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    if !meta::flag(request.object, &["globalDefault"]) {
        return Ok(());
    }
    match ResolvedPriorityClass::global_default(state).filter(|class| class.name != meta::name(request.object)) {
        Some(class) => Err(AdmissionError::Forbidden(format!(
            "PriorityClass {} is already marked as default. Only one default can exist",
            class.name
        ))),
        None => Ok(()),
    }
}
