//! Tests `hactl cluster enable` beside definitions from another source.

use control::network::gateway::crds;
use serde_json::{Value, json};

use crate::support::{LocalTestCluster, text};

const ENABLE: &[&str] = &["cluster", "enable", "gateway-api"];

#[test]
fn gateway_api_adds_only_missing_definitions_and_yields_to_others() {
    let local = LocalTestCluster::up(1, 0);
    let apply = |definitions: &[Value], flag| {
        let file = local.dir().join("definitions.json");
        let list = json!({"apiVersion": "v1", "kind": "List", "items": definitions});
        std::fs::write(&file, list.to_string()).expect("write");
        local.kubectl(&["apply", flag, "-f", file.to_str().expect("a path")]);
    };
    let each = |field: &str| local.kubectl(&["get", "crds", "-o", &format!("jsonpath={{.items[*].{field}}}")]);
    let replaced = || each("spec.versions[0].schema.openAPIV3Schema.description").matches("foreign").count();
    let mut others = crds::definitions().expect("definitions");
    for other in &mut others {
        other["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["description"] = "foreign".into();
    }

    apply(&others[..1], "--server-side");
    let output = local.hactl(ENABLE);
    let warnings = text(&output.stderr);
    assert!(output.status.success() && !warnings.contains("load-balancer-pool"), "{warnings}");
    assert_eq!(text(&output.stdout).matches(" created").count(), others.len() - 1);
    assert_eq!(replaced(), 1);
    assert!(local.ok(&["get", "gc", "hactl"]).contains("True"));

    let versions = each("metadata.resourceVersion");
    local.ok(ENABLE);
    assert_eq!(each("metadata.resourceVersion"), versions);

    apply(&others[..4], "--server-side");
    apply(&others[4..], "--server-side=false");
    local.ok(ENABLE);
    assert_eq!(replaced(), others.len());
}
