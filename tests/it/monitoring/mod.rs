//! Tests of the alert rules and the dashboard in `deploy/monitoring`. `make test-long SUITE=peers` runs them against a
//! cluster.

use regex::Regex;
use serde_json::Value;

use crate::support::{run, text};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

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

#[test]
fn the_alert_rules_pass_their_promtool_tests() {
    let directory = concat!(env!("CARGO_TARGET_TMPDIR"), "/promtool");
    run(&format!("{ROOT}/tests/it/monitoring/install-promtool"), &[directory]);
    for arguments in [["check", "rules", "alerts.yaml"], ["test", "rules", "alerts.test.yaml"]] {
        let mut promtool = std::process::Command::new(format!("{directory}/promtool"));
        let output = promtool.args(arguments).current_dir(format!("{ROOT}/deploy/monitoring")).output().expect("run");
        assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
    }
}

#[test]
fn every_alert_has_a_test_and_a_section_of_the_troubleshooting_page() {
    let page = read("docs/runbooks/troubleshooting.md");
    let tests = read("deploy/monitoring/alerts.test.yaml");
    let rules = nested("alerts.yaml", "groups", "rules");
    let selector = Regex::new(r#"code[=!]~"([^"]*)""#).expect("a valid pattern");
    let mut sections = 0;
    for rule in &rules {
        let name = rule["alert"].as_str().expect("a name");
        let query = rule["expr"].as_str().expect("an expression");
        let runbook = &rule["annotations"]["runbook_url"];
        assert!(tests.contains(&format!("alertname=\"{name}\"")), "alerts.test.yaml has no case for {name}");
        if query.contains("hactl_status_problems") {
            assert_eq!(*runbook, "docs/runbooks/troubleshooting.md#{{ $labels.code | toLower }}");
            for selected in selector.captures_iter(query) {
                for code in selected[1].split('|') {
                    assert_eq!(problem::Code::from_name(code).as_str(), code, "{name} selects an unknown code");
                }
            }
        } else {
            assert_eq!(*runbook, format!("docs/runbooks/troubleshooting.md#{}", name.to_lowercase()));
            assert!(
                page.contains(&format!("\n### {name}\n")),
                "docs/runbooks/troubleshooting.md has no section {name}"
            );
            sections += 1;
        }
    }
    assert_eq!(page.matches("\n### Hactl").count(), sections, "a section describes an alert that needs none");
}

#[test]
fn the_rules_and_the_dashboard_query_only_metrics_that_exist() {
    let page = read("docs/reference/metrics.md");
    let is_listed = |name: &str, kind: &str| page.contains(&format!("\n| `{name}` | {kind}"));
    let selector = Regex::new(r"(\w+)\{|\b(hactl_\w+)").expect("a valid pattern");
    let queries = [nested("alerts.yaml", "groups", "rules"), nested("dashboard.json", "panels", "targets")].concat();
    for query in queries.iter().map(|query| query["expr"].as_str().expect("an expression")) {
        assert!(selector.is_match(query), "{query}");
        for name in selector.find_iter(query).map(|found| found.as_str().trim_end_matches('{')) {
            let histogram = ["_bucket", "_count", "_sum"].iter().find_map(|suffix| name.strip_suffix(suffix));
            let exists = is_listed(name, "") || histogram.is_some_and(|name| is_listed(name, "histogram"));
            assert!(exists || UNLISTED_METRICS.contains(&name), "no metric is named {name}: {query}");
        }
    }
}
