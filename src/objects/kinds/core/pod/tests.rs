//! Tests of the rules of pods and workloads whose field paths and error types were taken from a Kubernetes API server.

use serde_json::{Value, json};

use crate::kinds::builtin::{DAEMON_SET, JOB, POD, STATEFUL_SET};
use crate::kinds::{Kind, UpdateTargetSubresource};
use crate::{FieldError, meta};

fn merged(mut object: Value, patch: &Value) -> Value {
    crate::patch::merge(&mut object, patch).expect("an object");
    object
}

fn created(kind: &Kind, spec: Value) -> Value {
    let mut object = json!({"metadata": {"name": "x", "namespace": "n", "uid": "u"}, "spec": spec});
    kind.decode(&mut object).expect("types fit");
    kind.default(&mut object);
    kind.prepare_create(&mut object);
    object
}

fn updated(kind: &Kind, old: &Value, patch: &Value, target: UpdateTargetSubresource) -> (Value, Vec<String>) {
    let mut new = merged(old.clone(), patch);
    kind.default(&mut new);
    kind.prepare_update(&mut new, old, target);
    let errors = causes(&kind.validate_update(&new, old, target));
    (new, errors)
}

fn causes(errors: &[FieldError]) -> Vec<String> {
    errors.iter().map(|error| format!("{} {:?}", error.field, error.reason)).collect()
}

fn pod_spec(spec: &Value, container: &Value) -> Value {
    merged(json!({"containers": [merged(json!({"name": "c", "image": "i"}), container)]}), spec)
}

fn workload(kind: &Kind, spec: &Value) -> Value {
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": pod_spec(&json!({}), &json!({}))});
    created(kind, merged(json!({"selector": {"matchLabels": {"a": "b"}}, "template": template}), spec))
}

#[test]
fn pod_specs_have_the_causes_of_kubernetes() {
    let volume = |source: Value| json!({"volumes": [merged(json!({"name": "v"}), &source)]});
    let claim = json!({"spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1"}}}});
    let none = json!({});
    for (spec, container, expected) in [
        (json!({"terminationGracePeriodSeconds": -1, "nodeName": "not-yet"}), none.clone(), &[][..]),
        (volume(json!({"nfs": {"server": "s", "path": "/"}})), none.clone(), &[]),
        (volume(json!({"csi": {"driver": "Example.com"}})), none.clone(), &[]),
        (volume(json!({"ephemeral": {"volumeClaimTemplate": claim}})), none.clone(), &[]),
        (volume(json!({"ephemeral": {}})), none.clone(), &["spec.volumes[0].ephemeral.volumeClaimTemplate Required"]),
        (volume(json!({"cinder": {}})), none.clone(), &["spec.volumes[0].cinder.volumeID Required"]),
        (volume(json!({"cinder": {"volumeID": "a"}})), none.clone(), &["spec.volumes[0].cinder Forbidden"]),
        (
            volume(json!({"nfs": {"server": "s", "path": "a"}})),
            json!({"volumeMounts": [{"name": "v", "mountPath": "/v"}]}),
            &["spec.volumes[0].nfs.path Invalid", "spec.containers[0].volumeMounts[0].name NotFound"],
        ),
        (
            none.clone(),
            json!({"envFrom": [{"secretRef": {"name": "My_Secret"}}]}),
            &["spec.containers[0].envFrom[0].secretRef.name Invalid"],
        ),
        (
            none.clone(),
            json!({"resizePolicy": [{"resourceName": "memory", "restartPolicy": "Restart"}]}),
            &["spec.containers[0].resizePolicy NotSupported"],
        ),
        (json!({"os": {"name": "x"}}), none.clone(), &["spec.os NotSupported"]),
        (json!({"schedulingGates": [{"name": "a!"}]}), none.clone(), &["spec.schedulingGates[0] Invalid"]),
    ] {
        let pod = created(&POD, pod_spec(&spec, &container));
        assert_eq!(causes(&POD.validate(&pod, None)), expected, "{pod}");
    }
}

#[test]
fn pod_updates_compare_semantically() {
    let memory = |amount: &str| json!({"resources": {"limits": {"memory": amount}}, "imagePullPolicy": "Always"});
    let old = created(&POD, pod_spec(&json!({}), &memory("1Gi")));
    for (spec, expected) in [
        (pod_spec(&json!({}), &memory("1073741824")), &[][..]),
        (pod_spec(&json!({}), &memory("1G")), &["spec Forbidden"]),
        (json!({"affinity": {}}), &["spec Forbidden"]),
        (json!({"activeDeadlineSeconds": 5}), &[]),
    ] {
        assert_eq!(updated(&POD, &old, &json!({"spec": spec}), UpdateTargetSubresource::Main).1, expected, "{spec}");
    }
    let old = created(&POD, pod_spec(&json!({"activeDeadlineSeconds": 5}), &json!({})));
    for (seconds, errors) in [(json!(4), 0), (json!(6), 1), (Value::Null, 1)] {
        let patch = json!({"spec": {"activeDeadlineSeconds": seconds}});
        assert_eq!(updated(&POD, &old, &patch, UpdateTargetSubresource::Main).1.len(), errors, "{seconds}");
    }
}

#[test]
fn a_stored_template_keeps_the_errors_that_it_has() {
    let container = json!({"envFrom": [{"secretRef": {"name": "My_Secret", "optional": true}}]});
    let old = workload(&DAEMON_SET, &json!({"template": {"spec": pod_spec(&json!({}), &container)}}));
    let patch = json!({"spec": {"template": {"spec": {"hostname": "h"}}}});
    let (new, errors) = updated(&DAEMON_SET, &old, &patch, UpdateTargetSubresource::Main);
    assert!(errors.is_empty(), "{errors:?}");
    assert_eq!(meta::annotation(&new, "deprecated.daemonset.template.generation"), "2");
}

#[test]
fn claim_templates_compare_semantically() {
    let claims = |storage: &str, extra: Value| {
        let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": storage}}});
        json!({"volumeClaimTemplates": [{"metadata": {"name": "v"}, "spec": merged(spec, &extra)}]})
    };
    let old = workload(&STATEFUL_SET, &claims("1Gi", json!({})));
    for (spec, errors) in [(claims("1073741824", json!({})), 0), (claims("1Gi", json!({"storageClassName": ""})), 1)] {
        let found = updated(&STATEFUL_SET, &old, &json!({"spec": spec}), UpdateTargetSubresource::Main).1;
        assert_eq!(found.len(), errors, "{spec}");
    }
}

#[test]
fn statuses_have_the_causes_of_kubernetes() {
    let mut pod = created(&POD, pod_spec(&json!({"restartPolicy": "Never"}), &json!({})));
    pod["status"]["containerStatuses"] = json!([{"name": "c", "state": {"terminated": {"exitCode": 1}}}]);
    let template = json!({"spec": pod_spec(&json!({"restartPolicy": "Never"}), &json!({}))});
    let spec = json!({"template": template, "completionMode": "Indexed", "completions": 5, "backoffLimitPerIndex": 1});
    let job = created(&JOB, spec);
    let pods: &Kind = &POD;
    let jobs: &Kind = &JOB;
    for (kind, old, status, expected) in [
        (pods, &pod, json!({"podIP": "not an ip"}), &["status.podIPs[0] Invalid"][..]),
        (pods, &pod, json!({"hostIPs": [{"ip": "10.0.0.1"}]}), &["status.hostIPs[0].ip Invalid"]),
        (pods, &pod, json!({"qosClass": "Guaranteed"}), &["status.qosClass Invalid"]),
        (pods, &pod, json!({"containerStatuses": [{"name": "c"}]}), &["status.containerStatuses[0].state Forbidden"]),
        (jobs, &job, json!({"completedIndexes": "0,2", "failedIndexes": "1"}), &[]),
        (jobs, &job, json!({"completedIndexes": "0-2", "failedIndexes": "1"}), &["status.failedIndexes Invalid"]),
        (jobs, &job, json!({"ready": 1}), &["status.ready Invalid"]),
        (
            jobs,
            &job,
            json!({"conditions": [{"type": "Failed", "status": "True"}]}),
            &["status.conditions Invalid", "status.startTime Required"],
        ),
    ] {
        let patch = json!({"status": status});
        assert_eq!(updated(kind, old, &patch, UpdateTargetSubresource::Status).1, expected, "{status}");
    }
}

#[test]
fn doubtful_pods_get_a_warning() {
    let items = json!([{"key": "k", "path": "a"}, {"key": "k", "path": "a/b"}]);
    for (spec, container, expected) in [
        (json!({}), json!({"env": [{"name": "A"}, {"name": "A", "value": "$(A):b"}]}), None),
        (json!({}), json!({"env": [{"name": "A"}, {"name": "A"}]}), Some("env[1]: hides previous definition")),
        (json!({}), json!({"ports": [{"containerPort": 1}, {"containerPort": 1}]}), Some("duplicate port definition")),
        (json!({"overhead": {"memory": "1500m"}}), json!({}), Some("fractional byte value")),
        (json!({"nodeSelector": {"beta.kubernetes.io/os": "linux"}}), json!({}), Some("deprecated since v1.14")),
        (json!({"volumes": [{"name": "v", "secret": {"items": items}}]}), json!({}), Some("overlapping paths")),
    ] {
        let warnings = POD.warnings(&created(&POD, pod_spec(&spec, &container)), None);
        assert_eq!(warnings.len(), usize::from(expected.is_some()), "{warnings:?}");
        assert!(warnings.concat().contains(expected.unwrap_or("")), "{warnings:?}");
    }
}

#[test]
fn pod_level_resources_are_defaulted_and_contain_those_of_containers() {
    let cpu = |list: &str, amount: &str| json!({list: {"cpu": amount}});
    let both = json!({"limits": {"cpu": "1", "memory": "1Gi"}});
    for (of_pod, of_container, cpu_request, class, cause) in [
        (both.clone(), json!({}), "1", "Guaranteed", None),
        (both.clone(), cpu("requests", "100m"), "100m", "Burstable", None),
        (cpu("requests", "2"), both, "2", "Burstable", None),
        (cpu("requests", "1"), cpu("requests", "2"), "1", "Burstable", Some("spec.resources.requests[cpu] Invalid")),
        (
            cpu("limits", "1"),
            json!({"requests": {"cpu": "1"}, "limits": {"cpu": "2"}}),
            "1",
            "Burstable",
            Some("spec.resources.containers[0][cpu].limits Invalid"),
        ),
    ] {
        let pod = created(&POD, pod_spec(&json!({"resources": of_pod}), &json!({"resources": of_container})));
        assert_eq!(pod["spec"]["resources"]["requests"]["cpu"], cpu_request, "{pod}");
        assert_eq!(pod["status"]["qosClass"], class, "{pod}");
        assert_eq!(causes(&POD.validate(&pod, None)), Vec::from_iter(cause), "{pod}");
    }

    let pod = created(&POD, pod_spec(&json!({"resources": cpu("limits", "1")}), &json!({})));
    let patch = json!({"spec": {"resources": cpu("limits", "2")}});
    assert_eq!(updated(&POD, &pod, &patch, UpdateTargetSubresource::Resize).1, ["[] Forbidden"]);
}
