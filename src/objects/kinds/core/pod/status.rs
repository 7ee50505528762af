//! Preparation and validation of writes to a pod's `/status`. Upstream: `ValidatePodStatusUpdate`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;

use serde_json::Value;

use super::spec::{names_of, security};
use crate::kinds::validation::address;
use crate::{FieldErrorType, FieldErrors, FieldRef, meta, names};

/// The lists of container statuses, in the order of the lists of containers.
const CONTAINER_STATUS_LISTS: [&str; 3] = ["initContainerStatuses", "containerStatuses", "ephemeralContainerStatuses"];

/// Keeps the QoS class and the observed generations if the client omits them, and drops the fields about devices.
pub(super) fn prepare(new: &mut Value, old: &Value) {
    for path in ["qosClass", "observedGeneration"].map(|field| ["status", field]) {
        if meta::at(new, &path).is_none_or(meta::is_empty) {
            meta::copy(new, old, &path);
        }
    }
    let mut earlier = BTreeMap::<&str, VecDeque<&Value>>::new();
    for condition in meta::list(old, &["status", "conditions"]) {
        earlier.entry(meta::text(condition, &["type"])).or_default().push_back(condition);
    }
    for condition in meta::list_mut(new, &["status", "conditions"]) {
        if let Some(before) = earlier.get_mut(meta::text(condition, &["type"])).and_then(VecDeque::pop_front)
            && meta::int(condition, &["observedGeneration"]).unwrap_or(0) == 0
        {
            meta::copy(condition, before, &["observedGeneration"]);
        }
    }
    meta::remove(new, &["status", "extendedResourceClaimStatus"]);
    for list in CONTAINER_STATUS_LISTS {
        for container in meta::list_mut(new, &["status", list]) {
            meta::remove(container, &["allocatedResourcesStatus"]);
        }
    }
}

/// Validates a pod's status by itself.
pub(super) fn validate(pod: &FieldRef<'_>, errors: &mut FieldErrors) {
    let status = pod.field("status");
    for condition in status.field("conditions").items() {
        validate_generation(&condition, errors);
        FieldRef::new(condition.field("Type").path, condition.field("type").value).check(names::qualified_name, errors);
    }
    validate_generation(&status, errors);
    let nominated = status.field("nominatedNodeName");
    if !nominated.is_empty() {
        nominated.check(names::subdomain, errors);
    }
    let claims = names_of(&pod.field("spec"), "resourceClaims");
    let mut seen = BTreeSet::new();
    for name in status.field("resourceClaimStatuses").items().map(|claim| claim.field("name")) {
        if !claims.contains(name.text()) {
            errors.push(name.invalid_value(name.text(), "must match the name of an entry in `spec.resourceClaims`"));
        }
        errors.extend((!seen.insert(name.text())).then(|| name.duplicate(name.text())));
    }
    validate_addresses(&status, errors);
    // Kubernetes accepts any `hostIP`. A kubelet's report, which comes without containers, must have an address.
    let host_ip = status.field("hostIP");
    if !host_ip.is_empty() && pod.fields(&["spec", "containers"]).is_empty() {
        address::validate_ip(&host_ip, errors);
    }
    for container in CONTAINER_STATUS_LISTS.into_iter().flat_map(|list| status.field(list).items()) {
        let user = container.fields(&["user", "linux"]);
        let ids = ["uid", "gid"].map(|field| user.field(field));
        ids.into_iter()
            .chain(user.field("supplementalGroups").items())
            .for_each(|id| security::validate_id(&id, errors));
    }
}

fn validate_generation(owner: &FieldRef<'_>, errors: &mut FieldErrors) {
    let generation = owner.field("observedGeneration");
    if generation.int().is_some_and(|generation| generation < 0) {
        errors.push(generation.invalid("must be a non-negative integer"));
    }
}

fn validate_addresses(status: &FieldRef<'_>, errors: &mut FieldErrors) {
    let [pod_ip, pod_ips, host_ip, host_ips] = ["podIP", "podIPs", "hostIP", "hostIPs"].map(|name| status.field(name));
    // Defaulting makes them equal, but a kubelet's report is not defaulted.
    if !pod_ip.is_empty() && pod_ips.items().next().is_none_or(|first| first.field("ip").value != pod_ip.value) {
        address::validate_ip(&pod_ip, errors);
    }
    if let Some(first) = host_ips.items().next().map(|first| first.field("ip"))
        && first.text() != host_ip.text()
    {
        errors.push(first.invalid_value(first.text(), "must be equal to `hostIP`"));
    }
    for list in [pod_ips, host_ips] {
        let mut families = BTreeSet::new();
        let mut malformed = None;
        for (index, item) in list.items().enumerate() {
            let ip = FieldRef::new(item.path.clone(), item.field("ip").value);
            address::validate_ip(&ip, errors);
            match ip.text().parse::<IpAddr>() {
                Ok(ip) => drop(families.insert(ip.is_ipv4())),
                Err(_) => malformed = malformed.or(Some((index, ip.text()))),
            }
        }
        if list.len() < 2 {
            continue;
        }
        if let Some((index, text)) = malformed {
            let why = format!("failed to check for dual stack with error:invalid IP[{index}]: {text}");
            errors.push(list.error(FieldErrorType::Internal, why));
        }
        if families.len() < list.len() {
            errors.push(list.invalid("may specify no more than one IP for each IP family"));
        }
    }
}

/// Validates that the QoS class stays, and that no container leaves the terminated state unless it may restart.
pub(super) fn validate_change(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    let status = new.field("status");
    let before = old.field("status");
    let spec = old.field("spec");
    // A kubelet's report comes without the pod's containers. It states what has happened, so it is not judged.
    if spec.field("containers").is_empty() {
        return;
    }
    status.field("qosClass").immutable(&before.field("qosClass"), errors);
    for (list, statuses) in super::spec::CONTAINER_LISTS.into_iter().zip(CONTAINER_STATUS_LISTS) {
        let containers = meta::list(spec.value, &[list]).iter();
        let containers: BTreeMap<&str, &Value> = containers.map(|one| (meta::text(one, &["name"]), one)).collect();
        let live = meta::list(status.value, &[statuses]).iter();
        let live = live.filter(|one| meta::at(one, &["state", "terminated"]).is_none());
        let live: BTreeSet<&str> = live.map(|one| meta::text(one, &["name"])).collect();
        let pod_policy = if list == "ephemeralContainers" { "Never" } else { spec.field("restartPolicy").text() };
        for earlier in before.field(statuses).items() {
            let name = earlier.field("name").text();
            let end = earlier.fields(&["state", "terminated"]);
            let container = containers.get(name).copied().unwrap_or(&Value::Null);
            if end.is_set()
                && live.contains(name)
                && !may_restart(container, pod_policy, end.field("exitCode").int().unwrap_or(0))
            {
                errors.push(earlier.field("state").forbidden("may not be transitioned to non-terminated state"));
            }
        }
    }
}

/// Returns whether a container restarts after it has exited. Upstream: `ContainerShouldRestart`.
fn may_restart(container: &Value, pod_policy: &str, exit_code: i64) -> bool {
    let has_rule = meta::list(container, &["restartPolicyRules"]).iter().any(|rule| {
        let is_listed = meta::list(rule, &["exitCodes", "values"]).iter().any(|code| code.as_i64() == Some(exit_code));
        is_listed == (meta::text(rule, &["exitCodes", "operator"]) == "In")
    });
    match meta::at(container, &["restartPolicy"]).and_then(Value::as_str).unwrap_or(pod_policy) {
        "Never" => has_rule,
        "OnFailure" => has_rule || exit_code != 0,
        _ => true,
    }
}
