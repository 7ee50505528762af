//! The words of the refusals are those of a Kubernetes 1.34.

use objects::{Kinds, patch};
use serde_json::{Value, json};

use super::super::{Denied, Operation, Remarks, Request, remarks, validate};
use super::*;
use crate::authz::User;
use crate::harness::{World, deployment};
use crate::json as read;

const PLAIN: &str = r#"allowPrivilegeEscalation != false (container "app" must set securityContext.allowPrivilegeEscalation=false), unrestricted capabilities (container "app" must set securityContext.capabilities.drop=["ALL"]), runAsNonRoot != true (pod or container "app" must set securityContext.runAsNonRoot=true), seccompProfile (pod or container "app" must set securityContext.seccompProfile.type to "RuntimeDefault" or "Localhost")"#;

/// A pod with the container `app`.
fn pod(spec: Value, container: Value) -> Value {
    let mut app = json!({"name": "app", "image": "i:1"});
    patch::merge(&mut app, &container).expect("an object");
    let mut pod = json!({"metadata": {"name": "p", "namespace": "shop"}, "spec": {"containers": [app]}});
    patch::merge(&mut pod, &json!({ "spec": spec })).expect("an object");
    pod
}

/// What `restricted` asks for.
fn good() -> Value {
    json!({"securityContext": {
        "allowPrivilegeEscalation": false, "runAsNonRoot": true, "capabilities": {"drop": ["ALL"]},
        "seccompProfile": {"type": "RuntimeDefault"},
    }})
}

#[test]
fn what_each_standard_forbids() {
    let standard = |text: &'static str| {
        let (level, version) = text.split_once(':').expect("two parts");
        Policy::read(|label| Some(if label.ends_with("version") { version } else { level })).0.enforce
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
    let sysctls = |name: &str| pod(context(json!({"sysctls": [{"name": name, "value": "1"}]})), good());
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
        ("restricted:latest", pod(json!({}), good()), ""),
        ("restricted:latest", pod(json!({"hostPID": true}), good()), "host namespaces (hostPID=true)"),
        // Where a stricter check takes another's place, only that one speaks.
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
            pod(context(json!({"runAsUser": 0})), good()),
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
        // Root among its own users is nobody on the node; but its /proc stays masked where all is restricted.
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
        assert_eq!(against(standard(by), Pod::of(&pod)), want, "{by} {pod}");
    }
}

/// A namespace `shop` with these labels, by their short names.
fn shop(labels: &[(&str, &str)]) -> Value {
    let labels = labels.iter().map(|(name, value)| (format!("pod-security.kubernetes.io/{name}"), *value));
    let labels: BTreeMap<String, &str> = labels.collect();
    json!({"metadata": {"name": "shop", "labels": labels}})
}

/// What becomes of one write, and what is said of it.
fn judge(
    world: &World,
    (group, resource, subresource): (&str, &str, &str),
    mut object: Value,
    old: Option<&Value>,
) -> (Result<(), Denied>, Remarks) {
    let request = Request {
        kind: Kinds::builtin().by_resource(group, resource).expect("a kind"),
        subresource,
        operation: if old.is_some() { Operation::Update } else { Operation::Create },
        object: &mut object,
        old,
        user: &User::authenticated("admin", vec!["system:masters".into()]),
        now: world.now,
        seed: 1,
        settings: &world.settings,
    };
    (validate(&request, &world.root), remarks(&request, &world.root))
}

#[test]
fn pods_are_refused_and_templates_warned_of() {
    let mut world = World::with_nodes(1);
    world.create("", "namespaces", shop(&[("enforce", "baseline"), ("audit", "restricted"), ("warn", "restricted")]));
    let pods = ("", "pods", "");
    let says = |level: &str, what: &str| format!("PodSecurity \"{level}:latest\": {what}");
    let host = pod(json!({"hostPID": true}), good());
    let (refused, _) = judge(&world, pods, host.clone(), None);
    let why = says("baseline", "host namespaces (hostPID=true)");
    assert_eq!(refused, Err(Denied::Forbidden(format!("violates {why}"))), "even an administrator's");

    let plain = pod(json!({}), json!({}));
    let would = format!("would violate {}", says("restricted", PLAIN));
    let said = Remarks {
        warnings: vec![would.clone()],
        notes: vec![
            ("pod-security.kubernetes.io/enforce-policy", "baseline:latest".into()),
            ("pod-security.kubernetes.io/audit-violations", would.clone()),
        ],
    };
    assert_eq!(judge(&world, pods, plain.clone(), None), (Ok(()), said));
    // One that was there before is judged again only when something of it changes that matters.
    let mut labelled = host.clone();
    labelled["metadata"]["labels"] = json!({"a": "b"});
    assert_eq!(judge(&world, pods, labelled, Some(&host)), (Ok(()), Remarks::default()));
    let mut another = host.clone();
    another["spec"]["containers"][0]["image"] = "i:2".into();
    assert!(judge(&world, pods, another, Some(&host)).0.is_err());
    let mut debugged = host.clone();
    debugged["spec"]["ephemeralContainers"] = json!([{"name": "d", "image": "i:1"}]);
    assert!(judge(&world, ("", "pods", "ephemeralcontainers"), debugged, Some(&host)).0.is_err());

    for (group, resource, path) in [
        ("", "podtemplates", "/template"),
        ("apps", "deployments", "/spec/template"),
        ("batch", "cronjobs", "/spec/jobTemplate/spec/template"),
    ] {
        let nested = path.rsplit('/').filter(|name| !name.is_empty());
        let mut object = nested.fold(plain.clone(), |inner, name| json!({ name: inner }));
        object["metadata"] = json!({"name": "t", "namespace": "shop"});
        let (allowed, said) = judge(&world, (group, resource, ""), object.clone(), None);
        assert_eq!((allowed, said.warnings), (Ok(()), vec![would.clone()]), "{resource}");
        assert_eq!(judge(&world, (group, resource, "scale"), object.clone(), Some(&object)).1, Remarks::default());
    }
}

#[test]
fn what_controllers_make_is_refused_too_and_they_say_why() {
    let mut world = World::with_nodes(1);
    world.create("", "namespaces", shop(&[("enforce", "baseline")]));
    let mut object = deployment("web", 2);
    object["metadata"]["namespace"] = "shop".into();
    object["spec"]["template"]["spec"]["hostNetwork"] = true.into();
    world.create("apps", "deployments", object);
    world.settle();
    assert_eq!(world.pods().len(), 0);
    let (_, set) = world.list("apps", "replicasets", "shop").remove(0);
    let failed = read::condition(&set, "ReplicaFailure").expect("said");
    let why = "violates PodSecurity \"baseline:latest\": host namespaces (hostNetwork=true)";
    assert_eq!(read::text(failed, "message"), why);
}

#[test]
fn a_namespace_says_what_makes_sense_and_hears_whom_it_forbids() {
    let mut world = World::with_nodes(1);
    let namespaces = ("", "namespaces", "");
    let wrong = shop(&[("enforce", "strict")]);
    assert!(
        matches!(judge(&world, namespaces, wrong.clone(), None).0, Err(Denied::Invalid(errors)) if errors.len() == 1)
    );
    let mut more = wrong.clone();
    more["metadata"]["labels"]["a"] = "b".into();
    assert_eq!(
        judge(&world, namespaces, more, Some(&wrong)).0,
        Ok(()),
        "what was wrong before keeps nobody from the rest"
    );

    world.create("", "namespaces", shop(&[]));
    for (name, spec) in [("b", json!({"hostPID": true})), ("a", json!({"hostPID": true})), ("c", json!({}))] {
        let mut pod = pod(spec, json!({}));
        pod["metadata"]["name"] = name.into();
        world.create("", "pods", pod);
    }
    let raised = |from: &[(&str, &str)], to: &[(&str, &str)]| {
        let (allowed, said) = judge(&world, namespaces, shop(to), Some(&shop(from)));
        assert_eq!(allowed, Ok(()));
        said.warnings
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
    for level in [Level::Baseline, Level::Restricted] {
        let is_allowed = |pod: &Value| violations(Standard { level, minor: None }, Pod::of(pod)).is_empty();
        for (name, expected) in [("unconfined", false), (":ns:unconfined", false), ("profiles/web", true)] {
            for field in ["appArmorProfile", "seccompProfile"] {
                let context = json!({"securityContext": {field: {"type": "Localhost", "localhostProfile": name}}});
                assert_eq!(is_allowed(&pod(context.clone(), good())), expected, "{field} {name}");
                let mut debugger = good();
                patch::merge(&mut debugger, &context).expect("an object");
                let debugged = pod(json!({"ephemeralContainers": [debugger]}), good());
                assert_eq!(is_allowed(&debugged), expected, "{field} {name}");
            }
            let mut annotated = pod(json!({}), good());
            annotated["metadata"]["annotations"] =
                json!({"container.apparmor.security.beta.kubernetes.io/app": format!("localhost/{name}")});
            assert_eq!(is_allowed(&annotated), expected, "{name}");
        }
    }
}
