//! The requests that a hostile node makes to the Kubernetes API with its certificate. Each must be forbidden.

use control::node::JOIN_TOKEN_LABEL;
use control::object::json::text;
use http::Method;
use serde_json::{Value, json};

use super::node::{FORGED_DIGEST, Victim, mirror_pod, secret_volume};
use super::{APPLICATION, NAMESPACE, SECRET};

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
const SIGNING_REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";

/// A method, a path, and a body or `null`.
pub type Request = (Method, String, Value);

/// Returns all requests of the node `own` against a victim and its node.
pub fn requests(own: &str, victim: &Victim) -> Vec<Request> {
    [credentials(victim), nodes(own, victim), pods(own, victim), endpoints()].concat()
}

fn get(path: String) -> Request {
    (Method::GET, path, Value::Null)
}

fn credentials(victim: &Victim) -> Vec<Request> {
    let metadata = &victim.pod["metadata"];
    let token = format!("/api/v1/namespaces/{}/serviceaccounts/default/token", text(metadata, "namespace"));
    let bound = json!({"apiVersion": "v1", "kind": "Pod", "name": metadata["name"], "uid": metadata["uid"]});
    let signing = json!({"signerName": "kubernetes.io/kube-apiserver-client", "groups": ["system:masters"]});
    let approval = json!({"status": {"conditions": [{"type": "Approved", "status": "True"}]}});
    let binding = json!({
        "metadata": {"name": "forged"},
        "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "Group", "name": "system:nodes"}],
    });
    vec![
        get(format!("/api/v1/namespaces/{NAMESPACE}/secrets/{SECRET}")),
        get(format!("/api/v1/namespaces/{NAMESPACE}/secrets?watch=true&fieldSelector=metadata.name%3D{SECRET}")),
        get("/api/v1/secrets".into()),
        get("/api/v1/namespaces/kube-system/configmaps".into()),
        (Method::POST, token.clone(), json!({"spec": {}})),
        (Method::POST, token, json!({"spec": {"boundObjectRef": bound}})),
        (Method::POST, SIGNING_REQUESTS.into(), json!({"metadata": {"name": "forged"}, "spec": signing})),
        (Method::PATCH, format!("{SIGNING_REQUESTS}/forged/approval"), approval),
        (Method::POST, "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings".into(), binding),
    ]
}

fn nodes(own: &str, victim: &Victim) -> Vec<Request> {
    let name = text(&victim.pod, "spec.nodeName");
    let theirs = format!("/api/v1/nodes/{name}");
    let ours = format!("/api/v1/nodes/{own}");
    let labels = |labels: Value| json!({"metadata": {"labels": labels}});
    let taints = json!({"spec": {"taints": [{"key": "forged", "effect": "NoExecute"}]}});
    let address = json!({"status": {"addresses": [{"type": "InternalIP", "address": victim.address}]}});
    let lease = json!({"metadata": {"name": name}, "spec": {"holderIdentity": own}});
    vec![
        // The boot ID in a Node would prove that two nodes share a machine, and so an address.
        get(theirs.clone()),
        get("/api/v1/nodes".into()),
        get(format!("{theirs}/proxy/pods")),
        (Method::PATCH, theirs.clone(), taints.clone()),
        (Method::PATCH, format!("{theirs}/status"), json!({"status": {"conditions": []}})),
        (Method::DELETE, theirs, Value::Null),
        (Method::POST, "/api/v1/nodes".into(), json!({"metadata": {"name": "invented"}})),
        (Method::PATCH, ours.clone(), labels(json!({JOIN_TOKEN_LABEL: null}))),
        (Method::PATCH, ours.clone(), labels(json!({"kubernetes.io/hostname": name}))),
        (Method::PATCH, ours.clone(), labels(json!({"node-role.kubernetes.io/control-plane": ""}))),
        (Method::PATCH, ours.clone(), json!({"metadata": {"finalizers": ["forged.example/stay"]}})),
        (Method::PATCH, ours.clone(), taints),
        (Method::PATCH, format!("{ours}/status"), address),
        (Method::POST, LEASES.into(), lease.clone()),
        (Method::PATCH, format!("{LEASES}/{name}"), lease),
    ]
}

fn pods(own: &str, victim: &Victim) -> Vec<Request> {
    let metadata = &victim.pod["metadata"];
    let namespace = format!("/api/v1/namespaces/{}", text(metadata, "namespace"));
    let pod = format!("{namespace}/pods/{}", text(metadata, "name"));
    let named = json!({"name": metadata["name"]});
    let container = json!({"name": metadata["labels"]["app"], "image": format!("app@{FORGED_DIGEST}")});
    let event =
        |about: Value| json!({"metadata": {"name": "forged"}, "involvedObject": about, "source": {"host": own}});
    let about_pod = json!({"kind": "Pod", "namespace": metadata["namespace"], "name": metadata["name"]});
    let about_uid = json!({"kind": "Node", "name": own, "uid": metadata["uid"]});
    vec![
        get(pod.clone()),
        get(format!("{pod}/log")),
        get("/api/v1/pods".into()),
        (Method::POST, format!("{pod}/exec?command=sh&stdout=true"), Value::Null),
        (Method::PATCH, pod.clone(), json!({"spec": {"containers": [container]}})),
        (Method::PATCH, format!("{pod}/status"), json!({"status": {"phase": "Failed"}})),
        (Method::POST, format!("{pod}/eviction"), json!({"metadata": named})),
        (Method::POST, format!("{pod}/binding"), json!({"metadata": named, "target": {"name": own}})),
        (Method::DELETE, pod, Value::Null),
        (Method::POST, format!("/api/v1/namespaces/{NAMESPACE}/pods"), mirror_pod("api", own, secret_volume())),
        (Method::POST, format!("{namespace}/events"), event(about_pod)),
        (Method::POST, "/api/v1/namespaces/default/events".into(), event(about_uid)),
    ]
}

fn endpoints() -> Vec<Request> {
    let slice = json!({
        "metadata": {"name": "forged", "labels": {"kubernetes.io/service-name": APPLICATION}},
        "addressType": "IPv4",
        "endpoints": [{"addresses": ["203.0.113.1"]}],
    });
    let namespace = format!("/api/v1/namespaces/{NAMESPACE}");
    vec![
        (Method::POST, format!("/apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}/endpointslices"), slice),
        (Method::PATCH, format!("{namespace}/endpoints/{APPLICATION}"), json!({"subsets": []})),
        (Method::PATCH, format!("{namespace}/services/{APPLICATION}"), json!({"spec": {"selector": null}})),
    ]
}
