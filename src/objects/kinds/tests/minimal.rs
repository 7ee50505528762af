//! The smallest valid object of each kind.

use serde_json::{Value, json};

use super::Kind;
use crate::patch;

const REQUEST_PEM: &str = "\
    LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlITU1IUUNBUUF3RWpFUU1BNEdBMVVFQXd3SGMyOXRaVzl1WlRCWk1CTUdC\
    eXFHU000OUFnRUdDQ3FHU000OQpBd0VIQTBJQUJNZklTdUc0TjNTVGZLREM5RDFoTHh6VFVmdXcrZVo5aW1Va3JRcmhiWmQvdU42MUpVMnNw\
    L3dWClBSNjZ1dnAvMkxxRFRxazZPS0VJTXlWd0IzQVBOSk9nQURBS0JnZ3Foa2pPUFFRREFnTklBREJGQWlBZnRvU1QKS0VtTS9pb0lsWkpq\
    c0g2aUlMMmtaekcrKzBZNjNvLzdCajB3dXdJaEFNNmlOaFljVXpKRjZENEpMSUlBL2ZCUQpRVzBVeEl3dG9BUTdjSFkreXVsVwotLS0tLUVO\
    RCBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0K";

pub(super) fn object_of_kind(kind: &Kind) -> Value {
    let mut object = json!({"metadata": {"name": "x"}});
    if kind.namespaced {
        object["metadata"]["namespace"] = "n".into();
    }
    patch::merge(&mut object, &required_fields(&kind.plural)).expect("an object");
    object
}

fn pod(restart: &str) -> Value {
    json!({
        "metadata": {"labels": {"app": "x"}},
        "spec": {"containers": [{"name": "c", "image": "i:1"}], "restartPolicy": restart},
    })
}

fn required_fields(plural: &str) -> Value {
    let workload = json!({"spec": {"selector": {"matchLabels": {"app": "x"}}, "template": pod("Always")}});
    let pods = json!({"resourceRules": [
        {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}]});
    match plural {
        "mutatingadmissionpolicies" => json!({"spec": {
            "matchConstraints": pods, "reinvocationPolicy": "Never",
            "mutations": [{"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": "Object{}"}}]}}),
        "mutatingadmissionpolicybindings" => json!({"spec": {"policyName": "p"}}),
        "validatingadmissionpolicies" => json!({"spec": {
            "matchConstraints": pods, "validations": [{"expression": "true"}]}}),
        "validatingadmissionpolicybindings" => json!({"spec": {"policyName": "p", "validationActions": ["Deny"]}}),
        "apiservices" => json!({"metadata": {"name": "v1.x"}, "spec": {
            "group": "x", "version": "v1", "groupPriorityMinimum": 1, "versionPriority": 1}}),
        "certificatesigningrequests" => json!({"spec": {
            "request": REQUEST_PEM, "signerName": "example.com/signer", "usages": ["client auth"]}}),
        "clusterrolebindings" => json!({"roleRef": {"kind": "ClusterRole", "name": "r"}}),
        "rolebindings" => json!({"roleRef": {"kind": "Role", "name": "r"}}),
        "controllerrevisions" => json!({"revision": 1, "data": {"a": 1}}),
        "cronjobs" => json!({"spec": {
            "schedule": "*/5 * * * *", "jobTemplate": {"spec": {"template": pod("Never")}}}}),
        "customresourcedefinitions" => json!({"metadata": {"name": "widgets.example.com"}, "spec": {
            "group": "example.com", "scope": "Namespaced", "names": {"plural": "widgets", "kind": "Widget"},
            "versions": [{"name": "v1", "served": true, "storage": true,
                "schema": {"openAPIV3Schema": {"type": "object"}}}]}}),
        "csinodes" => json!({"spec": {"drivers": [{"name": "example.com", "nodeID": "n"}]}}),
        "csistoragecapacities" => json!({"storageClassName": "c"}),
        "volumeattachments" => json!({"spec": {
            "attacher": "example.com", "nodeName": "n", "source": {"persistentVolumeName": "v"}}}),
        "volumeattributesclasses" => json!({"driverName": "example.com", "parameters": {"a": "b"}}),
        "daemonsets" | "deployments" | "replicasets" | "statefulsets" => workload,
        "endpointslices" => json!({"addressType": "IPv4", "endpoints": []}),
        "events" => json!({"involvedObject": {"namespace": "n"}}),
        "flowschemas" => json!({"spec": {"priorityLevelConfiguration": {"name": "p"}}}),
        "prioritylevelconfigurations" => json!({"spec": {
            "type": "Limited", "limited": {"limitResponse": {"type": "Reject"}}}}),
        "ipaddresses" => json!({"metadata": {"name": "10.0.0.1"}, "spec": {
            "parentRef": {"resource": "services", "namespace": "n", "name": "web"}}}),
        "servicecidrs" => json!({"spec": {"cidrs": ["10.0.0.0/24"]}}),
        "resourceslices" => json!({"spec": {
            "driver": "example.com", "allNodes": true, "pool": {"name": "p", "resourceSliceCount": 1}}}),
        "horizontalpodautoscalers" => json!({"spec": {
            "maxReplicas": 3, "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}}}),
        "ingressclasses" => json!({"spec": {"controller": "example.com/controller"}}),
        "ingresses" => json!({"spec": {
            "defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}}}),
        "jobs" => json!({"spec": {"template": pod("Never")}}),
        "networkpolicies" => json!({"spec": {"podSelector": {}}}),
        "persistentvolumeclaims" => json!({"spec": {
            "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}),
        "persistentvolumes" => json!({"spec": {
            "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "hostPath": {"path": "/data"}}}),
        "pods" => json!({"spec": {"containers": [{"name": "c", "image": "i:1"}]}}),
        "podtemplates" => json!({"template": pod("Always")}),
        "priorityclasses" => json!({"value": 1000}),
        "replicationcontrollers" => json!({"spec": {"template": pod("Always")}}),
        "runtimeclasses" => json!({"handler": "runc"}),
        "services" => json!({"spec": {"ports": [{"port": 80}]}}),
        "storageclasses" => json!({"provisioner": "example.com/disks"}),
        _ => json!({}),
    }
}
