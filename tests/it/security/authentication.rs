//! Tests authentication with join tokens and certificates, and the messages with which invalid ones are rejected.

use std::process::{Command, Output, Stdio};

use k8s_openapi::api::core::v1::{Node, Pod, Secret};
use kube::api::{Api, PostParams};
use rpc::pb;

use crate::support::{HACTL, LocalTestCluster, eventually, text};

/// Runs `cluster join` for a machine that is expected to be rejected, and returns the output and its directory.
fn join(local: &LocalTestCluster, arguments: &[&str]) -> (Output, tempfile::TempDir) {
    let dir = tempfile::tempdir().expect("dir");
    let output = Command::new(HACTL)
        .args(["cluster", "join", &local.address("master-1"), "--foreground", "--node-name", "stranger", "--data-dir"])
        .arg(dir.path().join("data"))
        .arg("--ignore-preflight-errors=all")
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .expect("run hactl");
    (output, dir)
}

fn assert_join_rejected(local: &LocalTestCluster, token: &str, expected: &str) {
    let (output, dir) = join(local, &["--token", token]);
    let error = text(&output.stderr);
    assert!(!output.status.success() && error.contains(expected), "expected {expected:?} in: {error}");
    assert!(!error.contains(token), "the token is not repeated: {error}");
    assert!(!dir.path().join("data").exists(), "nothing half made is left");
}

#[test]
fn joining_needs_a_valid_token_of_this_cluster() {
    let local = LocalTestCluster::up(1, 0);
    let create = |arguments: &[&str]| {
        let mut all = vec!["cluster", "token", "create", "-o", "json"];
        all.extend(arguments);
        let response: serde_json::Value = serde_json::from_str(&local.ok(&all)).expect("JSON");
        response["token"].as_str().expect("a token").to_owned()
    };
    let good = create(&["--node"]);
    assert_join_rejected(&local, "hactl-nonsense", "not a join token");

    let (head, pin) = good.rsplit_once('.').expect("three parts");
    let flipped = if pin.starts_with('0') { "1" } else { "0" };
    assert_join_rejected(
        &local,
        &format!("{head}.{flipped}{}", &pin[1..]),
        "is not a master of the cluster this token was made for",
    );

    let (id, secret) = head.split_once('.').expect("three parts");
    let flipped = if secret.starts_with('0') { "1" } else { "0" };
    assert_join_rejected(&local, &format!("{id}.{flipped}{}.{pin}", &secret[1..]), "the token's secret is wrong");

    // A token for nodes cannot join a master.
    let (output, _dir) =
        join(&local, &["--token", &good, "--master", "--listen-api", "127.0.0.1:0", "--listen-peer", "127.0.0.1:0"]);
    let error = text(&output.stderr);
    assert!(!output.status.success() && error.contains("this token admits as node only"), "{error}");

    let revoked = create(&["--node"]);
    let id = revoked.trim_start_matches("hactl-").split('.').next().expect("an id").to_owned();
    assert!(local.ok(&["cluster", "token", "list"]).contains(&id));
    local.ok(&["cluster", "token", "revoke", &id]);
    assert_join_rejected(&local, &revoked, "the token is unknown: it was revoked");

    let short = create(&["--node", "--ttl", "1s"]);
    eventually("the token expires", || {
        let list = local.ok(&["cluster", "token", "list"]);
        let id = short.trim_start_matches("hactl-").split('.').next().expect("an id");
        // An expired token is shown as such, or is gone already.
        list.lines()
            .find(|line| line.contains(id))
            .is_none_or(|line| line.contains("expired"))
            .then_some(())
            .ok_or(list)
    });
    assert_join_rejected(&local, &short, "the token has expired");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_without_a_certificate_can_read_only_health_endpoints() {
    let local = LocalTestCluster::shared(1, 0, "anonymous");
    let kubeconfig = kube::config::Kubeconfig::read_from(local.kubeconfig()).expect("kubeconfig");
    let mut config = kube::Config::from_custom_kubeconfig(kubeconfig, &kube::config::KubeConfigOptions::default())
        .await
        .expect("config");
    config.auth_info = kube::config::AuthInfo::default();
    let client = kube::Client::try_from(config).expect("client");
    let ask = async |path: &str| {
        let request = http::Request::get(path).body(kube::client::Body::empty()).expect("request");
        client.send(request).await.expect(path).status().as_u16()
    };
    for path in ["/api/v1/namespaces/default/secrets", "/api/v1/nodes", "/apis/apps/v1/deployments"] {
        assert!([401, 403].contains(&ask(path).await), "{path}");
    }
    assert_eq!(ask("/livez").await, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_certificate_cannot_use_the_peer_port_or_read_other_secrets() {
    let audit_log = tempfile::NamedTempFile::with_suffix(".log").expect("a file");
    let local = LocalTestCluster::up_with(1, 0, &["--audit-log-path", &audit_log.path().display().to_string()]);
    // Register a node that never runs; only its certificate matters.
    let admin = local.client("local").await;
    let uid = register(&admin, "intruder").await;
    register(&admin, "other").await;
    let issuers = rpc::pki::PkiDir::new(&local.dir().join("master-1")).authorities().expect("issuers");
    let (key_pem, csr) = rpc::pki::signing_request().expect("request");
    let installation = std::fs::read(local.dir().join("master-1/hactl.json")).expect("hactl.json");
    let installation: serde_json::Value = serde_json::from_slice(&installation).expect("JSON");
    let cluster_id = installation["cluster_id"].as_str().expect("an id").to_owned();
    let name = rpc::pki::NodeSubject { cluster_id: cluster_id.clone(), name: "intruder".into(), uid };
    let hour = std::time::Duration::from_secs(3600);
    let certificate_pem = issuers.issue_node(&csr, &name, hour, rpc::pki::unix_now()).expect("certificate");
    let credential = rpc::pki::CertifiedKeyPem { certificate_pem: certificate_pem.clone(), key_pem: key_pem.clone() };
    let certificate = rpc::tls::ReloadableCertificate::new(&credential, "node").expect("certificate");

    let tls = rpc::tls::peer_client(&certificate, &issuers.bundles()).expect("tls");
    let target = rpc::channel::GrpcChannelConfig {
        transport: std::sync::Arc::new(rpc::transport::TcpTransport),
        tls: tls.into(),
        address: format!("127.0.0.1:{}", local.plan()["masters"][0]["peer"]),
        name: rpc::pki::PeerSubject::dns(&cluster_id, 1),
        connect_timeout: std::time::Duration::from_secs(5),
        ping_interval: rpc::channel::PING_INTERVAL,
        keep_alive: std::time::Duration::from_secs(5),
        bulk: false,
        cancel: Default::default(),
    };
    let response = match target.connect().await {
        Err(error) => Err(error.to_string()),
        Ok(channel) => pb::peer_client::PeerClient::new(channel)
            .member_status(pb::MemberStatusRequest::default())
            .await
            .map(drop)
            .map_err(|status| status.to_string()),
    };
    let error = response.expect_err("the peer port trusts peers only");
    assert!(!error.contains("refused (os error"), "something listens there: {error}");

    // On the API port, the same certificate may read only the objects that the node's own pods refer to.
    for (node, name) in [("intruder", "own"), ("other", "theirs")] {
        let secret = serde_json::json!({ "metadata": { "name": name }, "stringData": { "key": "value" } });
        let secret = serde_json::from_value(secret).expect("a Secret");
        Api::<Secret>::default_namespaced(admin.clone()).create(&PostParams::default(), &secret).await.expect("create");
        let pod = serde_json::json!({ "metadata": { "name": name }, "spec": {
            "nodeName": node, "containers": [{ "name": "c", "image": "hactl.local/sample:1" }],
            "volumes": [{ "name": "v", "secret": { "secretName": name } }],
            // Prevent eviction, because the pod's node never connects.
            "tolerations": [{ "operator": "Exists" }],
        } });
        let pod = serde_json::from_value(pod).expect("a Pod");
        Api::<Pod>::default_namespaced(admin.clone()).create(&PostParams::default(), &pod).await.expect("create");
    }
    let text = std::fs::read_to_string(local.kubeconfig()).expect("kubeconfig");
    let mut kubeconfig: serde_json::Value = serde_json::from_str(&text).expect("a kubeconfig of ours is JSON");
    let file = |name: &str, pem: &str| {
        let path = local.dir().join(name);
        std::fs::write(&path, pem).expect("write");
        path.display().to_string()
    };
    kubeconfig["users"][0]["user"] = serde_json::json!({
        "client-certificate": file("node.pem", &certificate_pem), "client-key": file("node.key", &key_pem),
    });
    let node_kubeconfig = file("node.kubeconfig", &kubeconfig.to_string());
    check_upgrade_access(&local, &node_kubeconfig, audit_log.path());
    check_import_access(&local, &node_kubeconfig, audit_log.path());
    let kubeconfig = kube::config::Kubeconfig::from_yaml(&kubeconfig.to_string()).expect("kubeconfig");
    let config = kube::Config::from_custom_kubeconfig(kubeconfig, &kube::config::KubeConfigOptions::default())
        .await
        .expect("config");
    let client = kube::Client::try_from(config).expect("client");
    let ask = async |path: &str| {
        let request = http::Request::get(path).body(Vec::new()).expect("request");
        match client.request::<serde_json::Value>(request).await {
            Ok(_) => Ok(()),
            Err(kube::Error::Api(status)) => Err((status.code, status.message.clone())),
            Err(error) => panic!("{path}: {error}"),
        }
    };
    ask("/api/v1/namespaces/default/secrets/own").await.expect("what its own pod names");
    for (path, what) in [
        ("/api/v1/namespaces/default/secrets/theirs", "cannot get resource \"secrets\""),
        ("/api/v1/secrets", "cannot list resource \"secrets\""),
        ("/api/v1/namespaces/default/secrets", "cannot list resource \"secrets\""),
        ("/api/v1/namespaces/kube-system/configmaps", "cannot list resource \"configmaps\""),
    ] {
        let (code, message) = ask(path).await.expect_err(path);
        assert_eq!(code, 403, "{path}: {message}");
        assert!(message.contains("User \"system:node:intruder\"") && message.contains(what), "{path}: {message}");
    }
}

/// Checks `hactl cluster upgrade` on a master without systemd whose two nodes are down.
fn check_upgrade_access(local: &LocalTestCluster, node_kubeconfig: &str, audit_log: &std::path::Path) {
    let upgrade = |flags: &[&str]| local.fails(&[&["cluster", "upgrade"], flags].concat());
    for flags in [&["--to", HACTL][..], &["--cancel"], &[]] {
        let error = upgrade(&[flags, &["--kubeconfig", node_kubeconfig]].concat());
        assert!(error.contains("only an administrator may upgrade"), "{flags:?}: {error}");
    }
    assert!(local.ok(&["cluster", "upgrade"]).contains("No upgrade is running"));

    let output = local.hactl(&["cluster", "upgrade", "--to", HACTL, "--dry-run", "--skip", "other,nobody"]);
    let plan = text(&output.stdout);
    let errors = text(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{errors}");
    for (machine, action) in [("intruder", "skip: it "), ("other", "--skip"), ("master-1", "systemd")] {
        assert!(plan.lines().any(|row| row.starts_with(machine) && row.contains(action)), "{machine}: {plan}");
    }
    for expected in
        [env!("CARGO_PKG_VERSION"), "is not verified", "intruder is not upgraded", "there is no machine \"nobody\""]
    {
        assert!(errors.contains(expected), "{expected}: {errors}");
    }

    assert!(upgrade(&["--cancel"]).contains("no upgrade is running"));
    eventually("the attempt to cancel is audited", || {
        let log = std::fs::read_to_string(audit_log).expect("the audit log");
        log.contains("ClusterUpgrade/Cancel").then_some(()).ok_or(log)
    });
}

/// Checks `hactl image import` for a node that is down, so that any file serves as the archive.
fn check_import_access(local: &LocalTestCluster, node_kubeconfig: &str, audit_log: &std::path::Path) {
    let cases = [(&["--kubeconfig", node_kubeconfig][..], "administrator"), (&[][..], "connected to no master")];
    for (flags, expected) in cases {
        let output = local.hactl(&[&["image", "import", HACTL, "--nodes", "other"], flags].concat());
        assert!(!output.status.success() && text(&output.stdout).contains(expected), "{output:?}");
    }
    eventually("the import is audited", || {
        let log = std::fs::read_to_string(audit_log).expect("the audit log");
        let is_audited = log.lines().any(|line| line.contains("Cluster/ImportImages") && line.contains("node other"));
        is_audited.then_some(()).ok_or(log)
    });
}

/// Creates a Node with this name and returns its UID.
async fn register(admin: &kube::Client, name: &str) -> String {
    let node = serde_json::from_value(serde_json::json!({ "metadata": { "name": name } })).expect("a Node");
    let node = Api::<Node>::all(admin.clone()).create(&PostParams::default(), &node).await.expect("create");
    node.metadata.uid.expect("a uid")
}

#[test]
fn credentials_of_another_cluster_are_reported_as_such() {
    let one = LocalTestCluster::shared(1, 0, "credentials");
    let other = LocalTestCluster::up(1, 0);
    let read = |local: &LocalTestCluster| -> serde_json::Value {
        let text = std::fs::read_to_string(local.kubeconfig()).expect("kubeconfig");
        serde_json::from_str(&text).expect("a kubeconfig of ours is JSON")
    };
    let path = one.work_dir().join("mixed");
    let rejected = |kubeconfig: &serde_json::Value| {
        std::fs::write(&path, kubeconfig.to_string()).expect("write");
        for verb in [["get", "nodes"], ["cluster", "status"]] {
            let error = one.fails(&[verb[0], verb[1], "--kubeconfig", path.to_str().expect("a path")]);
            assert!(error.contains("another cluster"), "{verb:?}: {error}");
        }
    };
    // First a foreign client certificate with the right CA, then the right credentials with a foreign server.
    let mut mixed = read(&one);
    mixed["users"] = read(&other)["users"].clone();
    rejected(&mixed);
    let mut mixed = read(&one);
    for (cluster, foreign) in mixed["clusters"]
        .as_array_mut()
        .expect("clusters")
        .iter_mut()
        .zip(read(&other)["clusters"].as_array().expect("clusters"))
    {
        cluster["cluster"]["server"] = foreign["cluster"]["server"].clone();
    }
    rejected(&mixed);
}

#[test]
fn a_second_machine_cannot_join_with_the_same_node_name() {
    let local = LocalTestCluster::up(1, 0);
    let response: serde_json::Value =
        serde_json::from_str(&local.ok(&["cluster", "token", "create", "--node", "-o", "json"])).expect("JSON");
    let token = response["token"].as_str().expect("a token");
    // The first machine has no container runtime. It reports that, and can leave only with `--force`.
    let dir = tempfile::tempdir().expect("dir");
    let data = dir.path().join("data");
    let mut first = Command::new(HACTL)
        .args([
            "cluster",
            "join",
            &local.address("master-1"),
            "--foreground",
            "--node-name",
            "stranger",
            "--token",
            token,
        ])
        .args(["--docker-host", "unix:///nonexistent/docker.sock", "--ignore-preflight-errors=all", "--data-dir"])
        .arg(&data)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("run hactl");
    eventually("it joins and misses its engine", || {
        let nodes = local.kubectl(&["get", "nodes", "-o", "json"]);
        if nodes.contains("no Docker Engine answers at unix:///nonexistent/docker.sock") { Ok(()) } else { Err(nodes) }
    });
    assert_join_rejected(&local, token, "a node named stranger exists already");
    let leave = |extra: &[&str]| {
        let mut command = Command::new(HACTL);
        command.args(["cluster", "leave", "--data-dir"]).arg(&data).args(extra).env_remove("KUBECONFIG");
        command.stdin(Stdio::null()).output().expect("run hactl")
    };
    let output = leave(&[]);
    let error = text(&output.stderr);
    assert!(!output.status.success() && error.contains("--force") && data.exists(), "{error}");
    let output = leave(&["--force"]);
    assert!(output.status.success() && !data.exists(), "{}", text(&output.stderr));
    first.wait().expect("it was stopped");
}
