//! Each kind of marker is recognized, and objects that only resemble an add-on get no warning.

use serde_json::json;
use state::resource::{CONFIG_MAPS, CRON_JOBS, DAEMON_SETS};

use super::*;
use crate::harness::ControllerTestHarness;

/// Asserts that the warning contains `expected`, or that there is none if `expected` is empty.
#[track_caller]
fn check(state: &State, resource: Resource<'_>, object: &Value, expected: &str) {
    let message = inspect(resource, object, state).unwrap_or_default();
    assert_eq!(message.is_empty(), expected.is_empty(), "{resource:?} {object}: {message}");
    assert!(message.contains(expected), "{resource:?} {object}: {message}");
}

fn pod(image: &str, paths: &[&str]) -> Value {
    let volumes = Vec::from_iter(paths.iter().map(|path| json!({"hostPath": {"path": path}})));
    json!({"spec": {"containers": [{"image": image}], "volumes": volumes}})
}

#[test]
fn pods_and_templates_are_recognized_by_images_paths_and_annotations() {
    let world = ControllerTestHarness::new();
    for (pod, expected) in [
        (pod("quay.io/cilium/cilium:v1.20.0@sha256:00", &["/opt/cni/bin"]), "image quay.io/cilium/cilium: Cilium"),
        (pod("mirror:5000/cilium/operator-generic", &[]), "Cilium does not work"),
        (pod("quay.io/cilium/tetragon:v1", &[]), ""),
        (pod("ghcr.io/spegel-org/spegel:v1", &["/run/containerd/containerd.sock"]), "spare copies"),
        (pod("registry.k8s.io/kube-proxy:v1.36.0", &[]), "Service proxy"),
        (pod("example.com/my-kube-proxy:1", &[]), ""),
        (json!({"spec": {"initContainers": [{"image": "kubereboot/kured"}]}}), "hactl cluster reboot"),
        (pod("any-plugin", &["/data", "/etc/cni/net.d"]), "hostPath /etc/cni/net.d: nodes run no CNI"),
        (pod("agent", &["/run/k3s/containerd/containerd.sock"]), "docker.sock"),
        (pod("agent", &["/run/containerd/containerd.sock", "/var/run/docker.sock"]), ""),
        (pod("driver", &["/var/lib/rancher/k3s/agent/kubelet"]), "/var/lib/kubelet"),
        (pod("backup", &["/etc/kubernetes/pki/etcd"]), "snapshot-dir"),
        (pod("exporter", &["/", "/run", "/etc/critical", "/var/lib/kubelet", "/var/lib/rancher/longhorn"]), ""),
        (json!({"metadata": {"annotations": {"k8s.v1.cni.cncf.io/networks": "lan"}}}), "hostNetwork"),
    ] {
        let workload = json!({"spec": {"template": pod}});
        check(&world.state, PODS, &pod, expected);
        check(&world.state, DAEMON_SETS, &workload, expected);
        check(&world.state, CRON_JOBS, &json!({"spec": {"jobTemplate": workload}}), expected);
        check(&world.state, CONFIG_MAPS, &workload, "");
    }
}

#[test]
fn custom_objects_and_their_definitions_are_recognized_by_their_resource() {
    let world = ControllerTestHarness::new();
    for (group, plural, expected) in [
        ("cilium.io", "ciliumnetworkpolicies", "not enforced"),
        ("cilium.io", "ciliuml2announcementpolicies", "load-balancer-pool"),
        ("cilium.io", "ciliumbgppeerconfigs", "no BGP"),
        ("cilium.io", "ciliumegressgatewaypolicies", "Cilium does not work"),
        ("cilium.io", "tracingpolicies", ""),
        ("crd.projectcalico.org", "networkpolicies", "not enforced"),
        ("networking.k8s.io", "networkpolicies", ""),
        ("helm.cattle.io", "helmchartconfigs", "helm install"),
        ("upgrade.cattle.io", "plans", "hactl cluster upgrade"),
        ("talos.dev", "serviceaccounts", "Talos"),
        ("", "serviceaccounts", ""),
    ] {
        check(&world.state, Resource::new(group, plural), &json!({}), expected);
        check(&world.state, CRDS, &json!({"spec": {"group": group, "names": {"plural": plural}}}), expected);
    }
}

#[test]
fn objects_of_flux_and_argo_cd_are_recognized_by_their_chart() {
    let world = ControllerTestHarness::new();
    for (chart, expected) in [("cilium", "Cilium"), ("kured", "reboot"), ("cilium-dashboards", ""), ("", "")] {
        for (resource, spec) in [
            (FLUX_RELEASES, json!({"chart": {"spec": {"chart": chart}}})),
            (FLUX_OCI_REPOSITORIES, json!({"url": format!("oci://example.com/charts/{chart}")})),
            (ARGO_APPLICATIONS, json!({"source": {"chart": chart}})),
            (ARGO_APPLICATIONS, json!({"sources": [{"ref": "values"}, {"chart": chart}]})),
        ] {
            check(&world.state, resource, &json!({"spec": spec}), expected);
        }
    }
}

#[test]
fn a_class_of_cilium_and_its_users_get_a_warning() {
    let mut world = ControllerTestHarness::with_nodes(1);
    world.enable_gateway_api();
    for (name, ingress_controller, gateway_controller, expected) in [
        ("cilium", "cilium.io/ingress-controller", "io.cilium/gateway-controller", "built-in class hactl"),
        ("other", "example.com/ingress", "example.com/gateway", ""),
    ] {
        for (classes, spec, users) in [
            (INGRESS_CLASSES, json!({"controller": ingress_controller}), INGRESSES),
            (gateway::CLASSES, json!({"controllerName": gateway_controller}), gateway::GATEWAYS),
        ] {
            let class = json!({"metadata": {"name": name}, "spec": spec});
            check(&world.state, classes, &class, expected);

            world.create(classes, class);
            let user = json!({"spec": {"ingressClassName": name, "gatewayClassName": name}});
            check(&world.state, users, &user, expected);
        }
    }
}

#[test]
fn objects_of_traefik_get_a_warning_until_it_is_installed() {
    let mut world = ControllerTestHarness::with_nodes(1);
    let middlewares = Resource::new("traefik.io", "middlewares");
    check(&world.state, middlewares, &json!({}), "without Traefik");
    check(&world.state, CRDS, &json!({"spec": {"group": "traefik.io"}}), "");

    let class = json!({"metadata": {"name": "internal"}, "spec": {"controller": TRAEFIK_CONTROLLER}});
    world.create(INGRESS_CLASSES, class);
    check(&world.state, middlewares, &json!({}), "");
}
