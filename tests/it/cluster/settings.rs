//! Tests that all masters have the same settings in effect, through elections, a replacement and a restore.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use ::settings::{Scope, definitions};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::{Api, PostParams};
use problem::{Code, Subject};
use serde_json::{Value, json};

use crate::support::{LocalTestCluster, eventually, eventually_async, text};

const MASTERS: [&str; 3] = ["master-1", "master-2", "master-3"];
/// The only address of the first pool.
const KEPT_ADDRESS: &str = "203.0.113.9";

/// A value other than the default for each cluster setting that can change. `DIR` stands for a temporary directory.
const VALUES: &[(&str, &str)] = &[
    ("acme-accept-terms", "true"),
    ("acme-directory", "https://127.0.0.1:1/directory"),
    ("acme-email", "admin@example.com"),
    ("api-connections", "9000"),
    ("api-connections-per-address", "3000"),
    ("audit-log-maxbackup", "3"),
    ("audit-log-maxsize", "50MiB"),
    ("audit-log-path", "DIR/audit.log"),
    ("authentication-config", AUTHENTICATION),
    ("auto-rebalance", "on"),
    ("builtin-ingress-ports", "off"),
    ("builtin-storage-class", "off"),
    ("ca-ttl", "3000d"),
    ("certificate-grace-period", "20d"),
    ("certificate-ttl", "100d"),
    ("cloud-endpoint", "https://127.0.0.1:1"),
    ("console-oidc-client-id", "console"),
    ("console-oidc-issuer", "https://127.0.0.1:1"),
    ("console-oidc-scopes", "openid,groups"),
    ("dns-forward", "127.0.0.53"),
    ("deleted-volume-retention", "0"),
    ("event-ttl", "2h"),
    ("external-ips", "198.51.100.1"),
    ("history-bytes", "64MiB"),
    ("history-retention", "10m"),
    ("http2-max-streams-per-connection", "1000"),
    ("ingress-access-log", "on"),
    ("ingress-proxy-protocol", "on"),
    ("ingress-trusted-proxies", "192.0.2.0/24"),
    ("kubeconfig-ttl", "400d"),
    ("load-balancer-pool", "203.0.113.10-19"),
    ("max-requests-inflight", "500"),
    ("node-eviction-limit", "3"),
    ("node-monitor-grace-period", "7s"),
    ("pod-eviction-timeout", "30s"),
    ("pod-network", "routes"),
    ("pod-security-enforce", "baseline"),
    ("registries", "mirrors:\n  registry.example:\n    endpoint:\n    - mirror.example\nconfigs: {}\n"),
    ("snapshot-dir", "DIR/snapshots"),
    ("snapshot-interval", "1s"),
    ("snapshot-retention", "3"),
    ("spare-images", "off"),
    ("store-quota", "1GiB"),
    ("tls-san", "api.example"),
    // It is in no subnet of this machine, so it is never announced.
    ("virtual-ip", "203.0.113.1"),
];

const AUTHENTICATION: &str = "\
apiVersion: apiserver.config.k8s.io/v1
kind: AuthenticationConfiguration
jwt:
- issuer: {url: 'https://127.0.0.1:1', audiences: [console]}
  claimMappings: {username: {claim: sub, prefix: 'oidc:'}}";

/// Returns the text of every cluster setting of the catalog that can change, by name.
fn changed_values(dir: &Path) -> BTreeMap<&'static str, String> {
    let mut values = BTreeMap::new();
    for setting in definitions().iter().filter(|setting| setting.scope == Scope::Cluster && !setting.is_immutable) {
        let found = VALUES.iter().find(|(name, _)| *name == setting.name);
        let (_, value) = found.unwrap_or_else(|| panic!("add a value for {} to VALUES", setting.name));
        let value = value.replace("DIR", &dir.to_string_lossy());
        assert!(!setting.is_same(Some(value.as_str()), None), "{} has its default", setting.name);
        values.insert(setting.name, value);
    }
    assert_eq!(values.len(), VALUES.len(), "VALUES has a setting that cannot change");
    values
}

struct Fixture {
    local: LocalTestCluster,
    dir: tempfile::TempDir,
    values: BTreeMap<&'static str, String>,
    /// The last port that a Service has used on the external IP.
    port: u16,
}

impl Fixture {
    /// Changes all settings with one command, and returns its warnings.
    fn set_all(&self) -> String {
        let mut assignments = Vec::new();
        for (name, value) in &self.values {
            if ::settings::find(name).expect("a setting").is_file {
                let file = self.dir.path().join(name);
                std::fs::write(&file, value).expect("written");
                assignments.push(format!("{name}={}", file.display()));
            } else {
                assignments.push(format!("{name}={value}"));
            }
        }

        let mut command = vec!["settings", "set", "--no-wait"];
        command.extend(assignments.iter().map(String::as_str));
        let output = self.local.hactl(&command);
        assert!(output.status.success(), "{}", text(&output.stderr));
        text(&output.stderr)
    }

    /// Waits until all `masters` report, and returns the settings of which one has another value.
    fn differences(&self, masters: &[&str]) -> Vec<Value> {
        let mut command = vec!["settings", "get", "-o", "json"];
        command.extend(self.values.keys().copied());
        let list = |value: &Value| value.as_array().expect("a list").clone();
        let mut all = eventually("all masters report their settings", || {
            let report: Value = serde_json::from_str(&self.local.ok(&command)).expect("JSON");
            let groups = list(&report["settings"][0]["reports"]);
            let count: usize = groups.iter().map(|group| list(&group["machines"]).len()).sum();
            if count == masters.len() { Ok(list(&report["settings"])) } else { Err(report) }
        });
        assert_eq!(all.len(), self.values.len());

        all.retain(|setting| {
            let expected = &self.values[setting["name"].as_str().expect("a name")];
            let mut groups = list(&setting["reports"]);
            groups.retain(|group| group["value"] == *expected && group["source"] == "cluster");
            let machines = Vec::from_iter(groups.iter().flat_map(|group| list(&group["machines"])));
            !masters.iter().all(|master| machines.contains(&json!(master)))
        });
        all
    }

    /// Creates a Service of type LoadBalancer through `master`, and returns its name.
    async fn create_service(&mut self, master: &str, external_ips: &[&str]) -> String {
        self.port += 1;
        let name = format!("service-{}", self.port);
        let spec = json!({"type": "LoadBalancer", "externalIPs": external_ips, "ports": [{"port": self.port}]});
        let service: Service =
            serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec})).expect("valid");
        let api: Api<Service> = Api::default_namespaced(self.local.client(master).await);
        api.create(&PostParams::default(), &service).await.expect("admitted");
        name
    }

    async fn wait_for_address(&self, master: &str, service: &str) -> String {
        let api: Api<Service> = Api::default_namespaced(self.local.client(master).await);
        eventually_async("the Service has an address", async || {
            let service = api.get(service).await.expect("the Service");
            let status = json!(service.status);
            status["loadBalancer"]["ingress"][0]["ip"].as_str().map(str::to_owned).ok_or("it has none")
        })
        .await
    }

    fn snapshots(&self) -> BTreeSet<String> {
        let entries = std::fs::read_dir(self.dir.path().join("snapshots")).expect("a directory");
        let names = entries.map(|entry| entry.expect("an entry").file_name().to_string_lossy().into_owned());
        names.filter(|name| name.starts_with("hactl-auto-")).collect()
    }

    /// Checks the values on all `masters`, and that the admission, the controllers and the files of `leader` obey them.
    async fn check(&mut self, leader: &str, masters: &[&str]) {
        self.local.serves(leader).await;
        let snapshots = self.snapshots();
        assert_eq!(self.differences(masters), Vec::<Value>::new(), "while {leader} leads");

        let service = self.create_service(leader, &["198.51.100.1"]).await;
        assert!(self.wait_for_address(leader, &service).await.starts_with("203.0.113.1"));
        assert_eq!(self.wait_for_address(leader, "service-1").await, KEPT_ADDRESS);

        let classes: Api<StorageClass> = Api::all(self.local.client(leader).await);
        eventually_async("the built-in StorageClass is gone", async || {
            let class = classes.get_opt("local-path").await.expect("a response");
            if class.is_none() { Ok(()) } else { Err("it exists") }
        })
        .await;
        eventually("the request is audited", || match std::fs::read_to_string(self.dir.path().join("audit.log")) {
            Ok(log) if log.contains(&service) => Ok(()),
            other => Err(format!("{other:?}")),
        });
        eventually("the leader saves a snapshot", || {
            if self.snapshots().is_subset(&snapshots) { Err("there is no new one") } else { Ok(()) }
        });
    }

    fn destroy(&self, master: &str) {
        self.local.ok(&["local", "kill", master]);
        std::fs::remove_dir_all(self.local.dir().join(master)).expect("removed");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn changed_settings_survive_a_replacement_every_leader_and_a_restore() {
    let dir = LocalTestCluster::fresh();
    std::fs::create_dir(dir.path().join("snapshots")).expect("a directory");
    let local = LocalTestCluster::up_with(3, 0, &["--load-balancer-pool", KEPT_ADDRESS]);
    let mut fixture = Fixture { values: changed_values(dir.path()), local, dir, port: 0 };
    let first = fixture.create_service("master-1", &[]).await;
    assert_eq!(fixture.wait_for_address("master-1", &first).await, KEPT_ADDRESS);

    // The settings are an ordinary object too.
    let metadata = json!({"namespace": ::settings::NAMESPACE, "name": ::settings::NAME});
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"event-ttl": "90m"}});
    let manifest = fixture.dir.path().join("settings.json");
    std::fs::write(&manifest, object.to_string()).expect("written");
    eventually("the leader has stored the settings", || {
        let output = fixture.local.hactl(&["get", "configmap", ::settings::NAME, "-n", ::settings::NAMESPACE]);
        if output.status.success() { Ok(()) } else { Err(text(&output.stderr)) }
    });
    fixture.local.ok(&["apply", "-f", manifest.to_str().expect("a path")]);

    let warnings = fixture.set_all();
    assert!(warnings.contains(KEPT_ADDRESS), "{warnings}");
    eventually("the change is in effect", || {
        let differences = fixture.differences(&MASTERS);
        if differences.is_empty() { Ok(()) } else { Err(json!(differences)) }
    });
    eventually("the status names the kept address, and the one that no master can hold", || {
        let status = fixture.local.cluster_status();
        status.find(Code::AddressRetained, &Subject::cluster(), &[KEPT_ADDRESS])?;
        let is_named =
            status.with_code(Code::MasterMisconfigured).any(|problem| problem.message.contains("virtual-ip"));
        if is_named { Ok(()) } else { Err(format!("{status:#?}")) }
    });

    let leader = fixture.local.leader();
    let followers = Vec::from_iter(MASTERS.into_iter().filter(|master| *master != leader));
    let replaced = followers[1];
    fixture.local.ok(&["local", "kill", replaced]);
    let output = super::members::replace(&fixture.local, replaced, &[]);
    assert!(output.status.success(), "{output:?}");
    fixture.local.ok(&["local", "up"]);
    fixture.local.serves(replaced).await;
    fixture.check(&leader, &MASTERS).await;
    for master in followers {
        fixture.local.ok(&["cluster", "transfer-leadership", master]);
        fixture.check(master, &MASTERS).await;
    }
    for master in MASTERS.into_iter().filter(|master| *master != replaced) {
        assert_eq!(fixture.local.log(master).matches("master started").count(), 1, "{master} has restarted");
    }

    let file = fixture.dir.path().join("all.snapshot").display().to_string();
    let key = fixture.local.dir().join("recovery.key").display().to_string();
    fixture.local.ok(&["cluster", "snapshot", "save", &file]);
    for master in MASTERS {
        fixture.destroy(master);
    }
    let restore = fixture.local.restore_command(&file, &key, "master-1");
    fixture.local.ok(&Vec::from_iter(restore.iter().map(String::as_str).chain(["--event-ttl=3h"])));
    fixture.values.insert("event-ttl", "3h".to_owned());
    fixture.local.ok(&["local", "start", "master-1"]);
    fixture.check("master-1", &MASTERS[..1]).await;

    fixture.local.ok(&["local", "up", "--masters", "3", "--nodes", "0"]);
    assert_eq!(fixture.differences(&MASTERS), Vec::<Value>::new(), "after the others have joined again");
}
