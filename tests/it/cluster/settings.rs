//! Tests that all masters have the same settings in effect, whichever of them leads, is replaced or is restored.

use std::collections::BTreeMap;

use ::settings::{Scope, definitions};
use serde_json::{Value, json};

use crate::support::{LocalTestCluster, eventually};

/// Values other than the defaults. Nothing listens at their addresses.
const VALUES: &str = "
    load-balancer-pool=203.0.113.10-20 external-ips=198.51.100.0/24 dns-forward=127.0.0.1:1
    ingress-trusted-proxies=192.0.2.0/24 ingress-proxy-protocol=on ingress-access-log=on
    acme-directory=https://127.0.0.1:1/ acme-accept-terms=true acme-email=a@example.com cloud-endpoint=unix:///none
    node-monitor-grace-period=9s pod-eviction-timeout=9s node-eviction-limit=3
    builtin-storage-class=off auto-rebalance=on spare-images=off tls-san=api.example
    history-retention=6m history-bytes=64MiB store-quota=1GiB snapshot-interval=1h snapshot-retention=3
    certificate-ttl=80d certificate-grace-period=20d kubeconfig-ttl=300d ca-ttl=3000d event-ttl=2h
    console-oidc-client-id=console console-oidc-issuer=https://127.0.0.1:1 console-oidc-scopes=openid
    audit-log-maxsize=50MiB audit-log-maxbackup=2 max-requests-inflight=500
    api-connections=9000 api-connections-per-address=3000 http2-max-streams-per-connection=1000";
const AUTHENTICATION: &str = "
apiVersion: apiserver.config.k8s.io/v1
kind: AuthenticationConfiguration
jwt:
- issuer: {url: 'https://127.0.0.1:1', audiences: [console]}
  claimMappings: {username: {claim: sub, prefix: 'oidc:'}}
";

/// Waits until this many `masters` report the `expected` values.
fn wait_for_values(local: &LocalTestCluster, masters: usize, expected: &BTreeMap<&str, &str>) {
    eventually("every master has the settings in effect", || {
        let output = local.hactl(&["settings", "get", "-o", "json"]);
        let printed: Value = serde_json::from_slice(&output.stdout).map_err(|_| format!("{output:?}"))?;
        for (name, value) in expected {
            let found = printed["settings"].as_array().into_iter().flatten().find(|setting| setting["name"] == *name);
            let reports = found.and_then(|setting| setting["reports"].as_array()).into_iter().flatten();
            let matching = reports.filter(|report| report["value"] == *value);
            if matching.filter_map(|report| report["machines"].as_array()).flatten().count() != masters {
                return Err(format!("{name}: {found:?}"));
            }
        }
        Ok(())
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_outlast_a_replacement_each_leader_and_a_restore() {
    let local = LocalTestCluster::up(3, 0);
    let path = |name: &str| local.dir().join(name).display().to_string();
    let backups = path("backups");
    let audit_log = path("audit.log");
    std::fs::create_dir(&backups).expect("a folder");

    let mut values = BTreeMap::from_iter(VALUES.split_whitespace().filter_map(|pair| pair.split_once('=')));
    values.insert("snapshot-dir", &backups);
    values.insert("audit-log-path", &audit_log);
    values.insert("authentication-config", AUTHENTICATION);
    for setting in definitions().iter().filter(|setting| setting.scope == Scope::Cluster && !setting.is_immutable) {
        // A virtual IP would be announced on the network of this host.
        assert!(values.contains_key(setting.name) || setting.name == "virtual-ip", "add {} to VALUES", setting.name);
    }
    let metadata = json!({"namespace": ::settings::NAMESPACE, "name": ::settings::NAME});
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": values});
    std::fs::write(path("settings.json"), object.to_string()).expect("write");
    local.ok(&["apply", "-f", &path("settings.json")]);
    wait_for_values(&local, 3, &values);

    local.ok(&["local", "kill", "master-3"]);
    let replaced = super::members::replace(&local, "master-3", &[]);
    assert!(replaced.status.success(), "{replaced:?}");
    local.ok(&["local", "up", "--masters", "3", "--nodes", "0"]);
    for name in ["master-2", "master-3", "master-1"] {
        local.ok(&["cluster", "transfer-leadership", name]);
        wait_for_values(&local, 3, &values);
    }

    local.ok(&["cluster", "snapshot", "save", &path("all.snapshot")]);
    for name in local.masters() {
        local.ok(&["local", "kill", &name]);
    }
    std::fs::remove_dir_all(path("master-1")).expect("remove");
    let restore = local.restore_command(&path("all.snapshot"), &path("recovery.key"), "master-1");
    local.ok(&Vec::from_iter(restore.iter().map(String::as_str).chain(["--event-ttl=3h"])));
    local.ok(&["local", "start", "master-1"]);
    local.serves("master-1").await;
    values.insert("event-ttl", "3h");
    wait_for_values(&local, 1, &values);
}
