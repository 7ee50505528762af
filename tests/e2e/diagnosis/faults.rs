//! The table of faults: the objects that have each one, its expected cause, and what a user adds to its remedy.

use std::path::Path;

use problem::{Code, Subject};
use serde_json::{Value, json};

use crate::fixtures::pods::{IDLE, deployment, pod};

pub const NAMESPACE: &str = "shop";
/// A namespace whose quota allows no pod.
pub const FULL_NAMESPACE: &str = "finance";
/// The node that is killed. Only the Deployment `pinned` runs on it.
pub const VICTIM: &str = "node-2";
/// The port that every pod declares.
pub const POD_PORT: u16 = 8080;
const SAMPLE_IMAGE: &str = "hactl.local/sample:1";
/// Its pull fails without leaving the machine.
const WRONG_IMAGE: &str = "127.0.0.1:1/nothing:1";
const GATEWAY_API: &str = "gateway.networking.k8s.io/v1";

/// One row of the table.
pub struct Fault {
    /// The objects to create.
    pub objects: Vec<Value>,
    /// The subject of the root cause, followed by the objects that it breaks.
    pub subjects: Vec<Subject>,
    pub code: Code,
    /// A part of the message.
    pub detail: &'static str,
    /// A line of the container's log that `why` and `describe` must quote.
    pub log: Option<&'static str>,
    /// The first words of the remedy's commands that are run. A remedy may offer alternatives.
    pub commands: &'static [&'static str],
    /// The uppercase placeholders of these commands, with their values.
    pub values: &'static [(&'static str, &'static str)],
    /// The sed script that stands in for the user of `kubectl edit`.
    pub edit: &'static str,
}

impl Fault {
    /// The first of `objects` has the fault, and breaks the others.
    fn new(code: Code, detail: &'static str, objects: &[Value]) -> Self {
        let subjects = objects.iter().map(subject_of).collect();
        Self { objects: objects.to_vec(), subjects, code, detail, log: None, commands: &[], values: &[], edit: "" }
    }

    fn run(self, commands: &'static [&'static str], values: &'static [(&'static str, &'static str)]) -> Self {
        Self { commands, values, ..self }
    }

    fn edit(self, edit: &'static str) -> Self {
        Self { edit, ..self }
    }

    fn log(self, line: &'static str) -> Self {
        Self { log: Some(line), ..self }
    }
}

/// Returns the objects that the faults and their remedies rely on.
pub fn prerequisites() -> Vec<Value> {
    let mut quota = object("v1", "ResourceQuota", "budget", json!({"hard": {"pods": "0"}}));
    quota["metadata"]["namespace"] = FULL_NAMESPACE.into();
    let (certificate, key) = self_signed(2001);
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": {"namespace": NAMESPACE, "name": "site"},
        "type": "kubernetes.io/tls", "stringData": {"tls.crt": certificate, "tls.key": key},
    });
    let listeners = json!([{"name": "http", "protocol": "HTTP", "port": 80}]);

    vec![
        quota,
        secret,
        object(GATEWAY_API, "Gateway", "public", json!({"gatewayClassName": "hactl", "listeners": listeners})),
        workload("web", IDLE, json!({}), json!({})),
        service("web", "web"),
        workload("pinned", IDLE, json!({}), json!({"nodeSelector": {"kubernetes.io/hostname": VICTIM}})),
    ]
}

/// Writes the files that the values of the placeholders name.
pub fn write_files(dir: &Path) {
    let (certificate, key) = self_signed(2200);
    for (name, content) in [("tls.crt", certificate), ("tls.key", key), ("claim.json", claim("local-path").to_string())]
    {
        std::fs::write(dir.join(name), content).expect("written");
    }
}

pub fn of_workloads() -> Vec<Fault> {
    let with_container = |name: &str, container: Value| workload(name, IDLE, container, json!({}));
    let with_volume = |name: &str, volume: Value| {
        let container = json!({"volumeMounts": [{"name": "data", "mountPath": "/data"}]});
        workload(name, IDLE, container, json!({"volumes": [volume]}))
    };

    let image = with_container("image", json!({"image": WRONG_IMAGE, "command": null}));
    let script = format!("test $MODE = production || {{ echo unknown mode $MODE; exit 3; }}; {IDLE}");
    let crash = workload("crash", &script, json!({"env": [{"name": "MODE", "value": "prodution"}]}), json!({}));
    let site = [crash, service("crash", "crash"), ingress("crash", "hactl", "crash")];
    let script = "sleep 1; exec perl -e '$a .= 1 x 1e6 for 1..64; sleep'";
    let memory = workload("memory", script, json!({"resources": {"limits": {"memory": "32Mi"}}}), json!({}));
    let probe = json!({"httpGet": {"path": "/healthz", "port": 8099}, "periodSeconds": 2});
    let probe = with_container("probe", json!({"image": SAMPLE_IMAGE, "command": null, "readinessProbe": probe}));
    let config = with_container("config", json!({"envFrom": [{"configMapRef": {"name": "settings"}}]}));
    let secret = with_volume("secret", json!({"name": "data", "secret": {"secretName": "login"}}));
    let mut quota = with_container("quota", json!({}));
    quota["metadata"]["namespace"] = FULL_NAMESPACE.into();
    let huge = with_container("huge", json!({"resources": {"requests": {"memory": "900Ti"}}}));
    let database = with_volume("database", json!({"name": "data", "persistentVolumeClaim": {"claimName": "data"}}));

    vec![
        Fault::new(Code::ErrImagePull, WRONG_IMAGE, &[image]).run(&["kubectl set image"], &[("IMAGE", SAMPLE_IMAGE)]),
        Fault::new(Code::ContainerCrashed, "exited with code 3", &site)
            .log("unknown mode prodution")
            .run(&["kubectl logs", "kubectl edit"], &[])
            .edit("s/prodution/production/"),
        Fault::new(Code::OOMKilled, "32Mi", &[memory]).run(&["kubectl set resources"], &[("SIZE", "256Mi")]),
        Fault::new(Code::ProbeFailed, "Readiness probe failed", &[probe])
            .run(&["kubectl logs", "kubectl edit"], &[])
            .edit("s/port: 8099/port: 8080/"),
        Fault::new(Code::CreateContainerConfigError, "settings", &[config])
            .run(&["kubectl create configmap"], &[("KEY", "color"), ("VALUE", "blue")]),
        Fault::new(Code::FailedMount, "login", &[secret])
            .run(&["kubectl create secret"], &[("KEY", "user"), ("VALUE", "ann")]),
        Fault::new(Code::QuotaExceeded, "budget", &[quota]).run(&["kubectl patch"], &[("LIMIT", "1")]),
        Fault::new(Code::Unschedulable, "Insufficient memory", &[huge])
            .run(&["kubectl edit"], &[])
            .edit("s/900Ti/8Mi/"),
        Fault::new(Code::UnboundClaim, "StorageClass fast", &[claim("fast"), database])
            .run(&["kubectl get", "kubectl delete", "kubectl apply"], &[("FILE", "claim.json")]),
    ]
}

pub fn of_routes() -> Vec<Fault> {
    let mut expired = ingress("expired", "hactl", "web");
    expired["spec"]["tls"] = json!([{"hosts": ["expired.example"], "secretName": "site"}]);
    let mut port = service("port", "web");
    port["spec"]["ports"][0]["targetPort"] = json!("http");
    let route = json!({
        "parentRefs": [{"name": "pubilc"}], "hostnames": ["route.example"],
        "rules": [{"backendRefs": [{"name": "web", "port": 80}]}],
    });

    vec![
        Fault::new(Code::NoMatchingPod, "app=wbe", &[service("selector", "wbe")])
            .run(&["kubectl get", "kubectl set selector"], &[("KEY", "app"), ("VALUE", "web")]),
        Fault::new(Code::WrongTargetPort, "targetPort http", &[port]).run(&["kubectl patch"], &[]),
        Fault::new(Code::MissingService, "Service absent", &[ingress("backend", "hactl", "absent")])
            .run(&["kubectl expose"], &[("NAME", "web"), ("PORT", "8080")]),
        Fault::new(Code::MissingClass, "IngressClass other", &[ingress("class", "other", "web")])
            .run(&["kubectl patch"], &[]),
        Fault::new(Code::CertificateExpired, "2001-01-01", &[expired])
            .run(&["kubectl create secret"], &[("CERT_FILE", "tls.crt"), ("KEY_FILE", "tls.key")]),
        Fault::new(Code::MissingGateway, "Gateway pubilc", &[object(GATEWAY_API, "HTTPRoute", "route", route)])
            .run(&["kubectl get", "kubectl patch"], &[("GATEWAY", "public")]),
    ]
}

pub fn dead_machine() -> Fault {
    let subjects = vec![Subject::node(VICTIM), Subject::object("Deployment", NAMESPACE, "pinned")];
    Fault { subjects, ..Fault::new(Code::NodeUnreachable, VICTIM, &[]) }.run(&["hactl local start"], &[])
}

pub fn subject_of(object: &Value) -> Subject {
    let kind = object["kind"].as_str().expect("a kind");
    let metadata = &object["metadata"];
    Subject::object(kind, metadata["namespace"].as_str().unwrap_or(""), metadata["name"].as_str().expect("a name"))
}

fn object(version: &str, kind: &str, name: &str, spec: Value) -> Value {
    let mut object = json!({"apiVersion": version, "kind": kind, "metadata": {"namespace": NAMESPACE, "name": name}});
    object["spec"] = spec;
    object
}

/// Returns a Deployment of one pod, which runs on `node-1` unless `spec` selects a node.
fn workload(name: &str, script: &str, mut container: Value, mut spec: Value) -> Value {
    container["ports"] = json!([{"containerPort": POD_PORT}]);
    spec["terminationGracePeriodSeconds"] = json!(1);
    if spec["nodeSelector"].is_null() {
        spec["nodeSelector"] = json!({"kubernetes.io/hostname": "node-1"});
    }
    let mut workload = deployment(&pod(name, script, container, spec), 1);
    workload["metadata"]["namespace"] = NAMESPACE.into();
    workload
}

fn service(name: &str, app: &str) -> Value {
    object("v1", "Service", name, json!({"selector": {"app": app}, "ports": [{"port": 80, "targetPort": POD_PORT}]}))
}

fn ingress(name: &str, class: &str, service: &str) -> Value {
    let backend = json!({"service": {"name": service, "port": {"number": 80}}});
    let paths = json!([{"path": "/", "pathType": "Prefix", "backend": backend}]);
    let rules = json!([{"host": format!("{name}.example"), "http": {"paths": paths}}]);
    object("networking.k8s.io/v1", "Ingress", name, json!({"ingressClassName": class, "rules": rules}))
}

fn claim(class: &str) -> Value {
    let resources = json!({"requests": {"storage": "1Mi"}});
    let spec = json!({"storageClassName": class, "accessModes": ["ReadWriteOnce"], "resources": resources});
    object("v1", "PersistentVolumeClaim", "data", spec)
}

/// Returns a certificate that expires at the start of `year`, and its key, both in PEM format.
fn self_signed(year: i32) -> (String, String) {
    let key = rcgen::KeyPair::generate().expect("a key");
    let mut params = rcgen::CertificateParams::new(vec!["expired.example".to_owned()]).expect("a host name");
    params.not_after = rcgen::date_time_ymd(year, 1, 1);
    (params.self_signed(&key).expect("a certificate").pem(), key.serialize_pem())
}
