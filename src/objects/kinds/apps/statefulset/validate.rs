//! Validation of StatefulSets and of their updates, which may change only a few fields.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::kinds::apps::template;
use crate::kinds::storage::persistentvolumeclaim;
use crate::kinds::validation::amount;
use crate::kinds::validation::status::ratchet;
use crate::{FieldErrors, FieldRef, meta, names};

const MUTABLE_FIELDS: &[&str] = &[
    "replicas",
    "ordinals",
    "template",
    "updateStrategy",
    "revisionHistoryLimit",
    "persistentVolumeClaimRetentionPolicy",
    "minReadySeconds",
];
const IMMUTABLE_SPEC_MESSAGE: &str = "updates to statefulset spec for fields other than 'replicas', 'ordinals', 'template', 'updateStrategy', 'revisionHistoryLimit', 'persistentVolumeClaimRetentionPolicy' and 'minReadySeconds' are forbidden";

pub(super) fn validate(new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    ratchet(new, old, errors, |object, errors| validate_spec(&object.field("spec"), errors));
    let spec = new.field("spec");
    let Some(old) = old else { return validate_service_and_claims(&spec, errors) };
    let mut same = spec.value.clone();
    let before = old.field("spec").value;
    for field in MUTABLE_FIELDS {
        meta::copy(&mut same, before, &[field]);
    }
    if !meta::semantic_eq(&same, before) {
        errors.push(spec.forbidden(IMMUTABLE_SPEC_MESSAGE));
    }
}

fn validate_spec(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let management = spec.field("podManagementPolicy");
    match management.text() {
        "" => errors.push(management.required("")),
        "OrderedReady" | "Parallel" => {}
        _ => errors.push(management.invalid("must be 'OrderedReady' or 'Parallel'")),
    }
    validate_update_strategy(&spec.field("updateStrategy"), errors);
    let retention = spec.field("persistentVolumeClaimRetentionPolicy");
    for field in ["whenDeleted", "whenScaled"] {
        retention.field(field).supported(&["Retain", "Delete"], errors);
    }
    for at in [spec.field("replicas"), spec.field("minReadySeconds"), spec.fields(&["ordinals", "start"])] {
        at.non_negative(errors);
    }
    let selector = spec.field("selector");
    errors.extend((!selector.is_set()).then(|| selector.required("")));
    if template::validate_selector(spec, "StatefulSet", errors) {
        let effective = effective_template(spec);
        template::validate_long_running(&FieldRef::new(spec.field("template").path, &effective), "StatefulSet", errors);
    } else {
        errors.push(selector.invalid(""));
    }
}

/// Validates `serviceName` and `volumeClaimTemplates`. Both are immutable, so this runs only on create.
fn validate_service_and_claims(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let service = spec.field("serviceName");
    if !service.is_empty() {
        errors.extend(names::label(service.text()).into_iter().map(|message| service.invalid(message)));
    }
    for claim in spec.field("volumeClaimTemplates").items() {
        persistentvolumeclaim::validate_spec(&claim.field("spec"), errors);
    }
}

fn validate_update_strategy(strategy: &FieldRef<'_>, errors: &mut FieldErrors) {
    let rolling = strategy.field("rollingUpdate");
    match strategy.field("type").text() {
        "OnDelete" if rolling.is_set() => {
            errors.push(rolling.invalid("only allowed for updateStrategy 'RollingUpdate'"));
        }
        "OnDelete" => {}
        "RollingUpdate" => {
            rolling.field("partition").non_negative(errors);
            let unavailable = rolling.field("maxUnavailable");
            amount::validate_int_or_percent(&unavailable, errors);
            amount::validate_at_most_100_percent(&unavailable, errors);
            if amount::is_zero(&unavailable) {
                errors.push(unavailable.invalid("cannot be 0"));
            }
        }
        _ => errors.push(strategy.invalid("must be 'RollingUpdate' or 'OnDelete'")),
    }
}

/// Returns the pod template as the controller uses it: each claim template adds a volume or replaces that of the same
/// name, and the hostname and subdomain are the controller's.
fn effective_template(spec: &FieldRef<'_>) -> Value {
    let mut template = spec.field("template").value.clone();
    for field in ["hostname", "subdomain"] {
        meta::remove(&mut template, &["spec", field]);
    }
    let claims = spec.field("volumeClaimTemplates").items().map(|claim| claim.fields(&["metadata", "name"]).text());
    let mut seen = BTreeSet::new();
    let claims: Vec<&str> = claims.filter(|claim| seen.insert(*claim)).collect();
    let own = meta::list(&template, &["spec", "volumes"]).iter();
    let own = own.filter(|volume| !seen.contains(meta::text(volume, &["name"]))).cloned();
    let claimed = claims.iter().map(|claim| json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}}));
    let volumes: Vec<Value> = claimed.chain(own).collect();
    meta::set(&mut template, &["spec", "volumes"], volumes.into());
    template
}
