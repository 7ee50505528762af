//! NetworkPolicies, within a node and between nodes.

use std::io::{Read as _, Write as _};

use serde_json::json;

use super::Fixture;
use super::gateway::GATEWAY;
use super::lab::{DROP_TIMEOUT, NetworkTestLab, http_get};
use crate::fixtures::pods::pod;
use crate::support::eventually;

fn apply_policy(lab: &NetworkTestLab, namespace: &str, spec: &str) {
    let head = format!(
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: only, namespace: {namespace}}}"
    );
    lab.kubectl.apply(&format!("{head}\nspec: {{{spec}}}"));
}

/// A pod with raw sockets cannot pose as its node or as a pod of another node, even on the same bridge.
pub fn forged_sources_are_dropped(Fixture { a, b, shell, .. }: &Fixture) {
    use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrIn, bind, setsockopt, socket, sockopt};
    let receiver = a.within(|| std::net::UdpSocket::bind("0.0.0.0:93")).expect("bound");
    receiver.set_read_timeout(Some(crate::support::WAIT_TIMEOUT)).expect("set");
    let gateway = format!("{}.1", a.1.rsplit_once('.').expect("an address").0);
    for source in [&b.1, &gateway, &shell.1] {
        let sender = shell.within(|| socket(AddressFamily::Inet, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None));
        let sender = sender.expect("a socket");
        setsockopt(&sender, sockopt::IpTransparent, &true).expect("set");
        let address = SockaddrIn::from(std::net::SocketAddrV4::new(source.parse().expect("an address"), 0));
        bind(std::os::fd::AsRawFd::as_raw_fd(&sender), &address).expect("bound");
        std::net::UdpSocket::from(sender).send_to(b"?", (a.1.as_str(), 93)).expect("sent");
    }
    let (_, first) = receiver.recv_from(&mut [0]).expect("the honest packet arrives");
    assert_eq!(first.ip().to_string(), shell.1);
}

pub fn ingress_rules_are_enforced(Fixture { lab, a, b, c, shell, router }: &Fixture) {
    let allow = |rules: &str| {
        apply_policy(lab, "default", &format!("podSelector: {{matchLabels: {{app: trio}}}}, ingress: [{rules}]"))
    };
    let listener = a.listen(90);
    let http = &format!("{}:8080", a.1);
    let through_service = "10.96.0.24:90";
    let mut ends = [c.reach(through_service), listener.accept().expect("accepted").0];

    let host_port = "192.0.2.5:8081";
    [shell, a, router].into_iter().for_each(|from| drop(from.reach(host_port)));

    allow("{from: [{podSelector: {matchLabels: {name: b}}}], ports: [{port: http}]}");
    for (from, to) in
        [(c, http.as_str()), (shell, http), (shell, host_port), (b, through_service), (router, "192.0.2.5:30090")]
    {
        from.wait_until_blocked(to);
    }
    b.reach(http);
    lab.machine("w1").reach(http);
    for node in ["w2", "w3"] {
        eventually("nodes may ping an isolated pod, by a route and by the tunnel", || lab.machine(node).ping(&a.1));
    }
    assert!(c.ping(&a.1).is_err(), "pods may not");
    a.reach(through_service);
    let [from, to] = [shell, a].map(|pod| pod.within(|| std::net::UdpSocket::bind("0.0.0.0:92")).expect("bound"));
    from.send_to(b"?", "224.0.0.1:92").and(to.set_read_timeout(Some(DROP_TIMEOUT))).expect("sent");
    assert!(to.recv(&mut [0]).is_err(), "multicast must not bypass the policy");
    for (from, to) in [(0, 1), (1, 0)] {
        ends[from].write_all(b"?").and(ends[to].set_read_timeout(Some(DROP_TIMEOUT))).expect("sent");
        assert!(ends[to].read(&mut [0]).is_err(), "established connections must be cut");
    }
    eventually("the local Ingress proxy is blocked too", || {
        match http_get(router.connect("192.0.2.5:80"), "trio.example") {
            Err(refused) if refused.to_string().contains("502") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });

    allow(&format!(
        "{{from: [{{namespaceSelector: {{matchLabels: {{team: other}}}}}}], ports: [{{port: 85, endPort: 95}}, {{port: 8080, protocol: UDP}}]}},
         {{from: [{{ipBlock: {{cidr: 10.244.0.0/16, except: [{}/32, {}/32]}}}}]}}",
        b.1, shell.1
    ));
    shell.reach(through_service);
    c.reach(http);
    shell.wait_until_blocked(http);
    b.wait_until_blocked(http);
    lab.kubectl.run("label namespace other team-", &[]);
    shell.wait_until_blocked(through_service);

    allow("{from: [{namespaceSelector: {}, podSelector: {matchLabels: {app.kubernetes.io/name: hactl-ingress}}}]}");
    c.wait_until_blocked(http);
    for name in ['a', 'c'] {
        let answer = || http_get(router.connect("192.0.2.5:80"), "trio.example");
        eventually("the Ingress proxy is let in", || answer().ok().filter(|page| page.ends_with(name)).ok_or(name));
    }
    eventually("the same rule lets a Gateway in", || http_get(router.connect(GATEWAY), "trio.example"));
    apply_policy(lab, "default", "podSelector: {matchLabels: {app: mistyped}}");
    c.reach(http);
    lab.kubectl.wait_for_output("events --for networkpolicy/only", "selects no pod");
}

pub fn egress_rules_are_enforced(fixture @ Fixture { lab, b, c, shell, router, .. }: &Fixture) {
    // The pod is created together with its policy, and sends one packet as soon as it starts.
    let outside = router.within(|| std::net::UdpSocket::bind("0.0.0.0:91")).expect("bound");
    let send = "perl -e 'socket S, 2, 2, 0; send S, 1, 0, pack q(SnC4x8), 2, 91, 192, 0, 2, 1 or die'";
    let first = |name| pod(name, send, json!({}), json!({"nodeName": "w1", "restartPolicy": "Never"}));
    let mut closed = first("closed");
    let open = first("open");
    closed["metadata"]["namespace"] = "other".into();
    let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"name": "none", "namespace": "other"}, "spec": {"podSelector": {}, "policyTypes": ["Egress"]}});
    lab.kubectl.create(&[policy, closed, open]);
    for pod in ["pod/open", "pod/closed -n other"] {
        lab.kubectl.wait_for(pod, "{.status.phase}", "Succeeded");
    }
    outside.set_read_timeout(Some(DROP_TIMEOUT)).expect("set");
    assert_eq!(std::iter::from_fn(|| outside.recv(&mut [0]).ok()).count(), 1);
    assert_eq!(fixture.resolve("trio.default.svc.cluster.local."), "");
    shell.wait_until_blocked("10.96.0.1:443");
    shell.wait_until_blocked(GATEWAY);

    let rules = "{to: [{namespaceSelector: {}, podSelector: {matchLabels: {k8s-app: kube-dns}}}], ports: [{port: 53, protocol: UDP}]},
        {to: [{namespaceSelector: {}, podSelector: {matchLabels: {name: b}}}], ports: [{port: http}]},
        {to: [{ipBlock: {cidr: 192.0.2.0/29}}], ports: [{port: 6443}]}";
    apply_policy(lab, "other", &format!("podSelector: {{}}, policyTypes: [Egress], egress: [{rules}]"));
    shell.reach(&format!("{}:8080", b.1));
    shell.reach("10.96.0.1:443");
    shell.wait_until_blocked(&format!("{}:8080", c.1));
    fixture.wait_for_resolution("trio.default", "10.96.0.20");

    // The second rule covers the ports on which the dataplane really listens.
    let others = "{to: [{podSelector: {}}]},
        {ports: [{port: 7000, endPort: 65535}, {port: 54, endPort: 65535, protocol: UDP}]}";
    apply_policy(lab, "other", &format!("podSelector: {{}}, policyTypes: [Egress], egress: [{others}]"));
    shell.wait_until_blocked("10.96.0.1:443");
    assert_eq!(fixture.resolve("trio.default.svc.cluster.local."), "");
    shell.reach(GATEWAY);

    let by_name = rules.replace("port: 53", "port: dns");
    apply_policy(lab, "other", &format!("podSelector: {{}}, policyTypes: [Egress], egress: [{by_name}]"));
    fixture.wait_for_resolution("trio.default.svc.cluster.local.", "10.96.0.20");
}
