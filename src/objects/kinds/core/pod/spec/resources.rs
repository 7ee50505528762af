//! Validation of resource requests, limits, claims and resize policies. Upstream: `validateResourceRequirements`.

use std::collections::BTreeSet;

use serde_json::json;

use super::PodSpecScope;
use crate::kinds::core::pod::requests::{amounts, container_amounts};
use crate::kinds::validation::resources;
use crate::quantity::Quantity;
use crate::{FieldErrorType, FieldErrors, FieldRef, names};

const HUGE_PAGES: &str = "hugepages-";

/// A validator of a resource's name. Its first argument is the map entry.
type ResourceNameRule = fn(&FieldRef<'_>, &str, &mut FieldErrors);

/// Validates a container's `resources` and `resizePolicy`.
pub(super) fn validate_container(container: &FieldRef<'_>, scope: &PodSpecScope<'_>, errors: &mut FieldErrors) {
    let requirements = container.field("resources");
    validate_amounts(&requirements, validate_container_resource_name, errors);
    validate_claim_names(&requirements.field("claims"), &scope.claims, errors);
    let policies = container.field("resizePolicy");
    let mut seen = BTreeSet::new();
    for policy in policies.items() {
        // Kubernetes reports these errors without the list index.
        let [resource, restart] = ["resourceName", "restartPolicy"]
            .map(|field| FieldRef::new(policies.path.clone(), policy.field(field).value));
        errors.extend((!seen.insert(resource.text())).then(|| policy.duplicate(resource.text())));
        resource.one_of(&["cpu", "memory"], true, errors);
        restart.one_of(&["NotRequired", "RestartContainer"], true, errors);
        if scope.spec.field("restartPolicy").text() == "Never" && restart.text() != "NotRequired" {
            errors.push(restart.invalid_value(restart.text(), "must be 'NotRequired' when `restartPolicy` is 'Never'"));
        }
    }
}

/// Validates the pod-level `resources`.
pub(super) fn validate_pod_level(scope: &PodSpecScope<'_>, errors: &mut FieldErrors) {
    let requirements = scope.spec.field("resources");
    let claims = requirements.field("claims");
    if claims.is_set() {
        errors.push(claims.forbidden("claims may not be set for Resources at pod-level"));
    }
    validate_amounts(&requirements, validate_pod_resource_name, errors);
    validate_claim_names(&claims, &scope.claims, errors);
    if requirements.is_set() {
        validate_containers_fit(&scope.spec, errors);
    }
}

/// Validates that the containers are within the pod-level `resources`. Upstream: `validatePodResourceConsistency`.
fn validate_containers_fit(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let requirements = spec.field("resources");
    let requested = container_amounts(spec.value, "requests");
    for (name, request) in amounts(requirements.value, &["requests"]) {
        if let Some(sum) = requested.get(&name)
            && *sum > request
        {
            let message = format!("must be greater than or equal to aggregate container requests of {sum}");
            errors.push(requirements.field("requests").key(&name).invalid(message));
        }
    }

    let limits = amounts(requirements.value, &["limits"]);
    for (index, container) in spec.field("containers").items().enumerate() {
        for (name, limit) in amounts(container.value, &["resources", "limits"]) {
            if let Some(most) = limits.get(&name)
                && limit > *most
            {
                // This is the path that Kubernetes reports.
                let at = FieldRef::new(format!("{}.containers[{index}][{name}].limits", requirements.path), spec.value);
                let message = format!("must be less than or equal to pod limits of {most}");
                errors.push(at.invalid_value(limit.to_string(), message));
            }
        }
    }
}

/// Validates the overhead of a pod or RuntimeClass. Kubernetes reports its errors as those of limits.
pub(crate) fn validate_overhead(at: &FieldRef<'_>, errors: &mut FieldErrors) {
    if !at.is_empty() {
        let requirements = json!({"limits": at.value});
        validate_amounts(&FieldRef::new(at.path.clone(), &requirements), validate_container_resource_name, errors);
    }
}

fn validate_amounts(requirements: &FieldRef<'_>, validate_name: ResourceNameRule, errors: &mut FieldErrors) {
    let limits = requirements.field("limits");
    let requests = requirements.field("requests");
    let mut has_huge_pages = false;
    let mut has_cpu_or_memory = false;
    for (name, at) in limits.entries().chain(requests.entries()) {
        validate_name(&at, name, errors);
        resources::validate_amount(name, &at, errors);
        has_cpu_or_memory |= matches!(name, "cpu" | "memory");
        let Some(size) = name.strip_prefix(HUGE_PAGES) else { continue };
        has_huge_pages = true;
        let page_bytes = Quantity::parse(size).ok().filter(Quantity::is_whole).map_or(0, |size| size.value());
        if page_bytes <= 0 || Quantity::parse(at.text()).is_ok_and(|amount| amount.value() % page_bytes != 0) {
            errors.push(at.invalid(format!("{} is not positive integer multiple of {name}", at.text())));
        }
    }
    for (name, request) in requests.entries() {
        let may_overcommit = is_native(name) && !name.starts_with(HUGE_PAGES);
        let limit = limits.key(name).text();
        let problem = match (Quantity::parse(request.text()), Quantity::parse(limit)) {
            (Ok(_), Err(_)) if !may_overcommit => {
                errors.push(limits.required("Limit must be set for non overcommitable resources"));
                continue;
            }
            (Ok(amount), Ok(most)) if !may_overcommit && amount != most => "equal to",
            (Ok(amount), Ok(most)) if amount > most => "less than or equal to",
            _ => continue,
        };
        errors.push(requests.invalid_value(request.text(), format!("must be {problem} {name} limit of {limit}")));
    }
    if has_huge_pages && !has_cpu_or_memory {
        errors.push(requirements.forbidden("HugePages require cpu or memory"));
    }
}

fn is_native(name: &str) -> bool {
    !name.contains('/') || name.contains("kubernetes.io/")
}

/// Validates the name of a resource that a container may request. Upstream: `validateContainerResourceName`.
pub(crate) fn validate_container_resource_name(at: &FieldRef<'_>, name: &str, errors: &mut FieldErrors) {
    resources::validate_name(name, at, errors);
    let is_standard = matches!(name, "cpu" | "memory" | "ephemeral-storage") || name.starts_with(HUGE_PAGES);
    if !name.contains('/') && !is_standard {
        errors.push(at.invalid_value(name, "must be a standard resource for containers"));
    } else if !is_native(name)
        && (name.starts_with("requests.") || !names::qualified_name(&format!("requests.{name}")).is_empty())
    {
        errors.push(at.invalid_value(name, "doesn't follow extended resource name standard"));
    }
}

fn validate_pod_resource_name(at: &FieldRef<'_>, name: &str, errors: &mut FieldErrors) {
    let known_errors = errors.len();
    resources::validate_name(name, at, errors);
    if errors.len() == known_errors && !matches!(name, "cpu" | "memory") && !name.starts_with(HUGE_PAGES) {
        errors.push(at.unsupported(&["cpu", HUGE_PAGES, "memory"]).with_value(name.into()));
    }
}

/// Validates a pod's `resourceClaims` and returns their names.
pub(super) fn validate_pod_claims<'a>(claims: &FieldRef<'a>, errors: &mut FieldErrors) -> BTreeSet<&'a str> {
    let mut seen = BTreeSet::new();
    for claim in claims.items() {
        let name = claim.field("name");
        if !name.is_empty() && !seen.insert(name.text()) {
            errors.push(name.duplicate(name.text()));
        } else {
            super::validate_required(&name, names::label, errors);
        }
        let sources = ["resourceClaimName", "resourceClaimTemplateName"].map(|field| claim.field(field));
        match sources.iter().filter(|source| source.is_set()).count() {
            0 => errors.push(claim.invalid("must specify one of: `resourceClaimName`, `resourceClaimTemplateName`")),
            1 => {}
            _ => errors.push(
                claim.invalid("at most one of `resourceClaimName` or `resourceClaimTemplateName` may be specified"),
            ),
        }
        sources.iter().filter(|source| source.is_set()).for_each(|source| source.check(names::subdomain, errors));
    }
    seen
}

fn validate_claim_names(claims: &FieldRef<'_>, known: &BTreeSet<&str>, errors: &mut FieldErrors) {
    let mut seen = BTreeSet::new();
    for claim in claims.items() {
        let name = claim.field("name").text();
        let request = claim.field("request");
        if name.is_empty() {
            errors.push(claim.required(""));
            continue;
        }
        super::validate_optional(&request, names::label, errors);
        errors.extend((!seen.insert((name, request.text()))).then(|| claim.duplicate(name)));
        if !known.contains(name) {
            let hint = if known.is_empty() { " which is empty" } else { "" };
            let why = format!("must be one of the names in pod.spec.resourceClaims{hint}");
            errors.push(claim.error(FieldErrorType::NotFound, why).with_value(name.into()));
        }
    }
}
