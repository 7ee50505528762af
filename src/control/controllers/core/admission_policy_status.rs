//! Type-checks the expressions of each ValidatingAdmissionPolicy against the schemas of the kinds that it matches, and
//! reports the findings in `status.typeChecking`. They are advice for the policy's author; admission ignores them.
//!
//! As in Kubernetes, each generation is checked once, and rules with wildcards are not checked.

use std::collections::BTreeSet;

use objects::cel::{Environment, ResultType};
use objects::schemas::{OpenApiType, inline_schema};
use objects::typed::DecodeError;
use objects::{Kind, NonStorageApiVersion, ServedKindSet, meta};
use serde_json::{Value, json};
use state::resource::VALIDATING_POLICIES;
use state::{Key, State};

use crate::admission::dynamic::policy::PolicyParameterKind;
use crate::object::record;
use crate::{Controller, ReconcileContext, ReconcilePlan};

/// Maximum number of kinds against which one policy is checked.
const MAX_CHECKED_KINDS: usize = 10;
/// Maximum number of combinations of group, version and resource that are looked up for one policy.
const MAX_LOOKUPS: usize = 1000;
/// Maximum total size of the expressions that are compiled for one policy, in bytes. It limits the number of kinds.
const MAX_COMPILED_BYTES: usize = 256 << 10;
/// Maximum number of warnings in a status.
const MAX_WARNINGS: usize = 50;
/// Maximum size of one warning, in bytes.
const MAX_WARNING_BYTES: usize = 4096;

/// The controller that writes the status of ValidatingAdmissionPolicies.
pub const CONTROLLER: Controller = Controller {
    name: "validatingadmissionpolicy-status",
    watches: &[VALIDATING_POLICIES],
    keys: |_, event| vec![event.key.clone()],
    reconcile,
    resync: |state| crate::controllers::keys_of(state, VALIDATING_POLICIES),
};

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    let Some(current) = state.get(key) else { return Ok(plan) };
    let mut policy = record::parse(current)?;
    let generation = meta::generation(&policy);
    if meta::int(&policy, &["status", "observedGeneration"]).unwrap_or(0) >= generation {
        return Ok(plan);
    }
    let warnings = expression_warnings(&policy, &cx.kinds);
    let type_checking = if warnings.is_empty() { json!({}) } else { json!({"expressionWarnings": warnings}) };
    meta::set(&mut policy, &["status", "observedGeneration"], generation.into());
    meta::set(&mut policy, &["status", "typeChecking"], type_checking);
    plan.update_status(key, current, &policy, cx);
    Ok(plan)
}

fn expression_warnings(policy: &Value, kinds: &ServedKindSet) -> Vec<Value> {
    let affordable = MAX_COMPILED_BYTES / policy["spec"].to_string().len().max(1);
    let environments: Vec<(String, Environment)> = matched_types(policy, kinds)
        .into_iter()
        .take(affordable.clamp(1, MAX_CHECKED_KINDS))
        .filter_map(|of| {
            let (group, version, kind) = of.gvk();
            Some((format!("{group}/{version}, Kind={kind}"), typed_environment(policy, of, kinds)?))
        })
        .collect();
    let check = |(index, validation): (usize, &Value), field: &str| {
        let source = Some(meta::text(validation, &[field])).filter(|source| !source.is_empty())?;
        let findings = environments.iter().filter_map(|(kind, environment)| {
            let error = environment.compile(source, ResultType::Any).err()?.to_string();
            Some(format!("{kind}: {}\n", error.strip_prefix("compilation failed: ").unwrap_or(&error)))
        });
        let warning = findings.collect::<Vec<_>>().join("\n");
        let warning = problem::truncate(warning, MAX_WARNING_BYTES);
        if warning.is_empty() {
            return None;
        }
        Some(json!({"fieldRef": format!("spec.validations[{index}].{field}"), "warning": warning}))
    };
    let validations = meta::list(policy, &["spec", "validations"]).iter().enumerate();
    let checked = validations.flat_map(|item| [check(item, "expression"), check(item, "messageExpression")]);
    checked.flatten().take(MAX_WARNINGS).collect()
}

/// Returns the served types that the rules of a policy name, ordered by group, version and resource.
fn matched_types<'a>(policy: &Value, kinds: &'a ServedKindSet) -> Vec<OpenApiType<'a>> {
    let mut named = BTreeSet::new();
    let mut lookups = 0;
    for rule in meta::list(policy, &["spec", "matchConstraints", "resourceRules"]) {
        let [groups, versions, resources] =
            ["apiGroups", "apiVersions", "resources"].map(|list| meta::list(rule, &[list]));
        let pairs = groups.iter().flat_map(|group| versions.iter().map(move |version| (group, version)));
        let all = pairs.flat_map(|(group, version)| resources.iter().map(move |resource| [group, version, resource]));
        for names in all.take(MAX_LOOKUPS - lookups) {
            named.insert(names.map(|name| name.as_str().unwrap_or("")));
            lookups += 1;
        }
    }
    let served = named.into_iter().filter_map(|[group, version, resource]| kinds.by_version(group, version, resource));
    served.map(|(kind, served_version)| openapi_type(kind, served_version)).collect()
}

fn openapi_type<'a>(kind: &'a Kind, served_version: Option<&'static NonStorageApiVersion>) -> OpenApiType<'a> {
    served_version.map_or(OpenApiType::Kind(kind), OpenApiType::View)
}

/// Returns the environment of a policy's validations in which `object` has the given type, if that has a schema.
fn typed_environment(policy: &Value, of: OpenApiType<'_>, kinds: &ServedKindSet) -> Option<Environment> {
    let param_kind = PolicyParameterKind::of_policy(policy);
    // Parameters of a kind that is not served yet stay untyped.
    let resource = param_kind.as_ref().and_then(|kind| kind.resolve(kinds).ok());
    let params = resource.and_then(|resource| inline_schema(openapi_type(resource.kind, resource.served_version)));
    let untyped = if param_kind.is_some() { Environment::admission().with_params() } else { Environment::admission() };
    let mut environment = untyped.with_schemas(&inline_schema(of)?, params.as_ref());
    for variable in meta::list(policy, &["spec", "variables"]) {
        // Kubernetes reports no findings for variables. One that has any is declared without a type.
        drop(environment.compile_variable(meta::text(variable, &["name"]), meta::text(variable, &["expression"])));
    }
    Some(environment)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use state::resource::VALIDATING_POLICIES;

    use crate::harness::ControllerTestHarness;

    #[test]
    fn each_generation_is_checked_against_the_matched_kinds() {
        let mut world = ControllerTestHarness::new();
        let rule = json!({"apiGroups": ["apps"], "apiVersions": ["v1"], "operations": ["CREATE"],
            "resources": ["deployments"]});
        let validations = json!([{"expression": "object.spec.replicas > 1"}, {"expression": "object.spec.copies > 1"}]);
        let spec = json!({"matchConstraints": {"resourceRules": [rule]}, "validations": validations});
        let key = world.create(VALIDATING_POLICIES, json!({"metadata": {"name": "p"}, "spec": spec}));
        world.settle_and_verify();
        let finding = world.object(&key)["status"]["typeChecking"]["expressionWarnings"][0].clone();
        assert_eq!(finding["fieldRef"], "spec.validations[1].expression");
        let warning = finding["warning"].as_str().expect("a warning");
        assert!(warning.starts_with("apps/v1, Kind=Deployment: ERROR: "), "{warning}");
        assert!(warning.contains("undefined field 'copies'"), "{warning}");

        world.edit(&key, |policy| policy["spec"]["validations"][1]["expression"] = "true".into());
        world.settle_and_verify();
        assert_eq!(world.object(&key)["status"], json!({"observedGeneration": 2, "typeChecking": {}}));
    }
}
