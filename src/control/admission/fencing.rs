//! Admission of at-most-once pods: gives them their fencing lease, protects its annotations, and warns of volumes that
//! cannot fail over.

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
use crate::object::header::{ClaimHeader, VolumeHeader};
use crate::object::{json, record, resource_of};
use crate::storage;
use crate::vendors::longhorn;

const ANNOTATIONS: &str = "metadata.annotations";
/// Maximum number of Nodes whose support for the NFS fence is checked for one request.
const MAX_CHECKED_NODES: usize = 32;
/// Maximum number of volumes, and of claim templates, that are checked for one request.
const MAX_CHECKED_VOLUMES: usize = 32;
/// The default of Longhorn's `engine-replica-timeout`, after which a node that is cut off writes to its replica alone.
const LONGHORN_TIMEOUT_SECONDS: u64 = 8;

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

/// Returns the warnings for a pod, workload or StorageClass that opts in to a failover that would not happen or
/// could lose writes.
pub(super) fn warnings(request: &AdmissionRequest<'_>, state: &State) -> Vec<String> {
    let object = &*request.object;
    let default_seconds = request.settings.node_monitor_grace_period.as_secs();
    let pod = match resource_of(request.kind) {
        STORAGE_CLASSES => return class_warnings(state, object, request.old, default_seconds),
        PODS if request.old.is_none() => object,
        DEPLOYMENTS | REPLICA_SETS | STATEFUL_SETS | JOBS | REPLICATION_CONTROLLERS => {
            json::at(object, "spec.template")
        }
        CRON_JOBS => json::at(object, "spec.jobTemplate.spec.template"),
        _ => return Vec::new(),
    };
    let namespace = meta::namespace(object);
    let mut templates =
        Vec::from_iter(json::items(object, "spec.volumeClaimTemplates").iter().take(MAX_CHECKED_VOLUMES).cloned());
    for claim in &mut templates {
        default_storage_class(claim, state);
    }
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
    if let Some(volume) = unfenced_volume(state, namespace, &spec, &templates) {
        return vec![format!("{AT_MOST_ONCE}: the pod will not fail over automatically, because {volume}")];
    }
    if !uses_longhorn(state, namespace, &spec, &templates) {
        return Vec::new();
    }
    // Validation rejects a duration that is no number.
    Vec::from_iter(longhorn_warning(meta::annotation(pod, FENCING_LEASE_SECONDS).parse().unwrap_or(default_seconds)))
}

fn uses_longhorn(state: &State, namespace: &str, pod: &PodSpec, templates: &[Value]) -> bool {
    let is_longhorn =
        |class: &str| storage::class_of(state, class).is_ok_and(|one| one.provisioner == longhorn::DRIVER);
    let names = fence::writable_volumes(pod).into_iter().take(MAX_CHECKED_VOLUMES).filter_map(fence::claim_name);
    let mut claims = names.filter_map(|name| state.get(&storage::claim_key(namespace, name)));
    templates.iter().any(|claim| is_longhorn(storage_class(claim)))
        || claims.any(|claim| match storage::volume_of(claim).and_then(|volume| state.get(&volume)) {
            Some(volume) => VolumeHeader::new(volume).driver() == longhorn::DRIVER,
            None => is_longhorn(ClaimHeader::new(claim).storage_class()),
        })
}

fn longhorn_warning(lease_seconds: u64) -> Option<String> {
    if lease_seconds < LONGHORN_TIMEOUT_SECONDS {
        return None;
    }
    Some(format!(
        "{AT_MOST_ONCE}: a failover can lose acknowledged writes unless the lease of {lease_seconds} s is shorter \
         than Longhorn's engine-replica-timeout ({LONGHORN_TIMEOUT_SECONDS} s by default); set a lower \
         {FENCING_LEASE_SECONDS} on the pod"
    ))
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
    if let Some(obstacle) = obstacle {
        warnings.push(format!("{field}: pods will not fail over automatically, because such a volume {obstacle}"));
    } else if class.provisioner == longhorn::DRIVER {
        warnings.extend(longhorn_warning(lease_seconds));
    }
    warnings
}
