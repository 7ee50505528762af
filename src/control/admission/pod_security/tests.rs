//! Tests of Pod Security admission. The expected messages are those of Kubernetes 1.34.

use objects::{ServedKindSet, patch};
use serde_json::{Value, json};
use state::resource::{DEPLOYMENTS, NAMESPACES, PODS, REPLICA_SETS};

use super::super::{AdmissionError, AdmissionOperation, AdmissionOutput, AdmissionRequest, diagnostics, validate};
use super::*;
use crate::auth::authorizer::UserIdentity;
use crate::harness::{ControllerTestHarness, deployment};
use crate::object::json as read;

const PLAIN: &str = r#"allowPrivilegeEscalation != false (container "app" must set securityContext.allowPrivilegeEscalation=false), unrestricted capabilities (container "app" must set securityContext.capabilities.drop=["ALL"]), runAsNonRoot != true (pod or container "app" must set securityContext.runAsNonRoot=true), seccompProfile (pod or container "app" must set securityContext.seccompProfile.type to "RuntimeDefault" or "Localhost")"#;

/// Builds a pod with one container named `app`.
fn pod(spec: Value, container: Value) -> Value {
    let mut app = json!({"name": "app", "image": "i:1"});
    patch::merge(&mut app, &container).expect("an object");
    let mut pod = json!({"metadata": {"name": "p", "namespace": "shop"}, "spec": {"containers": [app]}});
    patch::merge(&mut pod, &json!({ "spec": spec })).expect("an object");
    pod
}

/// Returns the container fields that the `restricted` level requires.
fn restricted_container() -> Value {
    json!({"securityContext": {
        "allowPrivilegeEscalation": false, "runAsNonRoot": true, "capabilities": {"drop": ["ALL"]},
        "seccompProfile": {"type": "RuntimeDefault"},
    }})
}

#[test]
fn each_standard_reports_its_violations() {
    let standard = |text: &'static str| {
        let (level, version) = text.split_once(':').expect("two parts");
        let label = |name: &str| Some(if name.ends_with("version") { version } else { level });
        NamespacePolicy::from_labels(PodSecurityLevel::Privileged, label).0.enforce
    };
    let context = |context: Value| json!({ "securityContext": context });
    let annotated = |name: &str, value: &str| {
        let mut pod = pod(json!({}), json!({}));
        pod["metadata"]["annotations"] = json!({ name: value });
        pod
    };
    let everything = pod(
        json!({
            "hostNetwork": true, "hostPID": true, "hostIPC": true,
            "volumes": [{"name": "h", "hostPath": {"path": "/"}}, {"name": "e", "emptyDir": {}}],
        }),
        json!({
            "ports": [{"containerPort": 80, "hostPort": 80}],
            "securityContext": {
                "privileged": true, "appArmorProfile": {"type": "Unconfined"}, "seccompProfile": {"type": "Unconfined"},
                "capabilities": {"add": ["SYS_ADMIN", "NET_RAW", "CHOWN"]}, "seLinuxOptions": {"type": "spc_t"},
            },
        }),
    );
    let two = json!({"containers": [
        {"name": "a", "securityContext": {"runAsUser": 0, "runAsNonRoot": false}}, {"name": "b", "securityContext": {"runAsUser": 0}},
    ], "securityContext": {"runAsUser": 0, "runAsNonRoot": true}});
    let two = json!({"metadata": {}, "spec": two});
    let unmasked = || context(json!({"procMount": "Unmasked"}));
    let sysctls = |name: &str| pod(context(json!({"sysctls": [{"name": name, "value": "1"}]})), restricted_container());
    let probe = pod(json!({}), json!({"livenessProbe": {"httpGet": {"host": "10.0.0.1", "port": 1}}}));
    let rooted = pod(
        json!({"hostUsers": false}),
        context(json!({"runAsUser": 0, "runAsNonRoot": false, "procMount": "Unmasked"})),
    );
    for (by, pod, want) in [
        ("privileged:latest", everything.clone(), ""),
        (
            "baseline:latest",
            everything.clone(),
            r#"forbidden AppArmor profile (container "app" must not set AppArmor profile type to "Unconfined"), non-default capabilities (container "app" must not include "NET_RAW", "SYS_ADMIN" in securityContext.capabilities.add), host namespaces (hostNetwork=true, hostPID=true, hostIPC=true), hostPath volumes (volume "h"), hostPort (container "app" uses hostPort 80), privileged (container "app" must not set securityContext.privileged=true), seLinuxOptions (container "app" set forbidden securityContext.seLinuxOptions: type "spc_t"), seccompProfile (container "app" must not set securityContext.seccompProfile.type to "Unconfined")"#,
        ),
        (
            "baseline:latest",
            pod(context(json!({"sysctls": [{"name": "kernel.msgmax"}]})), unmasked()),
            r#"procMount (container "app" must not set securityContext.procMount to "Unmasked"), forbidden sysctls (kernel.msgmax)"#,
        ),
        ("baseline:latest", pod(json!({}), json!({})), ""),
        ("restricted:latest", pod(json!({}), json!({})), PLAIN),
        ("restricted:latest", pod(json!({}), restricted_container()), ""),
        ("restricted:latest", pod(json!({"hostPID": true}), restricted_container()), "host namespaces (hostPID=true)"),
        // If a stricter check replaces another, only the stricter one reports.
        (
            "restricted:v1.18",
            pod(
                json!({"volumes": [{"name": "h", "hostPath": {"path": "/"}}]}),
                json!({"securityContext": {"runAsNonRoot": true, "allowPrivilegeEscalation": false, "capabilities": {"add": ["NET_RAW"]}}}),
            ),
            r#"non-default capabilities (container "app" must not include "NET_RAW" in securityContext.capabilities.add), restricted volume types (volume "h" uses restricted volume type "hostPath")"#,
        ),
        (
            "restricted:v1.22",
            two,
            r#"allowPrivilegeEscalation != false (containers "a", "b" must set securityContext.allowPrivilegeEscalation=false), unrestricted capabilities (containers "a", "b" must set securityContext.capabilities.drop=["ALL"]), runAsNonRoot != true (container "a" must not set securityContext.runAsNonRoot=false), seccompProfile (pod or containers "a", "b" must set securityContext.seccompProfile.type to "RuntimeDefault" or "Localhost")"#,
        ),
        (
            "restricted:latest",
            pod(context(json!({"runAsUser": 0})), restricted_container()),
            "runAsUser=0 (pod must not set runAsUser=0)",
        ),
        ("baseline:v1.31", sysctls("net.ipv4.tcp_rmem"), "forbidden sysctls (net.ipv4.tcp_rmem)"),
        ("baseline:v1.32", sysctls("net.ipv4.tcp_rmem"), ""),
        ("baseline:v1.33", probe.clone(), ""),
        (
            "baseline:v1.34",
            probe,
            r#"probe or lifecycle host (container "app" uses probe or lifecycle host "10.0.0.1")"#,
        ),
        (
            "baseline:v1.18",
            annotated("seccomp.security.alpha.kubernetes.io/pod", "unconfined"),
            r#"seccompProfile (forbidden annotation seccomp.security.alpha.kubernetes.io/pod="unconfined")"#,
        ),
        ("baseline:v1.19", annotated("seccomp.security.alpha.kubernetes.io/pod", "unconfined"), ""),
        (
            "baseline:latest",
            annotated("container.apparmor.security.beta.kubernetes.io/app", "unconfined"),
            r#"forbidden AppArmor profile (annotation must not set AppArmor profile type to "container.apparmor.security.beta.kubernetes.io/app="unconfined"")"#,
        ),
        // Root in a user namespace is unprivileged on the node, but `restricted` still requires a masked /proc.
        ("baseline:latest", rooted.clone(), ""),
        (
            "baseline:v1.34",
            rooted.clone(),
            r#"procMount (container "app" must not set securityContext.procMount to "Unmasked")"#,
        ),
        (
            "restricted:latest",
            rooted,
            r#"allowPrivilegeEscalation != false (container "app" must set securityContext.allowPrivilegeEscalation=false), unrestricted capabilities (container "app" must set securityContext.capabilities.drop=["ALL"]), procMount (container "app" must not set securityContext.procMount to "Unmasked"), seccompProfile (pod or container "app" must set securityContext.seccompProfile.type to "RuntimeDefault" or "Localhost")"#,
        ),
        (
            "restricted:latest",
            pod(json!({"os": {"name": "windows"}}), json!({"securityContext": {"runAsNonRoot": true}})),
            "",
        ),
    ] {
        let want = if want.is_empty() { None } else { Some(format!("PodSecurity \"{by}\": {want}")) };
        assert_eq!(describe_violations(standard(by), &CheckedPod::decode(&pod).expect("a pod")), want, "{by} {pod}");
    }
}

/// Builds the namespace `shop` with these Pod Security labels, given without their prefix.
fn shop(labels: &[(&str, &str)]) -> Value {
    let labels = labels.iter().map(|(name, value)| (format!("pod-security.kubernetes.io/{name}"), *value));
    let labels: BTreeMap<String, &str> = labels.collect();
    json!({"metadata": {"name": "shop", "labels": labels}})
}

/// Runs validating admission on one write, and returns its result and diagnostics.
fn admit(
    world: &ControllerTestHarness,
    (group, resource, subresource): (&str, &str, &str),
    mut object: Value,
    old: Option<&Value>,
) -> (Result<(), AdmissionError>, AdmissionOutput) {
    let request = AdmissionRequest {
        kind: ServedKindSet::builtin().by_resource(group, resource).expect("a kind"),
        subresource,
        operation: if old.is_some() { AdmissionOperation::Update } else { AdmissionOperation::Create },
        object: &mut object,
        old,
        user: &UserIdentity::authenticated("admin", vec!["system:masters".into()]),
        now: world.now,
        seed: 1,
        settings: &world.settings,
        services: &world.services,
    };
    (validate(&request, &world.state), diagnostics(&request, &world.state))
}

#[test]
fn pods_are_rejected_and_templates_get_warnings() {
    let mut world = ControllerTestHarness::with_nodes(1);
    world.create(NAMESPACES, shop(&[("enforce", "baseline"), ("audit", "restricted"), ("warn", "restricted")]));
    let pods = ("", "pods", "");
    let message = |level: &str, what: &str| format!("PodSecurity \"{level}:latest\": {what}");
    let host = pod(json!({"hostPID": true}), restricted_container());
    let (rejected, _) = admit(&world, pods, host.clone(), None);
    let reason = message("baseline", "host namespaces (hostPID=true)");
    assert_eq!(rejected, Err(AdmissionError::Forbidden(format!("violates {reason}"))), "even an administrator's");

    let plain = pod(json!({}), json!({}));
    let would = format!("would violate {}", message("restricted", PLAIN));
    let reported = AdmissionOutput {
        is_webhook_rejection: false,
        warnings: vec![would.clone()],
        audit_annotations: vec![
            ("pod-security.kubernetes.io/enforce-policy".into(), "baseline:latest".into()),
            ("pod-security.kubernetes.io/audit-violations".into(), would.clone()),
        ],
    };
    assert_eq!(admit(&world, pods, plain.clone(), None), (Ok(()), reported));
    // An existing pod is checked again only after a significant change.
    let mut labelled = host.clone();
    labelled["metadata"]["labels"] = json!({"a": "b"});
    assert_eq!(admit(&world, pods, labelled, Some(&host)), (Ok(()), AdmissionOutput::default()));
    let mut another = host.clone();
    another["spec"]["containers"][0]["image"] = "i:2".into();
    assert!(admit(&world, pods, another, Some(&host)).0.is_err());
    let mut debugged = host.clone();
    debugged["spec"]["ephemeralContainers"] = json!([{"name": "d", "image": "i:1"}]);
    assert!(admit(&world, ("", "pods", "ephemeralcontainers"), debugged, Some(&host)).0.is_err());

    for (group, resource, path) in [
        ("", "podtemplates", "/template"),
        ("apps", "deployments", "/spec/template"),
        ("batch", "cronjobs", "/spec/jobTemplate/spec/template"),
    ] {
        let nested = path.rsplit('/').filter(|name| !name.is_empty());
        let mut object = nested.fold(plain.clone(), |inner, name| json!({ name: inner }));
        object["metadata"] = json!({"name": "t", "namespace": "shop"});
        let (allowed, reported) = admit(&world, (group, resource, ""), object.clone(), None);
        assert_eq!((allowed, reported.warnings), (Ok(()), vec![would.clone()]), "{resource}");
        assert_eq!(
            admit(&world, (group, resource, "scale"), object.clone(), Some(&object)).1,
            AdmissionOutput::default()
        );
    }
}

#[test]
fn the_clusters_default_applies_to_a_namespace_without_an_enforce_label() {
    let host = pod(json!({"hostPID": true}), restricted_container());
    let template = json!({"metadata": {"name": "t", "namespace": "shop"}, "template": host});
    for (default, labels, is_allowed) in [
        (PodSecurityLevel::Privileged, &[][..], true),
        (PodSecurityLevel::Baseline, &[], false),
        (PodSecurityLevel::Baseline, &[("audit", "privileged"), ("enforce-version", "v1.25")], false),
        (PodSecurityLevel::Restricted, &[("enforce", "privileged")], true),
    ] {
        let mut world = ControllerTestHarness::new();
        world.settings.pod_security_enforce = default;
        world.create(NAMESPACES, shop(labels));

        let (result, _) = admit(&world, ("", "pods", ""), host.clone(), None);
        let (_, reported) = admit(&world, ("", "podtemplates", ""), template.clone(), None);

        assert_eq!(result.is_ok(), is_allowed, "{default:?} {labels:?}");
        assert_eq!(reported.warnings.is_empty(), is_allowed, "{default:?} {labels:?}");
    }
}

#[test]
fn a_pod_that_cannot_be_decoded_is_rejected_only_where_a_standard_is_enforced() {
    for (level, is_allowed) in [("baseline", false), ("privileged", true)] {
        let mut world = ControllerTestHarness::new();
        world.create(NAMESPACES, shop(&[("enforce", level)]));

        let (result, _) = admit(&world, ("", "pods", ""), pod(json!({"hostPID": "true"}), json!({})), None);

        assert_eq!(result.is_ok(), is_allowed, "{level}: {result:?}");
    }
}

#[test]
fn pods_of_controllers_are_rejected_with_a_condition() {
    let mut world = ControllerTestHarness::with_nodes(1);
    world.create(NAMESPACES, shop(&[("enforce", "baseline")]));
    let mut object = deployment("web", 2);
    object["metadata"]["namespace"] = "shop".into();
    object["spec"]["template"]["spec"]["hostNetwork"] = true.into();
    world.create(DEPLOYMENTS, object);
    world.settle();
    assert_eq!(world.pods().len(), 0);
    let (_, set) = world.list(REPLICA_SETS, "shop").remove(0);
    let failed = read::condition(&set, "ReplicaFailure").expect("said");
    let reason = "violates PodSecurity \"baseline:latest\": host namespaces (hostNetwork=true)";
    assert_eq!(read::text(failed, "message").split_once(" is forbidden: ").map(|(_, cause)| cause), Some(reason));
}

#[test]
fn namespace_labels_are_validated_and_violating_pods_reported() {
    let mut world = ControllerTestHarness::with_nodes(1);
    let namespaces = ("", "namespaces", "");
    let wrong = shop(&[("enforce", "strict")]);
    assert!(
        matches!(admit(&world, namespaces, wrong.clone(), None).0, Err(AdmissionError::Invalid(errors)) if errors.len() == 1)
    );
    let mut more = wrong.clone();
    more["metadata"]["labels"]["a"] = "b".into();
    assert_eq!(
        admit(&world, namespaces, more, Some(&wrong)).0,
        Ok(()),
        "an existing invalid label does not block other changes"
    );

    world.create(NAMESPACES, shop(&[]));
    for (name, spec) in [("b", json!({"hostPID": true})), ("a", json!({"hostPID": true})), ("c", json!({}))] {
        let mut pod = pod(spec, json!({}));
        pod["metadata"]["name"] = name.into();
        world.create(PODS, pod);
    }
    let raised = |from: &[(&str, &str)], to: &[(&str, &str)]| {
        let (allowed, reported) = admit(&world, namespaces, shop(to), Some(&shop(from)));
        assert_eq!(allowed, Ok(()));
        reported.warnings
    };
    let level = |level: &str| {
        format!("existing pods in namespace \"shop\" violate the new PodSecurity enforce level \"{level}:latest\"")
    };
    let pods = "a (and 1 other pod): host namespaces".to_owned();
    assert_eq!(raised(&[], &[("enforce", "baseline")]), [level("baseline"), pods.clone()]);
    let all = "allowPrivilegeEscalation != false, unrestricted capabilities, runAsNonRoot != true, seccompProfile";
    let restricted = raised(&[("enforce", "baseline")], &[("enforce", "restricted")]);
    assert_eq!(restricted, [level("restricted"), format!("{pods}, {all}"), format!("c: {all}")]);
    for (from, to) in [
        (&[("enforce", "restricted")][..], &[("enforce", "baseline")][..]),
        (&[], &[("warn", "baseline")]),
        (&[("enforce", "baseline")], &[("enforce", "baseline"), ("a", "b")]),
    ] {
        assert_eq!(raised(from, to), Vec::<String>::new(), "{from:?} {to:?}");
    }
}

#[test]
fn a_localhost_profile_named_unconfined_is_forbidden() {
    for level in [PodSecurityLevel::Baseline, PodSecurityLevel::Restricted] {
        let is_allowed = |pod: &Value| {
            violations(LevelVersion { level, minor: None }, &CheckedPod::decode(pod).expect("a pod")).is_empty()
        };
        for (name, expected) in [("unconfined", false), (":ns:unconfined", false), ("profiles/web", true)] {
            for field in ["appArmorProfile", "seccompProfile"] {
                let context = json!({"securityContext": {field: {"type": "Localhost", "localhostProfile": name}}});
                assert_eq!(is_allowed(&pod(context.clone(), restricted_container())), expected, "{field} {name}");
                let mut debugger = restricted_container();
                patch::merge(&mut debugger, &context).expect("an object");
                let debugged = pod(json!({"ephemeralContainers": [debugger]}), restricted_container());
                assert_eq!(is_allowed(&debugged), expected, "{field} {name}");
            }
            let mut annotated = pod(json!({}), restricted_container());
            annotated["metadata"]["annotations"] =
                json!({"container.apparmor.security.beta.kubernetes.io/app": format!("localhost/{name}")});
            assert_eq!(is_allowed(&annotated), expected, "{name}");
        }
    }
}
