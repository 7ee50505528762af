//! The `Priority` plugin: resolves a pod's priority and preemption policy from its PriorityClass. A pod cannot choose
//! other values directly.

use k8s_openapi::api::scheduling::v1::PriorityClass;
use objects::kinds::SYSTEM_PRIORITIES;
use objects::typed::{TypedJson as _, text};
use state::resource::PRIORITY_CLASSES;
use state::{Record, State};

use super::views::{self, PodOptions};
use super::{AdmissionError, AdmissionOperation, AdmissionRequest};
use crate::object::header::PriorityClassHeader;
use crate::object::{json, record};

const PRIORITY: &str = "spec.priority";
const PREEMPTION_POLICY: &str = "spec.preemptionPolicy";
const DEFAULT_PREEMPTION_POLICY: &str = "PreemptLowerPriority";

/// The name, priority and preemption policy that a pod gets from its PriorityClass.
struct ResolvedPriorityClass {
    name: String,
    value: i64,
    policy: String,
}

impl ResolvedPriorityClass {
    fn with_default_policy(name: &str, value: i64) -> Self {
        Self { name: name.to_owned(), value, policy: DEFAULT_PREEMPTION_POLICY.to_owned() }
    }

    /// Reads a stored PriorityClass, or returns `None` if it is unreadable.
    fn from_record(record: &Record) -> Option<Self> {
        let class: PriorityClass = record::decode_or_skip(record)?;
        let policy = match text(&class.preemption_policy) {
            "" => DEFAULT_PREEMPTION_POLICY,
            policy => policy,
        };
        Some(Self {
            name: text(&class.metadata.name).to_owned(),
            value: class.value.unwrap_or(0).into(),
            policy: policy.to_owned(),
        })
    }

    /// Looks up a PriorityClass by name. The system classes are found even before their objects are created.
    /// An unreadable class is not found.
    fn find(state: &State, name: &str) -> Option<Self> {
        if let Some(record) = state.get(&PRIORITY_CLASSES.key("", name))
            && let Some(class) = Self::from_record(record)
        {
            return Some(class);
        }
        let (_, value) = SYSTEM_PRIORITIES.iter().find(|(system, _)| *system == name)?;
        Some(Self::with_default_policy(name, *value))
    }

    /// Returns the PriorityClass with `globalDefault`. If a race left several, the lowest priority wins.
    fn global_default(state: &State) -> Option<Self> {
        let all = state.list(PRIORITY_CLASSES, None);
        let defaults = all.filter(|(_, class)| PriorityClassHeader::new(class).is_global_default());
        // An unreadable class is not the default, because it would otherwise block every new pod.
        defaults.filter_map(|(_, class)| Self::from_record(class)).min_by_key(|class| class.value)
    }
}

/// Sets the priority and the preemption policy of a new pod. An update that omits them keeps them.
pub(super) fn resolve_pod_priority(request: &mut AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    let pod = &mut *request.object;
    if request.operation == AdmissionOperation::Update
        && let Some(old) = request.old
    {
        for path in [PRIORITY, PREEMPTION_POLICY] {
            if json::at(pod, path).is_null() {
                json::copy(pod, old, path);
            }
        }
        return Ok(());
    }

    let class = resolve(&views::pod_spec(pod)?, state)?;
    if !class.name.is_empty() {
        json::set(pod, "spec.priorityClassName", class.name.into());
    }
    json::set(pod, PRIORITY, class.value.into());
    json::set(pod, PREEMPTION_POLICY, class.policy.into());
    Ok(())
}

/// Returns the class of a new pod. Fails if it does not exist, or if the pod contradicts it.
fn resolve(pod: &PodOptions<'_>, state: &State) -> Result<ResolvedPriorityClass, AdmissionError> {
    let class = match pod.priority_class_name.unwrap_or_default() {
        "" => ResolvedPriorityClass::global_default(state)
            .unwrap_or_else(|| ResolvedPriorityClass::with_default_policy("", 0)),
        name => ResolvedPriorityClass::find(state, name).ok_or_else(|| {
            AdmissionError::ForbiddenBeforeNaming(format!("no PriorityClass with name {name} was found"))
        })?,
    };

    if let Some(given) = pod.priority
        && given != class.value
    {
        return Err(AdmissionError::Forbidden(format!(
            "the integer value of priority ({given}) must not be provided in pod spec; priority admission controller \
             computed {} from the given PriorityClass name",
            class.value
        )));
    }
    if let Some(given) = pod.preemption_policy
        && given != class.policy
    {
        return Err(AdmissionError::Forbidden(format!(
            "the string value of PreemptionPolicy ({given}) must not be provided in pod spec; priority admission \
             controller computed {} from the given PriorityClass name",
            class.policy
        )));
    }
    Ok(class)
}

pub(super) fn reject_second_default(request: &AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    let class = PriorityClass::from_json(request.object)?;
    if class.global_default == Some(true)
        && let Some(current) = ResolvedPriorityClass::global_default(state)
        && current.name != text(&class.metadata.name)
    {
        let reason = format!("PriorityClass {} is already marked as default. Only one default can exist", current.name);
        return Err(AdmissionError::Forbidden(reason));
    }
    Ok(())
}
