//! Tests of policies on the writes of controllers. The API server's tests cover the responses to clients.

use std::time::Duration;

use serde_json::{Value, json};
use state::resource::{
    CONFIG_MAPS, MUTATING_POLICIES, MUTATING_POLICY_BINDINGS, PODS, REPLICA_SETS, VALIDATING_POLICIES,
    VALIDATING_POLICY_BINDINGS,
};
use state::{Key, Resource};

use crate::harness::{ControllerTestHarness, deployment, pod};
use crate::object::write;

/// Creates a policy or binding with the name `p`.
fn create(world: &mut ControllerTestHarness, resource: Resource<'_>, spec: Value) -> Key {
    world.create(resource, json!({"metadata": {"name": "p"}, "spec": spec}))
}

fn new_pods() -> Value {
    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]});
    json!({"resourceRules": [rule]})
}

#[test]
fn the_pods_of_a_replica_set_are_denied_until_the_policy_changes() {
    let mut world = ControllerTestHarness::new();
    let spec = json!({"matchConstraints": new_pods(), "validations": [{"expression": "false"}]});
    let policy = create(&mut world, VALIDATING_POLICIES, spec);
    create(&mut world, VALIDATING_POLICY_BINDINGS, json!({"policyName": "p", "validationActions": ["Deny"]}));
    let replica_set = world.create(REPLICA_SETS, deployment("web", 2));
    world.settle();
    assert_eq!(world.condition(&replica_set, "ReplicaFailure"), "True: FailedCreate");
    world.advance(Duration::from_secs(30));
    let denial = "Error creating: pods \"web-\" is forbidden: ValidatingAdmissionPolicy 'p' with binding 'p' denied \
                  request: failed expression: false";
    assert_eq!(world.events_about("web"), [("FailedCreate".to_owned(), denial.to_owned())]);

    world.edit(&policy, |policy| policy["spec"]["validations"][0]["expression"] = "true".into());
    world.advance(Duration::from_secs(10));
    assert_eq!(world.pods().len(), 2);
}

#[test]
fn a_denial_that_differs_for_every_pod_does_not_keep_the_replica_set_busy() {
    let mut world = ControllerTestHarness::new();
    let validation = json!({"expression": "false", "messageExpression": "'not ' + object.metadata.uid"});
    create(&mut world, VALIDATING_POLICIES, json!({"matchConstraints": new_pods(), "validations": [validation]}));
    create(&mut world, VALIDATING_POLICY_BINDINGS, json!({"policyName": "p", "validationActions": ["Deny"]}));
    world.create(REPLICA_SETS, deployment("web", 1));
    world.settle();
    assert!(world.events_about("web").len() <= 3, "{:?}", world.events_about("web"));
}

#[test]
fn the_pods_of_a_replica_set_are_mutated() {
    let mut world = ControllerTestHarness::new();
    let expression = "Object{metadata: Object.metadata{annotations: {'seen': 'yes'}}}";
    let mutations = json!([{"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": expression}}]);
    let spec = json!({"matchConstraints": new_pods(), "mutations": mutations, "reinvocationPolicy": "Never"});
    create(&mut world, MUTATING_POLICIES, spec);
    create(&mut world, MUTATING_POLICY_BINDINGS, json!({"policyName": "p"}));
    world.create(REPLICA_SETS, deployment("web", 1));
    world.settle();
    assert_eq!(world.object(&world.pods()[0].0)["metadata"]["annotations"]["seen"], "yes");
}

#[test]
fn parameters_that_reach_a_limit_do_not_switch_a_policy_off() {
    // The first expression is charged for its length when it fails, which is cheap to evaluate.
    let costly = format!("object.absent == '{}'", "a".repeat(50_000));
    for (count, bytes, expression, expected) in
        [(1100, 0, costly.as_str(), "cost budget"), (9, 1_000_000, "false", "bytes of params")]
    {
        let mut world = ControllerTestHarness::new();
        for number in 0..count {
            let metadata = json!({"name": format!("c{number}"), "namespace": "default", "labels": {"a": "b"}});
            world.create(CONFIG_MAPS, json!({"metadata": metadata, "data": {"a": "a".repeat(bytes)}}));
        }
        let policy = json!({
            "matchConstraints": new_pods(), "failurePolicy": "Ignore", "validations": [{"expression": expression}],
            "paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
        });
        create(&mut world, VALIDATING_POLICIES, policy);
        let parameters = json!({"selector": {"matchLabels": {"a": "b"}}, "parameterNotFoundAction": "Allow"});
        let binding = json!({"policyName": "p", "validationActions": ["Deny"], "paramRef": parameters});
        create(&mut world, VALIDATING_POLICY_BINDINGS, binding);

        let intent = write::create(PODS, pod("web", json!({})), &mut world.cx());
        let error = world.admit(intent).map(drop).expect_err(expected).to_string();
        assert!(error.contains(expected), "{error}");
    }
}
