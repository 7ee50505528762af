//! Validation of StatefulSets and of their updates, which may change only a few fields.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::kinds::apps::template;
use crate::kinds::storage::persistentvolumeclaim;
use crate::kinds::validation::amount;
use crate::{FieldErrors, JsonFieldPathAndValue, meta, names};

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

pub(super) fn validate(
    new: &JsonFieldPathAndValue<'_>,
    old: Option<&JsonFieldPathAndValue<'_>>,
    errors: &mut FieldErrors,
) {
    let spec = new.field("spec");
    let management = spec.field("podManagementPolicy");
    match management.text() {
        "" => errors.push(management.required("")),
        "OrderedReady" | "Parallel" => {}
        _ => errors.push(management.invalid("must be 'OrderedReady' or 'Parallel'")),
    }
    validate_update_strategy(&spec.field("updateStrategy"), errors);
    let retention = spec.field("persistentVolumeClaimRetentionPolicy");
    for field in ["whenDeleted", "whenScaled"] {
        retention.field(field).one_of(&["Delete", "Retain"], true, errors);
    }
    for at in [
        spec.field("replicas"),
        spec.field("minReadySeconds"),
        spec.field("revisionHistoryLimit"),
        spec.fields(&["ordinals", "start"]),
    ] {
        at.non_negative(errors);
    }
    template::validate_selector(&spec, "StatefulSet", errors);
    let claimed = with_claims(&spec);
    template::validate_long_running(
        &JsonFieldPathAndValue::new(spec.field("template").path, &claimed),
        "StatefulSet",
        errors,
    );
    if old.is_none() {
        validate_service_and_claims(&spec, errors);
    }
    if let Some(old) = old {
        let mut same = spec.value.clone();
        let old = old.field("spec");
        for field in MUTABLE_FIELDS {
            meta::copy(&mut same, old.value, &[field]);
        }
        if !meta::semantic_eq(&same, old.value) {
            errors.push(spec.forbidden(IMMUTABLE_SPEC_MESSAGE));
        }
    }
}

/// Validates `serviceName` and `volumeClaimTemplates`. Both are immutable, so this runs only on create.
fn validate_service_and_claims(spec: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    let service = spec.field("serviceName");
    if !service.is_empty() {
        errors.extend(names::label(service.text()).into_iter().map(|message| service.invalid(message)));
    }
    for claim in spec.field("volumeClaimTemplates").items() {
        persistentvolumeclaim::validate_spec(&claim.field("spec"), errors);
    }
}

fn validate_update_strategy(strategy: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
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

/// Returns the pod template with a placeholder volume for each claim template, replacing any volume of the same name.
fn with_claims(spec: &JsonFieldPathAndValue<'_>) -> Value {
    let mut template = spec.field("template").value.clone();
    if template.get("spec").is_none() {
        return template;
    }
    let claims = spec.field("volumeClaimTemplates");
    let claims: Vec<&str> = claims.items().map(|claim| claim.fields(&["metadata", "name"]).text()).collect();
    let mut volumes = meta::list(&template, &["spec", "volumes"]).to_vec();
    let replaced = BTreeSet::from_iter(claims.iter().copied());
    volumes.retain(|volume| !replaced.contains(meta::text(volume, &["name"])));
    volumes.extend(claims.iter().map(|claim| json!({"name": claim, "emptyDir": {}})));
    if !volumes.is_empty() {
        meta::set(&mut template, &["spec", "volumes"], volumes.into());
    }
    template
}
