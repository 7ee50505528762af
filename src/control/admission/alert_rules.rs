//! Warns about the usual alerts on programs of Kubernetes that hactl does not run, which would always fire.

use objects::meta;
use serde_json::Value;

use super::AdmissionRequest;
use crate::object::{json, resource_of};

/// The groups and resources of the rules of prometheus-operator and of VictoriaMetrics' operator.
const RESOURCES: [(&str, &str); 2] =
    [("monitoring.coreos.com", "prometheusrules"), ("operator.victoriametrics.com", "vmrules")];
/// The alerts of kubernetes-mixin, each with the job that it misses and the charts' section of values for that job.
const ALERTS: [(&str, &str, &str); 3] = [
    ("KubeSchedulerDown", "kube-scheduler", "kubeScheduler"),
    ("KubeControllerManagerDown", "kube-controller-manager", "kubeControllerManager"),
    ("KubeProxyDown", "kube-proxy", "kubeProxy"),
];

/// Returns the warnings about a written set of rules.
pub(super) fn warnings(request: &AdmissionRequest<'_>) -> Vec<String> {
    let resource = resource_of(request.kind);
    if !RESOURCES.contains(&(resource.group, resource.name)) {
        return Vec::new();
    }
    check(request.object)
}

fn check(object: &Value) -> Vec<String> {
    let mut messages = Vec::new();
    for (alert, job, section) in ALERTS {
        let selector = format!("job=\"{job}\"");
        let mut rules = json::items(object, "spec.groups").iter().flat_map(|group| json::items(group, "rules"));
        if rules.any(|rule| json::text(rule, "alert") == alert && json::text(rule, "expr").contains(&selector)) {
            messages.push(format!(
                "{}/{}: the alert {alert} will always fire, because hactl runs no separate {job}: \
                 set the chart's value {section}.enabled=false",
                meta::namespace(object),
                meta::name(object),
            ));
        }
    }
    messages
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_alerts_on_a_missing_program_get_a_warning() {
        for (alert, job, expected) in [
            ("KubeSchedulerDown", "kube-scheduler", Some("kubeScheduler.enabled=false")),
            ("KubeControllerManagerDown", "kube-controller-manager", Some("kubeControllerManager.enabled=false")),
            ("KubeProxyDown", "kube-proxy", Some("kubeProxy.enabled=false")),
            ("KubeSchedulerDown", "apiserver", None),
            ("KubeAPIDown", "apiserver", None),
        ] {
            let rule = json!({"alert": alert, "expr": format!("absent(up{{job=\"{job}\"}} == 1)")});
            let groups = json!([{"rules": [{"record": "a", "expr": 1}]}, {"rules": [rule]}]);
            let messages = check(&json!({"spec": {"groups": groups}}));
            let advice = messages.first().and_then(|message| message.rsplit(' ').next());
            assert_eq!(advice, expected, "{alert} {job}");
        }
    }
}
