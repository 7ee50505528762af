//! Admission of at-most-once pods: gives them their fencing lease, protects its annotations, rejects a lease that
//! would lose writes, and warns of volumes that cannot fail over.

use k8s_openapi::api::core::v1::{PersistentVolumeClaimSpec, PodSpec, Volume};
use k8s_openapi::api::storage::v1::StorageClass;
use objects::kinds::annotations::{AT_MOST_ONCE, FENCED, FENCING_LEASE_SECONDS, FENCING_OPT_IN};
use objects::kinds::storage_class;
use objects::meta;
use objects::typed::{self, TypedJson as _, items, text};
use serde_json::Value;
use state::State;
use state::resource::{
    CRON_JOBS, DEPLOYMENTS, JOBS, NODES, PODS, REPLICA_SETS, REPLICATION_CONTROLLERS, STATEFUL_SETS, STORAGE_CLASSES,
};

use super::{AdmissionError, AdmissionRequest, default_storage_class};
use crate::failover::fence::{self, DriverVolume, Fence, NoFence, UnfencedVolume, opt_in};
use crate::object::header::ClaimHeader;
use crate::object::{json, record, resource_of};
use crate::storage;

const ANNOTATIONS: &str = "metadata.annotations";
/// Maximum number of Nodes whose support for the NFS fence is checked for one request.
const MAX_CHECKED_NODES: usize = 32;
/// Maximum number of volumes, and of claim templates, that are checked for one request.
const MAX_CHECKED_VOLUMES: usize = 32;

/// Gives a new pod that opts in its fencing lease. An update that omits the lease's annotations keeps them.
pub(super) fn at_most_once(request: &mut AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    let pod = &mut *request.object;
    let Some(old) = request.old else {
        opt_in::apply(pod, state, request.settings);
        return Ok(());
    };

    for name in [AT_MOST_ONCE, FENCING_LEASE_SECONDS, FENCING_OPT_IN, FENCED] {
        if json::entry(pod, ANNOTATIONS, name).is_none()
            && let Some(value) = json::entry(old, ANNOTATIONS, name)
        {
            json::set_entry(pod, ANNOTATIONS, name, value.into());
        }
    }
    // The lease was removed because the pod cannot fail over. Its original manifest must still apply.
    if meta::annotation(old, AT_MOST_ONCE) == "true" && meta::annotation(old, FENCING_LEASE_SECONDS).is_empty() {
        json::remove_entry(pod, ANNOTATIONS, FENCING_LEASE_SECONDS);
    }
    Ok(())
}

/// Rejects a user's pod or workload that names a lease with which a failover would lose writes. An update that keeps
/// the lease passes, as does what a controller creates: such a pod runs, but does not fail over.
pub(super) fn validate_lease(request: &AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    let object = &*request.object;
    let lease = |object| pod_of(request, object).map(|pod| meta::annotation(pod, FENCING_LEASE_SECONDS));
    let Some(pod) = pod_of(request, object) else { return Ok(()) };
    // Validation rejects a duration that is no number.
    let Ok(seconds) = meta::annotation(pod, FENCING_LEASE_SECONDS).parse() else { return Ok(()) };
    if meta::controller(object).is_some() || request.old.is_some_and(|old| lease(old) == lease(object)) {
        return Ok(());
    }

    // The object has been decoded and validated.
    let Ok(spec) = typed::spec::<PodSpec>(pod) else { return Ok(()) };
    let templates = claim_templates(state, object);
    match outlasted_volume(state, meta::namespace(object), &spec, &templates, seconds) {
        Some(volume) => Err(AdmissionError::Forbidden(format!("{volume}; set a lower {FENCING_LEASE_SECONDS}"))),
        None => Ok(()),
    }
}

/// Returns the pod, or the pod template of a workload.
fn pod_of<'a>(request: &AdmissionRequest<'_>, object: &'a Value) -> Option<&'a Value> {
    match resource_of(request.kind) {
        PODS if request.old.is_none() => Some(object),
        DEPLOYMENTS | REPLICA_SETS | STATEFUL_SETS | JOBS | REPLICATION_CONTROLLERS => {
            Some(json::at(object, "spec.template"))
        }
        CRON_JOBS => Some(json::at(object, "spec.jobTemplate.spec.template")),
        _ => None,
    }
}

/// Returns the claim templates of a workload, each with the class that its claims will get.
fn claim_templates(state: &State, workload: &Value) -> Vec<Value> {
    let all = json::items(workload, "spec.volumeClaimTemplates").iter();
    let mut templates = Vec::from_iter(all.take(MAX_CHECKED_VOLUMES).cloned());
    for claim in &mut templates {
        default_storage_class(claim, state);
    }
    templates
}

/// Returns the warnings for a pod, workload or StorageClass that opts in to a failover that would not happen.
pub(super) fn warnings(request: &AdmissionRequest<'_>, state: &State) -> Vec<String> {
    let object = &*request.object;
    let default_seconds = request.settings.node_monitor_grace_period.as_secs();
    if resource_of(request.kind) == STORAGE_CLASSES {
        return class_warnings(state, object, request.old, default_seconds);
    }
    let Some(pod) = pod_of(request, object) else { return Vec::new() };
    let namespace = meta::namespace(object);
    let templates = claim_templates(state, object);
    let opts_in = match meta::annotation(pod, AT_MOST_ONCE) {
        "" => {
            !meta::annotation(pod, FENCING_LEASE_SECONDS).is_empty()
                || opt_in::is_requested_by_volumes(state, namespace, pod)
                || templates.iter().any(|claim| opt_in::is_requested_by_class(state, storage_class(claim)))
        }
        value => value == "true",
    };
    if !opts_in {
        return Vec::new();
    }

    // The object has been decoded and validated.
    let Ok(spec) = typed::spec::<PodSpec>(pod) else { return Vec::new() };
    let seconds = meta::annotation(pod, FENCING_LEASE_SECONDS).parse().unwrap_or(default_seconds);
    let unfenced = unfenced_volume(state, namespace, &spec, &templates)
        .or_else(|| outlasted_volume(state, namespace, &spec, &templates, seconds));
    let warning = |volume| format!("{AT_MOST_ONCE}: the pod will not fail over automatically, because {volume}");
    Vec::from_iter(unfenced.map(warning))
}

/// Returns the first volume of a pod, or of its claim templates, for which a lease of this duration is too long.
fn outlasted_volume(
    state: &State,
    namespace: &str,
    pod: &PodSpec,
    templates: &[Value],
    lease_seconds: u64,
) -> Option<UnfencedVolume> {
    let provisioner = |class: &str| Some(storage::class_of(state, class).ok()?.provisioner);
    let driver = |volume: &Volume| {
        if let Some(driver) = fence::bound_driver(state, namespace, volume) {
            return Some(driver.to_owned());
        }
        let claim = state.get(&storage::claim_key(namespace, fence::claim_name(volume)?))?;
        provisioner(ClaimHeader::new(claim).storage_class())
    };

    let volumes = fence::writable_volumes(pod).into_iter().take(MAX_CHECKED_VOLUMES);
    let volumes = volumes.map(|volume| (volume.name.as_str(), driver(volume)));
    let claims = templates.iter().map(|claim| (meta::name(claim), provisioner(storage_class(claim))));
    volumes.chain(claims).find_map(|(name, driver)| {
        let cause = fence::check_lease(state, &driver?, lease_seconds).err()?;
        Some(UnfencedVolume { name: name.to_owned(), cause })
    })
}

/// Returns the first volume without a fence of a pod or pod template with these claim templates.
fn unfenced_volume(state: &State, namespace: &str, pod: &PodSpec, templates: &[Value]) -> Option<UnfencedVolume> {
    let volumes = fence::writable_volumes(pod).into_iter().take(MAX_CHECKED_VOLUMES);
    let volumes = volumes.map(|volume| (volume.name.as_str(), predict_volume(state, namespace, volume)));
    let claims = templates.iter().map(|claim| (meta::name(claim), predict_claim(state, claim)));
    let mut first_nfs = None;
    for (name, predicted) in volumes.chain(claims) {
        match predicted {
            Ok(Fence::Node) => first_nfs = first_nfs.or(Some(name)),
            Ok(Fence::Detach | Fence::PresumedDetach | Fence::Unneeded) => {}
            Err(cause) => return Some(UnfencedVolume { name: name.to_owned(), cause }),
        }
    }
    Some(UnfencedVolume { name: first_nfs?.to_owned(), cause: unsupported_kernel(state)? })
}

fn predict_volume(state: &State, namespace: &str, volume: &Volume) -> Result<Fence, NoFence> {
    if let Some(name) = fence::claim_name(volume)
        && let Some(claim) = state.get(&storage::claim_key(namespace, name))
        && ClaimHeader::new(claim).is_pending()
    {
        let claim = record::parse_or_skip(claim).ok_or(NoFence::Unreadable)?;
        return predict_claim(state, &claim);
    }
    fence::of_volume(state, namespace, volume)
}

/// Returns the fence of the volume that an unbound claim will get. Nothing is known if it names no volume or class.
fn predict_claim(state: &State, claim: &Value) -> Result<Fence, NoFence> {
    let spec: PersistentVolumeClaimSpec = typed::spec(claim).or(Err(NoFence::Unreadable))?;
    let named = storage::volume_key(text(&spec.volume_name));
    if state.get(&named).is_some() {
        return fence::of_persistent_volume(state, &named);
    }

    let Some(class) = state.get(&STORAGE_CLASSES.key("", storage_class(claim))) else { return Ok(Fence::Unneeded) };
    let class = record::decode_or_skip(class).ok_or(NoFence::Unreadable)?;
    predict_class(state, &class, items(&spec.access_modes))
}

fn predict_class(state: &State, class: &StorageClass, access_modes: &[String]) -> Result<Fence, NoFence> {
    let volume = DriverVolume { driver: &class.provisioner, attributes: class.parameters.as_ref(), access_modes };
    let predicted = fence::of_driver(state, volume)?;
    fence::with_mount_options(predicted, items(&class.mount_options))
}

/// Returns the cause that names a node that cannot fence NFS, if there is one.
fn unsupported_kernel(state: &State) -> Option<NoFence> {
    let mut nodes = state.list(NODES, None).take(MAX_CHECKED_NODES);
    nodes.find_map(|(key, node)| fence::check_kernel(&key.name, node).err())
}

fn class_warnings(state: &State, class: &Value, old: Option<&Value>, lease_seconds: u64) -> Vec<String> {
    let opts_in = |class: &Value| meta::annotation(class, AT_MOST_ONCE) == "true";
    let field = format!("metadata.annotations[{AT_MOST_ONCE}]");
    let mut warnings = Vec::new();
    if old.is_some_and(|old| opts_in(old) != opts_in(class)) {
        warnings.push(format!("{field}: running pods are not affected until they are recreated"));
    }
    if !opts_in(class) {
        return warnings;
    }

    // The object has been decoded and validated.
    let Ok(class) = StorageClass::from_json(class) else { return warnings };
    let unfenced = |cause: NoFence| format!("has no I/O fence: {cause}");
    let obstacle = match predict_class(state, &class, &[]) {
        Ok(Fence::Detach | Fence::PresumedDetach) => None,
        Ok(Fence::Unneeded) => Some("is local to its node".to_owned()),
        Ok(Fence::Node) => unsupported_kernel(state).map(unfenced),
        Err(cause) => Some(unfenced(cause)),
    };
    let obstacle =
        obstacle.or_else(|| fence::check_lease(state, &class.provisioner, lease_seconds).err().map(unfenced));
    if let Some(obstacle) = obstacle {
        warnings.push(format!("{field}: pods will not fail over automatically, because such a volume {obstacle}"));
    }
    warnings
}
