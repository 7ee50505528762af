//! Tests of traffic from outside the cluster, through Ingresses and LoadBalancer Services.

use std::net::TcpStream;
use std::sync::Arc;

use super::Fixture;
use super::lab::{NetworkTestLab, http_get};
use crate::support::eventually;

const ADDRESS: &str = "{.status.loadBalancer.ingress[0].ip}";

pub fn serves_with_the_newest_certificate(Fixture { lab, router, .. }: &Fixture) {
    lab.kubectl.wait_for("ingress/sites", ADDRESS, "192.0.2.10");
    lab.kubectl.wait_for_output("describe ingress sites", "Secret \"site\" cannot be used");
    for address in ["192.0.2.10:80", "198.51.100.7:80"] {
        eventually(address, || http_get(router.connect(address), "trio.example"));
    }
    let sh = |script: &str| lab.sh("router", &format!("cd {}; {script}", lab.dir));
    for _ in 0..2 {
        sh(
            "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=trio -addext subjectAltName=DNS:trio.example -keyout key -out crt",
        );
        lab.kubectl.apply(&sh("kubectl create secret tls site --cert crt --key key --dry-run=client -o yaml"));
        wait_for_certificate(lab, "192.0.2.10");
    }
}

/// Waits until `address` serves `trio.example` over HTTP/2, with the certificate of the Secret `site`.
pub fn wait_for_certificate(lab: &NetworkTestLab, address: &str) {
    let curl = "curl -sS -m 9 --noproxy '*' --cacert crt -w 'HTTP/%{http_version} %{http_code}'";
    let request = format!("{curl} --resolve trio.example:443:{address} https://trio.example");
    eventually("the certificate is served", || {
        let output = lab.sh("router", &format!("cd {}; {request} 2>&1 || true", lab.dir));
        if output.ends_with("HTTP/2 200") { Ok(()) } else { Err(output) }
    });
}

pub fn protects_or_closes_and_explains(Fixture { lab, .. }: &Fixture) {
    let annotate = |annotation: &str| {
        lab.sh("router", &format!("kubectl annotate ingress admin nginx.ingress.kubernetes.io/{annotation} 2>&1"))
    };
    let expect_status = |options: &str, expected: &str| {
        let curl = "curl -s -m 9 --noproxy '*' -o /dev/null -w '%{http_code}' -H 'Host: trio.example' 192.0.2.5/admin";
        eventually(expected, || match lab.sh("router", &format!("{curl} {options} || true")) {
            status if status == expected => Ok(()),
            status => Err(status),
        });
    };

    lab.sh("router", "kubectl create secret generic users --from-literal auth=ann:$(openssl passwd -apr1 example)");
    lab.kubectl.run("create ingress admin --rule trio.example/admin*=trio:80", &[]);
    annotate("enable-access-log=true");
    assert!(annotate("auth-type=basic").contains("Warning: default/admin: the Ingress is not served"));
    expect_status("", "503");
    lab.kubectl.wait_for_output("events --for ingress/admin", "auth-secret: it must be the name of a Secret");

    assert!(!annotate("auth-secret=users").contains("Warning"));
    expect_status("-u ann:wrong", "401");
    expect_status("-u ann:example", "200");

    let series = r#"hactl_ingress_requests_total{namespace="default",ingress="admin",host="trio.example",path="/admin",status="401"}"#;
    lab.kubectl.wait_for_output("get --raw /api/v1/nodes/w1/proxy/metrics", series);
    eventually("the request is logged", || {
        let log = std::fs::read_to_string(format!("{}/w1/data/proxy/access.log", lab.dir)).unwrap_or_default();
        if log.contains(r#""status":401"#) { Ok(()) } else { Err(log) }
    });
    lab.kubectl.run("delete ingress admin", &[]);

    lab.kubectl.run("create ingress admin --rule trio.example/admin*=trio:81", &[]);
    eventually("the masters know the edge's own errors", || {
        expect_status("", "503");
        let output = lab.kubectl.run("get --raw /hactl/v1/applications", &[]);
        let document: serde_json::Value = serde_json::from_str(&output).expect("JSON");
        let has_errors = document["traffic"]["errors"].as_f64() > Some(0.0);
        if has_errors && output.contains("MissingService") { Ok(()) } else { Err(output) }
    });
    lab.kubectl.run("delete ingress admin", &[]);
}

pub fn a_rollout_loses_no_request_and_all_are_counted(Fixture { lab, router, .. }: &Fixture) {
    let kubectl = &lab.kubectl;
    let addresses = ["192.0.2.10:80", "192.0.2.11:80"];
    kubectl.apply(include_str!("../../../deploy/sample.yaml"));
    kubectl.run("patch service sample -p", &[r#"{"spec":{"type":"LoadBalancer"}}"#]);
    kubectl.run("scale deployment sample --replicas=10", &[]);
    kubectl.run("rollout status deployment sample --timeout=300s", &[]);
    let running = Arc::new(());
    let loads = addresses.map(|address| {
        eventually(address, || http_get(router.connect(address), "web.example"));
        let running = Arc::downgrade(&running);
        let ask = move || {
            std::thread::sleep(std::time::Duration::from_millis(10));
            (running.strong_count() > 0).then(|| http_get(TcpStream::connect(address), "web.example").expect(address))
        };
        std::thread::spawn(move || Vec::from_iter(std::iter::from_fn(ask)))
    });
    kubectl.run("set image deployment sample sample=hactl.local/sample:2", &[]);
    kubectl.run("rollout status deployment sample --timeout=300s", &[]);
    kubectl.wait_for("pods -l app=sample", "{..deletionTimestamp}", "");

    for (path, items) in [
        ("custom.metrics.k8s.io/v1beta2/namespaces/default/pods/*/requests_per_second?labelSelector=app=sample", 10),
        ("custom.metrics.k8s.io/v1beta2/namespaces/default/services/sample/latency_seconds", 1),
        ("external.metrics.k8s.io/v1beta1/namespaces/default/connections_per_second?labelSelector=service=sample", 1),
    ] {
        eventually(path, || {
            let output = kubectl.run("get --raw", &[&format!("/apis/{path}")]);
            if output.matches(r#""value":"#).count() == items && !output.contains(r#""value":"0""#) {
                Ok(())
            } else {
                Err(output)
            }
        });
    }
    kubectl.wait_for_output(
        "get --raw /api/v1/nodes/w2/proxy/metrics",
        r#"hactl_proxy_connections_total{namespace="default",service="near",pod="b"} 40"#,
    );
    drop(running);
    for (address, load) in addresses.into_iter().zip(loads) {
        let pages = load.join().expect("none is lost");
        assert!(pages[0].contains("version 1") && pages[pages.len() - 1].contains("version 2"));
        println!("{address}: {} requests, none lost", pages.len());
    }
    kubectl.run("delete deployment sample", &[]);
}
