use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Args, FromArgMatches};

use super::*;
use crate::error::SettingsError;
use crate::setting;

fn command() -> clap::Command {
    SettingFlags::augment_args(clap::Command::new("hactl").no_binary_name(true))
}

fn flags(arguments: &[&str]) -> SettingFlags {
    SettingFlags::from_arg_matches(&command().try_get_matches_from(arguments).expect("known flags")).expect("flags")
}

fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

/// Resolves a settings file with this text together with flags and recorded values.
fn resolve_all(text: &str, arguments: &[&str], recorded: &[(&str, &str)]) -> Result<ResolvedSettings, SettingsError> {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("hactl.yaml");
    std::fs::write(&path, text).expect("write");
    let settings = flags(&[arguments, &["--config", path.to_str().expect("text")]].concat()).resolve(&map(recorded))?;
    settings.cluster()?;
    Ok(settings)
}

fn resolve(text: &str) -> Result<ResolvedSettings, SettingsError> {
    resolve_all(text, &[], &[])
}

#[test]
fn every_default_is_valid_and_every_setting_is_described() {
    let settings = resolve("").expect("defaults");
    assert_eq!((settings.node_monitor_grace_period, settings.max_pods), (Duration::from_secs(5), 110));
    assert!(definitions().iter().all(|setting| !setting.help.is_empty() && !setting.section.is_empty()));
}

#[test]
fn tls_san_takes_a_list_of_names_and_addresses() {
    let settings = resolve("tls-san: [API.example.com, '*.example.org', 'fd00::1']").expect("valid");
    assert_eq!(settings.tls_san, ["api.example.com", "*.example.org", "fd00::1"]);
    let repeated = resolve_all("", &["--tls-san", "a,b", "--tls-san", "c"], &[]).expect("valid");
    assert_eq!(repeated.tls_san, ["a", "b", "c"]);
    for wrong in ["https://api.example.com", "api.example.com:6443", "10.0.0.256", "a,,b"] {
        assert!(resolve(&format!("tls-san: '{wrong}'")).is_err(), "{wrong}");
    }
}

#[test]
fn the_first_settings_file_sets_nothing_and_its_defaults_can_be_uncommented() {
    let text = template::render(&map(&[("node-cpu", "2"), ("log", "a\nmax-pods: 1")]));
    let settings = resolve(&text).expect("only comments");
    assert!(definitions().iter().all(|setting| settings.is_default(setting)), "{text}");
    assert!(text.contains("`2`") && !text.contains("snapshot-interval"), "{text}");
    for setting in template::listed().filter(|setting| setting.default.is_some()) {
        let edited = text.replace(&format!("\n#{}: ", setting.name), &format!("\n{}: ", setting.name));
        assert!(!resolve(&edited).expect(setting.name).is_default(setting), "{}", setting.name);
    }

    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("etc/hactl.yaml");
    assert!(template::create(&path, "first").expect("created"));
    assert!(!template::create(&path, "second").expect("kept"));
    assert_eq!(std::fs::read_to_string(&path).expect("read"), "first");
}

#[test]
fn snapshots_are_on_by_default_and_only_an_installed_master_has_a_manifests_folder() {
    let dir = tempfile::tempdir().expect("a directory");
    let snapshots = |text: &str| {
        let settings = resolve(text).expect(text);
        (settings.snapshot_interval.as_secs() / 3600, settings.snapshots_kept())
    };
    assert_eq!(snapshots(""), (12, 5));
    assert_eq!(snapshots("snapshot-dir: /backups"), (12, 24));
    assert_eq!(snapshots("snapshot-interval: off"), (0, 5));

    let folder = |data_dir: &std::path::Path, text: &str| {
        crate::config::manifests_dir(data_dir, &resolve(text).expect(text)).expect(text)
    };
    assert_eq!(folder(crate::installation::DEFAULT_DATA_DIR.as_ref(), ""), Some(DEFAULT_MANIFESTS_DIR.into()));
    assert_eq!(folder(dir.path(), ""), None);
    assert_eq!(folder(dir.path(), "manifests-dir: /srv/apps"), Some("/srv/apps".into()));
}

#[test]
fn errors_in_the_config_file_name_their_line() {
    for (text, expected) in [
        ("# first\nheartbeet: 40ms\n", "hactl.yaml:2: unknown setting `heartbeet`"),
        ("node_cpu: 2\n", "did you mean `node-cpu`?"),
        ("event-ttl: soon\n", "hactl.yaml:1: event-ttl = \"soon\": it must begin with a number; write for example 5s"),
        ("\nnode-memory: 12\n", "hactl.yaml:2: node-memory = \"12\": a size needs a unit"),
        ("api-connections-per-address: 1\napi-connections: x\n", "hactl.yaml:2: api-connections = \"x\""),
        ("log: ''\n", "hactl.yaml:1: log = \"\": it is empty"),
        ("logging-format: xml\n", "one of text, json"),
        ("node-cpu: [1]\n", "hactl.yaml:1: node-cpu must be one value"),
        ("snapshot-interval: 0s\n", "write for example 12h or off"),
        ("manifests-dir: here\n", "it must be an absolute path"),
        ("raft-heartbeat-interval: 90ms\n", "at most half of raft-election-timeout-min"),
        ("acme-directory: https://ca.example/directory\n", "needs acme-accept-terms"),
        ("acme-directory: http://ca.example/directory\n", "it must be an https:// URL"),
        ("acme-directory: https://ca.example/a b\n", "it must be an https:// URL"),
        ("acme-email: a@example.com,b@example.com\n", "it must be one email address"),
        ("console-oidc-client-id: hactl\n", "needs authentication-config"),
        ("console-oidc-issuer: https://id.example.com\n", "needs console-oidc-client-id"),
    ] {
        let error = base::error::chain(&resolve(text).expect_err(text));
        assert!(error.contains(expected), "{text:?}: {error}");
    }
}

#[test]
fn help_shows_common_flags_and_points_to_the_others() {
    let help = command().render_long_help().to_string();
    assert!(help.contains("--docker-host") && help.contains("--service-cluster-ip-range <CIDR>"), "{help}");
    assert!(!help.contains("--event-ttl"), "{help}");
    assert!(help.ends_with("lists them with their defaults.\n"), "{help}");
    assert!(flags(&["--event-ttl", "20s"]).is_given(setting!(event_ttl)));
}

#[test]
fn immutable_settings_cannot_be_overridden() {
    let file = "log: info\nservice-cluster-ip-range: 10.97.0.0/16\n";
    let recorded = [("service-cluster-ip-range", "10.96.0.0/16")];
    let error = resolve_all(file, &[], &recorded).expect_err("another value").to_string();
    assert!(error.contains("hactl.yaml:2: service-cluster-ip-range = 10.97.0.0/16"), "{error}");
    assert!(error.contains("fixed it at 10.96.0.0/16"), "{error}");
    resolve_all(file, &["--service-cluster-ip-range=10.96.0.0/16"], &recorded).expect("the same value");

    let other = [("service-cluster-ip-range", "10.55.0.0/16")];
    resolve("").expect("defaults").check_immutable(&map(&other)).expect("a default never conflicts");
    let settings = resolve_all("", &[], &other).expect("recorded");
    let fixed = map(&[("cloud-provider", "none"), ("cluster-cidr", "10.244.0.0/14"), other[0]]);
    assert_eq!(settings.immutable_values(), fixed);
    assert!(settings.is_default(setting!(cluster_cidr)) && !settings.is_default(setting!(service_cluster_ip_range)));
}

#[test]
fn the_default_pod_range_fits_500_nodes_and_an_existing_cluster_keeps_its_range() {
    let default = resolve("").expect("defaults").cluster_cidr;
    assert!(default.primary.subnets(24).expect("wider than a node's range").count() >= 500);
    assert_eq!(default, control::Settings::default().cluster_cidr);
    let existing = resolve_all("", &[], &[("cluster-cidr", "10.244.0.0/16")]).expect("recorded");
    assert_eq!(existing.cluster_cidr.to_string(), "10.244.0.0/16");
}

const IPV4_RANGES: [(&str, &str); 2] =
    [("cluster-cidr", "10.244.0.0/16"), ("service-cluster-ip-range", "10.96.0.0/16")];
const DUAL_RANGES: [(&str, &str); 2] =
    [("cluster-cidr", "10.244.0.0/16,fd00:1::/56"), ("service-cluster-ip-range", "10.96.0.0/16,fd00:2::/112")];
const DUAL_FILE: &str =
    "cluster-cidr: 10.244.0.0/16, FD00:1:0::/56\nservice-cluster-ip-range: 10.96.0.0/16,fd00:2::/112\n";

#[test]
fn flags_that_differ_from_the_recorded_values_are_named() {
    let given = flags(&["--cluster-cidr=10.244.0.0/16,FD00:1::/56"]);
    assert_eq!(given.unrecorded_flags(&map(&IPV4_RANGES)), ["--cluster-cidr"]);
    assert_eq!(given.unrecorded_flags(&map(&[])), ["--cluster-cidr"]);
    assert!(given.unrecorded_flags(&map(&DUAL_RANGES)).is_empty());
}

#[test]
fn ipv6_settings_are_validated() {
    for (flag, expected) in [
        ("--cluster-cidr=10.244.0.0/16", "cluster-cidr needs one too"),
        ("--service-cluster-ip-range=10.96.0.0/16", "service-cluster-ip-range needs one too"),
        ("--cluster-cidr=fd00:1::/56", "IPv6 cannot be the only"),
        ("--cluster-cidr=10.244.0.0/16,fd00:1::/116", "between /32 and /112"),
        ("--cluster-cidr=10.244.0.0/16,fd00:1:0:1::/56", "bits set beyond /56"),
        ("--cluster-cidr=10.244.0.0/16,fe80::/56", "unique local"),
        ("--service-cluster-ip-range=10.96.0.0/16,fd00:2::/56", "between /64 and /124"),
        ("--service-cluster-ip-range=10.96.0.0/16,fd00:1::/112", "overlap"),
        ("--pod-network=cloud", "pod-network cloud"),
        ("--node-ip=fd00::1,fd00::2", "one address of each family"),
        ("--virtual-ip=::ffff:192.0.2.1", "unique local"),
    ] {
        let error = resolve_all(DUAL_FILE, &[flag], &[]).expect_err(flag).to_string();
        assert!(error.contains(expected), "{flag}: {error}");
    }
    let settings = resolve("node-ip: fd00::1, 192.0.2.1").expect("one of each family");
    assert!(settings.node_ip[0].is_ipv6() && settings.node_ip[1].is_ipv4());
}

#[test]
fn ipv6_can_be_added_but_not_changed_or_removed() {
    let added = resolve_all(DUAL_FILE, &[], &IPV4_RANGES).expect("added");
    added.check_immutable(&map(&DUAL_RANGES)).expect("another spelling");
    added.check_immutable(&map(&IPV4_RANGES)).expect_err("a joining machine cannot add IPv6");
    for (flag, recorded) in [
        ("--cluster-cidr=10.245.0.0/16,fd00:1::/56", IPV4_RANGES),
        ("--cluster-cidr=10.244.0.0/16,fd00:3::/56", DUAL_RANGES),
        ("--cluster-cidr=10.244.0.0/16", DUAL_RANGES),
    ] {
        let error = resolve_all(DUAL_FILE, &[flag], &recorded).expect_err(flag).to_string();
        assert!(error.contains("fixed it at"), "{flag}: {error}");
    }
}

fn cluster(pairs: &[(&str, &str)]) -> ClusterSettings {
    ClusterSettings::parse(&map(pairs)).expect("valid")
}

#[test]
fn a_restore_keeps_the_ipv6_ranges_of_the_snapshot_or_of_the_machine() {
    for (saved, recorded) in [(IPV4_RANGES, DUAL_RANGES), (DUAL_RANGES, IPV4_RANGES)] {
        let machine = resolve_all("", &[], &recorded).expect("valid");
        let restored = flags(&[]).restored_cluster(&machine, Some(cluster(&saved)), &map(&[])).expect("no conflict");
        assert_eq!(restored.texts(), &map(&DUAL_RANGES));
    }
}

#[test]
fn a_snapshot_provides_the_settings_that_are_not_given() {
    let saved = [("service-cluster-ip-range", "10.55.0.0/16"), ("virtual-ip", "192.0.2.1")];
    let machine = resolve("event-ttl: 5m").expect("valid");
    let restore = |flag: &str, stored| flags(&[flag]).restored_cluster(&machine, stored, &map(&saved));

    let restored = restore("--virtual-ip=192.0.2.2", Some(cluster(&saved))).expect("no conflict");
    assert_eq!(restored.texts(), &map(&[saved[0], ("virtual-ip", "192.0.2.2")]));
    assert!(restore("--service-cluster-ip-range=10.56.0.0/16", Some(cluster(&saved))).is_err());

    let seeded = restore("--max-pods=7", None).expect("no conflict");
    assert_eq!(seeded.service_cluster_ip_range, restored.service_cluster_ip_range);
    assert_eq!(seeded.event_ttl, machine.event_ttl);
}

#[test]
fn the_cluster_decides_its_own_settings_and_gives_defaults_for_a_machine() {
    let file = "event-ttl: 300s\nauto-rebalance: 'on'\nmax-pods: 30\n";
    let own = resolve_all(file, &[], &[("node-eviction-limit", "9")]).expect("valid");
    let cluster = cluster(&[("event-ttl", "5m"), ("max-pods", "50"), ("eviction-hard-pids", "3%")]);
    assert_eq!(Vec::from_iter(own.conflicts(&cluster).iter().map(|conflict| conflict.name)), ["auto-rebalance"]);

    let settings = own.with_cluster(cluster).expect("valid");
    assert_eq!(settings.auto_rebalance, "off");
    assert_eq!(settings.node_eviction_limit, 5);
    assert_eq!(settings.max_pods, 30);
    assert_eq!(settings.eviction_hard_pids, 3);
}

#[test]
fn a_default_of_the_cluster_never_keeps_a_machine_from_starting() {
    let own = resolve("image-gc-high-threshold: 81%").expect("valid");
    let settings = own.with_cluster(cluster(&[("image-gc-low-threshold", "84%")])).expect("it starts");
    assert_eq!(settings.image_gc_low_threshold, 80);
}

#[test]
fn a_flag_overrides_the_file_which_overrides_a_recorded_value() {
    let pods = |file, arguments: &[&str]| resolve_all(file, arguments, &[("max-pods", "20")]).expect("valid").max_pods;
    assert_eq!(pods("", &[]), 20);
    assert_eq!(pods("max-pods: 30", &[]), 30);
    assert_eq!(pods("max-pods: 30", &["--max-pods=40"]), 40);
}

#[test]
fn a_flag_overrides_a_variable() {
    // A test cannot safely change its environment, so the argument reads a variable that is always set.
    let path = std::env::var("PATH").expect("PATH is set");
    let given = |arguments: &[&str]| {
        let matches = command().mut_arg("max-pods", |arg| arg.env("PATH")).try_get_matches_from(arguments);
        SettingFlags::from_arg_matches(&matches.expect("known flags")).expect("flags").given()
    };
    assert_eq!(given(&[]), map(&[("max-pods", path.as_str())]));
    assert_eq!(given(&["--max-pods=7"]), map(&[("max-pods", "7")]));
}

#[test]
fn a_setting_has_the_same_name_as_a_flag_as_a_variable_and_in_the_data_dir() {
    let command = command();
    for name in definitions().iter().map(|setting| setting.name) {
        let arg = command.get_arguments().find(|arg| arg.get_long() == Some(name)).expect(name);
        let variable = format!("HACTL_{}", name.to_uppercase().replace('-', "_"));
        assert_eq!(arg.get_env().and_then(|name| name.to_str()), Some(variable.as_str()));
        assert_eq!(flags(&[&format!("--{name}=1")]).given(), map(&[(name, "1")]));
    }
}

#[test]
fn an_authentication_config_that_others_can_change_seeds_no_cluster() {
    use std::os::unix::fs::PermissionsExt;

    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("authentication.yaml");
    let contents = "\
apiVersion: apiserver.config.k8s.io/v1
kind: AuthenticationConfiguration
jwt:
- issuer: {url: 'https://id.example', audiences: [hactl]}
  claimMappings: {username: {claim: sub, prefix: 'oidc:'}}";
    std::fs::write(&path, contents).expect("write");
    let seed = |dir_mode: u32, file_mode: u32| {
        std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(dir_mode)).expect("chmod");
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(file_mode)).expect("chmod");
        resolve(&format!("authentication-config: {}", path.display()))
    };

    let cluster = seed(0o700, 0o644).expect("trusted").cluster().expect("valid");
    assert_eq!(cluster.authentication_config.as_deref(), Some(contents));
    for (dir_mode, file_mode) in [(0o700, 0o664), (0o777, 0o600)] {
        let error = base::error::chain(&seed(dir_mode, file_mode).expect_err("untrusted"));
        assert!(error.contains("a user other than root can change"), "{error}");
    }
}
