//! The ways in from outside.

use std::net::TcpStream;
use std::sync::Arc;

use super::Scene;
use super::lab::page;
use crate::support::eventually;

const ADDRESS: &str = "{.status.loadBalancer.ingress[0].ip}";

pub fn serves_with_the_newest_certificate(Scene { lab, router, .. }: &Scene) {
    lab.kubectl.is("ingress/sites", ADDRESS, "192.0.2.10");
    lab.kubectl.says("describe ingress sites", "Secret \"site\" cannot be used");
    for address in ["192.0.2.10:80", "198.51.100.7:80"] {
        eventually(address, || page(router.connect(address), "trio.example"));
    }
    let sh = |script: &str| lab.sh("router", &format!("cd {}; {script}", lab.dir));
    for _ in 0..2 {
        sh(
            "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=trio -addext subjectAltName=DNS:trio.example -keyout key -out crt",
        );
        lab.kubectl.apply(&sh("kubectl create secret tls site --cert crt --key key --dry-run=client -o yaml"));
        eventually("the certificate is served", || {
            let curl = "curl -sS -m 9 --noproxy '*' --cacert crt -w 'HTTP/%{http_version} %{http_code}'";
            let said = sh(&format!("{curl} --resolve trio.example:443:192.0.2.10 https://trio.example 2>&1 || true"));
            if said.ends_with("HTTP/2 200") { Ok(()) } else { Err(said) }
        });
    }
}

pub fn a_rollout_loses_no_request_and_all_are_counted(Scene { lab, router, .. }: &Scene) {
    let (kubectl, ways) = (&lab.kubectl, ["192.0.2.10:80", "192.0.2.11:80"]);
    // The kubelet delays SIGTERM by one second, which a proxy on an overloaded machine can miss.
    let pre_stop = "        lifecycle: {preStop: {sleep: {seconds: 6}}}\n        readinessProbe:";
    kubectl.apply(&include_str!("../../../deploy/sample.yaml").replace("        readinessProbe:", pre_stop));
    kubectl.run("patch service sample -p", &[r#"{"spec":{"type":"LoadBalancer"}}"#]);
    kubectl.run("scale deployment sample --replicas=10", &[]);
    kubectl.run("rollout status deployment sample --timeout=300s", &[]);
    let running = Arc::new(());
    let loads = ways.map(|way| {
        eventually(way, || page(router.connect(way), "web.example"));
        let running = Arc::downgrade(&running);
        let ask = move || {
            std::thread::sleep(std::time::Duration::from_millis(10));
            (running.strong_count() > 0).then(|| page(TcpStream::connect(way), "web.example").expect(way))
        };
        std::thread::spawn(move || Vec::from_iter(std::iter::from_fn(ask)))
    });
    kubectl.run("set image deployment sample sample=hactl.local/sample:2", &[]);
    kubectl.run("rollout status deployment sample --timeout=300s", &[]);
    kubectl.is("pods -l app=sample", "{..deletionTimestamp}", "");

    for (path, items) in [
        ("custom.metrics.k8s.io/v1beta2/namespaces/default/pods/*/requests_per_second?labelSelector=app=sample", 10),
        ("custom.metrics.k8s.io/v1beta2/namespaces/default/services/sample/latency_seconds", 1),
        ("external.metrics.k8s.io/v1beta1/namespaces/default/connections_per_second?labelSelector=service=sample", 1),
    ] {
        eventually(path, || {
            let said = kubectl.run("get --raw", &[&format!("/apis/{path}")]);
            if said.matches(r#""value":"#).count() == items && !said.contains(r#""value":"0""#) {
                Ok(())
            } else {
                Err(said)
            }
        });
    }
    kubectl.says(
        "get --raw /api/v1/nodes/w2/proxy/metrics",
        r#"hactl_proxy_connections_total{namespace="default",service="near",pod="b"} 40"#,
    );
    drop(running);
    for (way, load) in ways.into_iter().zip(loads) {
        let pages = load.join().expect("none is lost");
        assert!(pages[0].contains("version 1") && pages[pages.len() - 1].contains("version 2"));
        println!("{way}: {} requests, none lost", pages.len());
    }
    kubectl.run("delete deployment sample", &[]);
}
