//! Third-party operators as pods of a cluster whose masters are not nodes: Traefik, a kopf operator with admission
//! webhooks, and an operator built on the kube crate. Each must go on through a leader failover without a restart.
//!
//! This test downloads programs and takes some minutes, so only `make test-long SUITE=operators` runs it.

mod counter;

use serde_json::{Value, json};

use crate::fixtures::pods::{KubectlRunner, READY};
use crate::support::{LocalTestCluster, eventually, run};

const FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/operators");
const PODS: [&str; 3] = ["traefik", "greeter", "counter"];
const GATEWAY_GROUP: &str = "gateway.networking.k8s.io";
/// The kinds and resources of Traefik's own group. Traefik starts only if all of them are served.
const TRAEFIK_KINDS: [(&str, &str); 10] = [
    ("IngressRoute", "ingressroutes"),
    ("IngressRouteTCP", "ingressroutetcps"),
    ("IngressRouteUDP", "ingressrouteudps"),
    ("Middleware", "middlewares"),
    ("MiddlewareTCP", "middlewaretcps"),
    ("ServersTransport", "serverstransports"),
    ("ServersTransportTCP", "serverstransporttcps"),
    ("TLSOption", "tlsoptions"),
    ("TLSStore", "tlsstores"),
    ("TraefikService", "traefikservices"),
];
/// The kinds and resources of Gateway API that Traefik watches, other than those of `definitions.yaml`.
const GATEWAY_KINDS: [(&str, &str); 5] = [
    ("BackendTLSPolicy", "backendtlspolicies"),
    ("GatewayClass", "gatewayclasses"),
    ("GRPCRoute", "grpcroutes"),
    ("ReferenceGrant", "referencegrants"),
    ("TLSRoute", "tlsroutes"),
];
/// A Python program that requests a page from Traefik for the host in its argument, and prints the response's headers.
const FETCH: &str = "import sys, urllib.request as web
print(web.urlopen(web.Request('http://traefik/healthz', headers={'Host': sys.argv[1]}), timeout=5).headers)";

/// Returns a definition that accepts any object, in the versions that clients of these groups ask for.
fn schemaless_definition(group: &str, (kind, plural): (&str, &str)) -> Value {
    let version = |name: &str| {
        let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
        json!({"name": name, "served": true, "storage": name == "v1", "schema": schema, "subresources": {"status": {}}})
    };
    let versions = ["v1", "v1beta1", "v1alpha1"].map(version);
    let scope = if kind == "GatewayClass" { "Cluster" } else { "Namespaced" };
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{group}"), "annotations": {"api-approved.kubernetes.io": "unapproved"}},
        "spec": {"group": group, "scope": scope, "names": {"kind": kind, "plural": plural}, "versions": versions},
    })
}

fn object(api_version: &str, kind: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": name}, "spec": spec})
}

/// A cluster with the operators installed. If the test fails, their logs are printed.
struct OperatorTestCluster {
    local: LocalTestCluster,
    kubectl: KubectlRunner,
}

impl OperatorTestCluster {
    fn start() -> Self {
        let program = std::env::current_exe().expect("this program").display().to_string();
        run(&format!("{FILES}/build-image"), &[env!("CARGO_TARGET_TMPDIR"), &program]);
        let local = LocalTestCluster::up(3, 1);
        let cluster = Self { kubectl: KubectlRunner(local.kubeconfig()), local };
        let kubectl = &cluster.kubectl;
        let dir = cluster.local.dir().display().to_string();
        let certificate = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=greeter -keyout $0/key -out $0/crt \
                           -addext subjectAltName=DNS:greeter.default.svc";
        run("sh", &["-c", certificate, &dir]);
        kubectl.run("create secret tls greeter", &[&format!("--key={dir}/key"), &format!("--cert={dir}/crt")]);
        kubectl.create(&TRAEFIK_KINDS.map(|names| schemaless_definition("traefik.io", names)));
        kubectl.create(&GATEWAY_KINDS.map(|names| schemaless_definition(GATEWAY_GROUP, names)));
        // Nothing waits between these files, because a definition is served as soon as its create returns.
        for file in ["definitions.yaml", "operators.yaml", "../../../deploy/sample.yaml"] {
            kubectl.run("create -f", &[&format!("{FILES}/{file}")]);
        }
        for pod in PODS {
            kubectl.wait_for(&format!("pod/{pod}"), READY, "True");
        }
        // kopf registers its webhooks after it has started to serve them.
        for kind in ["mutating", "validating"] {
            let configuration = format!("{kind}webhookconfiguration/greeter.example.com");
            kubectl.wait_for(&configuration, "{.webhooks[0].clientConfig.service.name}", "greeter");
        }
        cluster
    }

    /// Creates an object. It retries, because masters and nodes reconnect to each other after a failover.
    fn create(&self, object: Value) {
        eventually(&format!("{object} is created"), || match self.kubectl.try_create(std::slice::from_ref(&object)) {
            Err(error) if !error.contains("AlreadyExists") => Err(error),
            _ => Ok(()),
        });
    }

    /// Waits until Traefik responds for a host with headers that contain `expected`.
    fn wait_for_route(&self, host: &str, expected: &str) {
        eventually(&format!("Traefik routes {host}"), || {
            let headers = self.kubectl.try_run("exec greeter -- /opt/bin/python -c", &[FETCH, host])?;
            if headers.contains(expected) { Ok(()) } else { Err(headers) }
        });
    }

    fn check_traefik(&self, name: &str) {
        let backends = json!([{"name": "sample", "port": 80}]);
        let headers = json!({"headers": {"customResponseHeaders": {"Route": name}}});
        self.create(object("traefik.io/v1alpha1", "Middleware", name, headers));
        let rule = format!("Host(`{name}.traefik.test`)");
        let route = json!({"kind": "Rule", "match": rule, "services": backends, "middlewares": [{"name": name}]});
        self.create(object("traefik.io/v1alpha1", "IngressRoute", name, json!({"routes": [route]})));
        self.wait_for_route(&format!("{name}.traefik.test"), &format!("Route: {name}"));

        let host = format!("{name}.gateway.test");
        let route = json!({"parentRefs": [{"name": "web"}], "hostnames": [host], "rules": [{"backendRefs": backends}]});
        self.create(object(&format!("{GATEWAY_GROUP}/v1"), "HTTPRoute", name, route));
        self.wait_for_route(&host, "Date:");
        let accepted = "{.status.parents[0].conditions[?(@.type=='Accepted')].status}";
        self.kubectl.wait_for(&format!("httproute/{name}"), accepted, "True");
    }

    fn check_kopf(&self, name: &str) {
        self.create(object("example.com/v1", "Greeting", name, json!({"name": name})));
        self.kubectl.wait_for(&format!("greeting/{name}"), "{.status.text}", &format!("hello {name}"));
        let nobody = object("example.com/v1", "Greeting", "nobody", json!({"name": "nobody"}));
        eventually("the webhook denies a Greeting", || {
            let error = self.kubectl.try_create(std::slice::from_ref(&nobody)).expect_err("it is never admitted");
            if error.contains("nobody cannot be greeted") { Ok(()) } else { Err(error) }
        });
    }

    fn check_kube(&self, name: &str) {
        self.create(object("example.com/v1", "Counter", name, json!({})));
        let counter = format!("counter/{name}");
        self.kubectl.wait_for(&counter, "{.status.count}", "1");
        self.kubectl.run("scale --replicas=3", &[&counter]);
        self.kubectl.wait_for(&format!("configmap/{name}"), "{.data.count}", "3");
        let error = self.kubectl.try_run("scale --replicas=2", &[&counter]).expect_err("the rule rejects it");
        assert!(error.contains("must not decrease"), "{error}");
    }

    /// Gives each operator new objects with this name, and waits for its work.
    fn check_operators(&self, name: &str) {
        self.check_traefik(name);
        self.check_kopf(name);
        self.check_kube(name);
    }
}

impl Drop for OperatorTestCluster {
    fn drop(&mut self) {
        for pod in PODS.into_iter().filter(|_| std::thread::panicking()) {
            let log = self.kubectl.try_run("logs --tail=40 --request-timeout=5s", &[pod]);
            eprintln!("--- {pod}\n{}", log.unwrap_or_else(|error| error));
        }
    }
}

#[test]
#[ignore = "run by `make test-long SUITE=operators`"]
fn operators_work_through_a_leader_failover() {
    let cluster = OperatorTestCluster::start();
    let local = &cluster.local;
    let kubectl = &cluster.kubectl;
    cluster.check_operators("before");

    let leader = local.leader();
    local.ok(&["local", "kill", &leader]);
    cluster.check_operators("after");
    cluster.wait_for_route("before.traefik.test", "Route: before");
    local.ok(&["local", "start", &leader]);

    // Deleting a definition waits for kopf's finalizers, and the garbage collector deletes what a Counter owned.
    kubectl.run("delete --timeout=180s crd greetings.example.com counters.example.com", &[]);
    for name in ["before", "after"] {
        kubectl.wait_for_output(&format!("get configmap/{name}"), "NotFound");
    }
    // The pods are never restarted, so an operator that had crashed would not be running.
    for pod in PODS {
        assert_eq!(kubectl.get(&format!("pod/{pod}"), "{.status.phase}"), "Running", "{pod}");
    }
}
