//! Describes Azure to the rest of hactl: its defaults, its Service annotations and its instance metadata server.

use std::sync::Arc;

use control::cloud::annotations::AnnotationKind::{
    Address, DnsLabel, HealthInterval, HealthPath, IdleMinutes, Internal,
};
use control::cloud::annotations::{AnnotationKind, LoadBalancerCapabilities};
use control::object::json::{items, text};

use super::AzureProvider;
use crate::Result;
use crate::api_client::unavailable;
use crate::descriptor::{CloudLocationDefaults, CloudProviderDescriptor};
use crate::metadata::{CloudMetadataClient, CloudMetadataService, node_name};

/// The descriptor of Microsoft Azure.
pub static DESCRIPTOR: CloudProviderDescriptor = CloudProviderDescriptor {
    name: "azure",
    default_machine_type: Some("Standard_D2s_v5"),
    needs_region: true,
    needs_project: true,
    variable_prefixes: &["AZURE_"],
    location_defaults: |environment| CloudLocationDefaults {
        region: environment.first(&["AZURE_DEFAULTS_LOCATION"]),
        project: environment.first(&["AZURE_SUBSCRIPTION_ID"]),
        endpoint: None,
    },
    load_balancer_rules: LoadBalancerCapabilities {
        annotations: ANNOTATIONS,
        reserved_prefixes: &["service.beta.kubernetes.io/azure-"],
        ..LoadBalancerCapabilities::COMMON
    },
    connect: |settings, calls| Ok(Arc::new(AzureProvider::new(settings, calls))),
    identity: Some(|settings, calls| Arc::new(AzureProvider::new(settings, calls))),
    metadata: Some(&AzureMetadataService),
};

const ANNOTATIONS: &[(&str, AnnotationKind)] = &[
    ("service.beta.kubernetes.io/azure-load-balancer-internal", Internal(["true", "false"])),
    ("service.beta.kubernetes.io/azure-load-balancer-ipv4", Address),
    ("service.beta.kubernetes.io/azure-load-balancer-health-probe-request-path", HealthPath),
    ("service.beta.kubernetes.io/azure-load-balancer-health-probe-interval", HealthInterval),
    ("service.beta.kubernetes.io/azure-load-balancer-tcp-idle-timeout", IdleMinutes { min: 4, max: 100 }),
    ("service.beta.kubernetes.io/azure-dns-label-name", DnsLabel),
];

/// A scheduled event counts as a termination notice this many seconds before it starts.
const NOTICE_PERIOD_SECONDS: i64 = 120;

/// The Azure Instance Metadata Service.
struct AzureMetadataService;

#[async_trait::async_trait]
impl CloudMetadataService for AzureMetadataService {
    async fn header(&self, _: &CloudMetadataClient) -> Result<(&'static str, String)> {
        Ok(("metadata", "true".into()))
    }

    fn name_path(&self) -> &'static str {
        "metadata/instance/compute/name?api-version=2021-02-01&format=text"
    }

    async fn has_termination_notice(&self, metadata: &CloudMetadataClient) -> Result<bool> {
        let response = metadata.get("metadata/scheduledevents?api-version=2020-07-01").await?;
        let document = serde_json::from_str(&response).map_err(unavailable)?;
        // The response also lists events of neighbouring VMs.
        let imminent = items(&document, "Events").iter().filter(|event| is_imminent(event, jiff::Timestamp::now()));
        let names = Vec::from_iter(
            imminent.flat_map(|event| items(event, "Resources")).filter_map(|name| name.as_str()).map(node_name),
        );
        Ok(!names.is_empty() && names.contains(&metadata.name().await?))
    }
}

/// Returns whether a scheduled event is about to stop the VM. Events may be announced a week ahead, and one that has
/// started has no time. `Freeze` events last only seconds and are ignored.
fn is_imminent(event: &serde_json::Value, now: jiff::Timestamp) -> bool {
    let begins = jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(text(event, "NotBefore")).unwrap_or(now);
    event["EventType"] != "Freeze" && begins.as_second() - now.as_second() <= NOTICE_PERIOD_SECONDS
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::environment::CloudEnvironmentVariables;

    #[test]
    fn the_default_project_is_the_subscription() {
        let environment =
            CloudEnvironmentVariables::from_variables([("AZURE_SUBSCRIPTION_ID", "s"), ("AWS_REGION", "r")]);
        let expected = CloudLocationDefaults { project: Some("s"), ..CloudLocationDefaults::default() };
        assert_eq!((DESCRIPTOR.location_defaults)(&environment), expected);
    }

    #[test]
    fn only_imminent_scheduled_events_are_termination_notices() {
        let events = [
            ("Preempt", "Mon, 19 Sep 2016 18:30:30 GMT"),
            ("Reboot", ""),
            ("Redeploy", "Mon, 26 Sep 2016 18:30:00 GMT"),
            ("Freeze", ""),
        ];
        let now = "2016-09-19T18:30:00Z".parse().unwrap();
        let imminent =
            events.map(|(kind, at)| is_imminent(&serde_json::json!({"EventType": kind, "NotBefore": at}), now));
        assert_eq!(imminent, [true, true, false, false]);
    }
}
