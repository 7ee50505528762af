//! Tests of the alert rules and the dashboard in `deploy/monitoring`. `make test-long SUITE=peers` runs them against a
//! cluster.

use std::path::Path;
use std::sync::Once;

use problem::Code;
use regex::Regex;
use serde_json::{Value, json};

use crate::support::{run, text};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
const REFERENCE: &str = "docs/reference/alerts.md";

/// The alerts that do not select a code, but measure the cause of one that has a runbook.
const CAUSES: &[(&str, Code)] = &[
    ("HactlNoLeader", Code::QuorumLost),
    ("HactlMasterQuarantined", Code::MasterQuarantined),
    ("HactlStoreNearQuota", Code::StoreNearlyFull),
    ("HactlDiskSpaceLow", Code::DiskSpaceLow),
    ("HactlUpgradeFailed", Code::UpgradeFailed),
];

/// Metrics that are not in the table: Prometheus' own, and those that are read for each scrape.
const UNLISTED_METRICS: &[&str] = &[
    "ALERTS",
    "up",
    "kubelet_certificate_manager_client_ttl_seconds",
    "process_cpu_seconds_total",
    "process_resident_memory_bytes",
];

fn read(path: &str) -> String {
    std::fs::read_to_string(format!("{ROOT}/{path}")).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Returns the elements of the list `inner` of each element of the list `outer`, in a YAML or JSON file.
fn nested(file: &str, outer: &str, inner: &str) -> Vec<Value> {
    let document: Value = serde_yaml::from_str(&read(&format!("deploy/monitoring/{file}"))).expect(file);
    let lists = document[outer].as_array().expect(outer).iter().filter_map(|element| element[inner].as_array());
    lists.flatten().cloned().collect()
}

fn rules() -> Vec<Value> {
    nested("alerts.yaml", "groups", "rules")
}

fn selects_codes(rule: &Value) -> bool {
    rule["expr"].as_str().expect("an expression").contains("hactl_status_problems")
}

/// Runs promtool in `directory`, and panics with its output if it fails.
fn promtool(directory: impl AsRef<Path>, arguments: [&str; 3]) {
    const INSTALLED: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/promtool");
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| {
        run(&format!("{ROOT}/tests/it/monitoring/install-promtool"), &[INSTALLED]);
    });
    let mut command = std::process::Command::new(format!("{INSTALLED}/promtool"));
    let output = command.args(arguments).current_dir(directory).output().expect("run");
    assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
}

#[test]
fn the_alert_rules_pass_their_promtool_tests() {
    let directory = format!("{ROOT}/deploy/monitoring");
    promtool(&directory, ["check", "rules", "alerts.yaml"]);
    promtool(&directory, ["test", "rules", "alerts.test.yaml"]);
}

#[test]
fn every_alert_has_a_test_and_is_in_the_reference() {
    let page = read(REFERENCE);
    let tests = read("deploy/monitoring/alerts.test.yaml");
    let selector = Regex::new(r#"code[=!]~"([^"]*)""#).expect("a valid pattern");
    let rules = rules();
    for rule in &rules {
        let name = rule["alert"].as_str().expect("a name");
        assert!(tests.contains(&format!("alertname=\"{name}\"")), "alerts.test.yaml has no case for {name}");
        if selects_codes(rule) {
            assert!(page.contains(&format!("\n| {name} |")), "{REFERENCE} has no row for {name}");
            for selected in selector.captures_iter(rule["expr"].as_str().expect("an expression")) {
                for code in selected[1].split('|') {
                    assert_eq!(Code::from_name(code).as_str(), code, "{name} selects an unknown code");
                }
            }
        } else {
            assert!(page.contains(&format!("\n### {name}\n")), "{REFERENCE} has no section {name}");
        }
    }
    let described = page.matches("\n| Hactl").count() + page.matches("\n### Hactl").count();
    assert_eq!(described, rules.len(), "{REFERENCE} describes an alert that does not exist");
}

/// Prometheus expands the `runbook_url` of each rule that selects codes, once for every code.
#[test]
fn an_alert_on_a_code_links_to_the_same_runbook_as_the_status() {
    let mut series = Vec::new();
    let mut expected = Vec::new();
    for code in Code::ALL {
        let section = format!("docs/reference/problems.md#{}", code.as_str().to_lowercase());
        let page = code.runbook().unwrap_or(&section);
        series.push(json!({"series": format!("problems{{code=\"{code}\"}}"), "values": "1"}));
        expected.push(json!({"exp_labels": {"code": code}, "exp_annotations": {"runbook_url": page}}));
    }

    let mut alerts = Vec::new();
    let mut cases = Vec::new();
    for rule in rules().into_iter().filter(selects_codes) {
        let template = &rule["annotations"]["runbook_url"];
        alerts.push(json!({"alert": rule["alert"], "expr": "problems", "annotations": {"runbook_url": template}}));
        cases.push(json!({"alertname": rule["alert"], "eval_time": "0m", "exp_alerts": expected}));
    }
    assert!(!cases.is_empty(), "no rule selects codes");

    let rule_file = json!({"groups": [{"name": "links", "rules": alerts}]});
    let test = json!({"interval": "1m", "input_series": series, "alert_rule_test": cases});
    let test_file = json!({"rule_files": ["rules.json"], "tests": [test]});
    let directory = tempfile::tempdir().expect("a directory");
    std::fs::write(directory.path().join("rules.json"), rule_file.to_string()).expect("write the rules");
    std::fs::write(directory.path().join("test.json"), test_file.to_string()).expect("write the test");
    promtool(&directory, ["test", "rules", "test.json"]);
}

#[test]
fn any_other_alert_links_to_the_runbook_of_its_cause_or_to_its_section() {
    for rule in rules().iter().filter(|rule| !selects_codes(rule)) {
        let name = rule["alert"].as_str().expect("a name");
        let page = match CAUSES.iter().find(|(alert, _)| *alert == name) {
            Some((_, code)) => code.runbook().expect("a code with a runbook").to_owned(),
            None => format!("{REFERENCE}#{}", name.to_lowercase()),
        };
        assert_eq!(rule["annotations"]["runbook_url"], page, "{name}");
    }
}

#[test]
fn the_rules_and_the_dashboard_query_only_metrics_that_exist() {
    let page = read("docs/reference/metrics.md");
    let is_listed = |name: &str, kind: &str| page.contains(&format!("\n| `{name}` | {kind}"));
    let selector = Regex::new(r"(\w+)\{|\b(hactl_\w+)").expect("a valid pattern");
    let queries = [rules(), nested("dashboard.json", "panels", "targets")].concat();
    for query in queries.iter().map(|query| query["expr"].as_str().expect("an expression")) {
        assert!(selector.is_match(query), "{query}");
        for name in selector.find_iter(query).map(|found| found.as_str().trim_end_matches('{')) {
            let histogram = ["_bucket", "_count", "_sum"].iter().find_map(|suffix| name.strip_suffix(suffix));
            let exists = is_listed(name, "") || histogram.is_some_and(|name| is_listed(name, "histogram"));
            assert!(exists || UNLISTED_METRICS.contains(&name), "no metric is named {name}: {query}");
        }
    }
}
