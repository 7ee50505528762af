//! Describes AWS to the rest of hactl: its defaults, its Service annotations and its instance metadata server.

use std::sync::Arc;

use control::cloud::annotations::AnnotationKind::{
    Certificate, CrossZone, HealthInterval, HealthPath, Internal, OneOf, ProxyProtocol, TlsPorts, Type,
};
use control::cloud::annotations::{AnnotationKind, LoadBalancerCapabilities};

use super::AwsProvider;
use crate::descriptor::{CloudLocationDefaults, CloudProviderDescriptor};
use crate::environment::CloudEnvironmentVariables;
use crate::metadata::{CloudMetadataClient, CloudMetadataService};
use crate::{Result, ignore_not_found};

/// The descriptor of Amazon Web Services.
pub static DESCRIPTOR: CloudProviderDescriptor = CloudProviderDescriptor {
    name: "aws",
    default_machine_type: Some("m6i.large"),
    needs_region: true,
    needs_project: false,
    variable_prefixes: &["AWS_"],
    location_defaults,
    load_balancer_rules: LoadBalancerCapabilities {
        annotations: ANNOTATIONS,
        reserved_prefixes: &["service.beta.kubernetes.io/aws-"],
        needs_node_ports: true,
        has_one_listener_per_port: true,
        no_fixed_address_reason: Some("an AWS load balancer has a DNS name, not a fixed address"),
    },
    connect: |settings, calls| Ok(Arc::new(AwsProvider::new(settings, calls))),
    identity: Some(|settings, calls| Arc::new(AwsProvider::new(settings, calls))),
    metadata: Some(&AwsMetadataService),
};

const ANNOTATIONS: &[(&str, AnnotationKind)] = &[
    ("service.beta.kubernetes.io/aws-load-balancer-internal", Internal(["true", "false"])),
    ("service.beta.kubernetes.io/aws-load-balancer-scheme", Internal(["internal", "internet-facing"])),
    // `external` selects the AWS Load Balancer Controller, whose load balancers are internal unless a scheme is set.
    (
        "service.beta.kubernetes.io/aws-load-balancer-type",
        Type { application: "alb", network: "nlb", internal_by_default: "external" },
    ),
    ("service.beta.kubernetes.io/aws-load-balancer-nlb-target-type", OneOf(&["instance"])),
    ("service.beta.kubernetes.io/aws-load-balancer-backend-protocol", OneOf(&["tcp", "http"])),
    ("service.beta.kubernetes.io/aws-load-balancer-ssl-cert", Certificate),
    ("service.beta.kubernetes.io/aws-load-balancer-ssl-ports", TlsPorts),
    ("service.beta.kubernetes.io/aws-load-balancer-proxy-protocol", ProxyProtocol),
    ("service.beta.kubernetes.io/aws-load-balancer-cross-zone-load-balancing-enabled", CrossZone),
    ("service.beta.kubernetes.io/aws-load-balancer-healthcheck-path", HealthPath),
    ("service.beta.kubernetes.io/aws-load-balancer-healthcheck-interval", HealthInterval),
];

/// The AWS services that the provider calls, as named in `AWS_ENDPOINT_URL_<SERVICE>`.
const SERVICES: [&str; 4] = ["EC2", "ELASTIC_LOAD_BALANCING_V2", "AUTO_SCALING", "IAM"];

fn location_defaults(environment: &CloudEnvironmentVariables) -> CloudLocationDefaults<'_> {
    let [first, others @ ..] = SERVICES.map(|service| environment.aws_endpoint(service));
    let endpoint = first.filter(|_| others.iter().all(|other| *other == first));
    CloudLocationDefaults { region: environment.aws_region(), project: None, endpoint }
}

/// Version 2 of the EC2 instance metadata service (IMDSv2).
struct AwsMetadataService;

#[async_trait::async_trait]
impl CloudMetadataService for AwsMetadataService {
    fn server_override(&self) -> Option<String> {
        let url = std::env::var("AWS_EC2_METADATA_SERVICE_ENDPOINT").ok().filter(|url| !url.is_empty())?;
        Some(url.trim_end_matches('/').to_owned())
    }

    async fn header(&self, metadata: &CloudMetadataClient) -> Result<(&'static str, String)> {
        let session = metadata.request(http::Method::PUT, "latest/api/token");
        let token = metadata.fetch_text(session.header("x-aws-ec2-metadata-token-ttl-seconds", "60")).await?;
        Ok(("x-aws-ec2-metadata-token", token))
    }

    fn name_path(&self) -> &'static str {
        "latest/meta-data/instance-id"
    }

    async fn has_termination_notice(&self, metadata: &CloudMetadataClient) -> Result<bool> {
        Ok(ignore_not_found(metadata.get("latest/meta-data/spot/instance-action").await)?.is_some())
    }
}

#[cfg(test)]
mod tests {
    use control::cloud::annotations::parse_service;
    use k8s_openapi::api::core::v1::Service;

    use super::*;

    #[test]
    fn there_is_a_default_endpoint_only_if_all_services_share_it() {
        let all = ("AWS_ENDPOINT_URL", "http://all/");
        assert_eq!(location_defaults(&CloudEnvironmentVariables::from_variables([all])).endpoint, Some("http://all"));
        let mixed = CloudEnvironmentVariables::from_variables([all, ("AWS_ENDPOINT_URL_EC2", "http://ec2")]);
        assert_eq!(location_defaults(&mixed).endpoint, None);
    }

    #[test]
    fn the_default_scheme_matches_the_aws_load_balancer_controller() {
        let is_internal = |pairs: &[(&str, &str)]| {
            let mut service = Service::default();
            let annotation = |(name, value): &(&str, &str)| {
                (format!("service.beta.kubernetes.io/aws-load-balancer-{name}"), (*value).to_owned())
            };
            service.metadata.annotations = Some(pairs.iter().map(annotation).collect());
            parse_service(&DESCRIPTOR.load_balancer_rules, &service).unwrap().options.internal
        };
        assert!(!is_internal(&[("type", "nlb")]) && is_internal(&[("type", "external")]));
        assert!(!is_internal(&[("type", "external"), ("scheme", "internet-facing")]));
    }
}
