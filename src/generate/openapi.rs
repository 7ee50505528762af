//! Generates the OpenAPI v3 schemas of the built-in kinds from the structs of `k8s-openapi`.

use std::collections::BTreeSet;

use k8s_openapi::{Resource, api, apiextensions_apiserver, kube_aggregator};
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};

/// The kinds that hactl serves.
const KINDS: &[fn(&mut SchemaGenerator) -> String] = &[
    register::<api::admissionregistration::v1::MutatingAdmissionPolicy>,
    register::<api::admissionregistration::v1::MutatingAdmissionPolicyBinding>,
    register::<api::admissionregistration::v1::MutatingWebhookConfiguration>,
    register::<api::admissionregistration::v1::ValidatingAdmissionPolicy>,
    register::<api::admissionregistration::v1::ValidatingAdmissionPolicyBinding>,
    register::<api::admissionregistration::v1::ValidatingWebhookConfiguration>,
    register::<api::apps::v1::ControllerRevision>,
    register::<api::apps::v1::DaemonSet>,
    register::<api::apps::v1::Deployment>,
    register::<api::apps::v1::ReplicaSet>,
    register::<api::apps::v1::StatefulSet>,
    register::<api::authentication::v1::SelfSubjectReview>,
    register::<api::authentication::v1::TokenRequest>,
    register::<api::authentication::v1::TokenReview>,
    register::<api::authorization::v1::LocalSubjectAccessReview>,
    register::<api::authorization::v1::SelfSubjectAccessReview>,
    register::<api::authorization::v1::SelfSubjectRulesReview>,
    register::<api::authorization::v1::SubjectAccessReview>,
    register::<api::autoscaling::v1::HorizontalPodAutoscaler>,
    register::<api::autoscaling::v2::HorizontalPodAutoscaler>,
    register::<api::batch::v1::CronJob>,
    register::<api::batch::v1::Job>,
    register::<api::certificates::v1::CertificateSigningRequest>,
    register::<api::coordination::v1::Lease>,
    register::<api::core::v1::Binding>,
    register::<api::core::v1::ComponentStatus>,
    register::<api::core::v1::ConfigMap>,
    register::<api::core::v1::Endpoints>,
    register::<api::core::v1::Event>,
    register::<api::core::v1::LimitRange>,
    register::<api::core::v1::Namespace>,
    register::<api::core::v1::Node>,
    register::<api::core::v1::PersistentVolume>,
    register::<api::core::v1::PersistentVolumeClaim>,
    register::<api::core::v1::Pod>,
    register::<api::core::v1::PodTemplate>,
    register::<api::core::v1::ReplicationController>,
    register::<api::core::v1::ResourceQuota>,
    register::<api::core::v1::Secret>,
    register::<api::core::v1::Service>,
    register::<api::core::v1::ServiceAccount>,
    register::<api::discovery::v1::EndpointSlice>,
    register::<api::events::v1::Event>,
    register::<api::flowcontrol::v1::FlowSchema>,
    register::<api::flowcontrol::v1::PriorityLevelConfiguration>,
    register::<api::networking::v1::IPAddress>,
    register::<api::networking::v1::Ingress>,
    register::<api::networking::v1::IngressClass>,
    register::<api::networking::v1::NetworkPolicy>,
    register::<api::networking::v1::ServiceCIDR>,
    register::<api::node::v1::RuntimeClass>,
    register::<api::policy::v1::PodDisruptionBudget>,
    register::<api::rbac::v1::ClusterRole>,
    register::<api::rbac::v1::ClusterRoleBinding>,
    register::<api::rbac::v1::Role>,
    register::<api::rbac::v1::RoleBinding>,
    register::<api::resource::v1::DeviceClass>,
    register::<api::resource::v1::ResourceClaim>,
    register::<api::resource::v1::ResourceClaimTemplate>,
    register::<api::resource::v1::ResourceSlice>,
    register::<api::scheduling::v1::PriorityClass>,
    register::<api::storage::v1::CSIDriver>,
    register::<api::storage::v1::CSINode>,
    register::<api::storage::v1::CSIStorageCapacity>,
    register::<api::storage::v1::StorageClass>,
    register::<api::storage::v1::VolumeAttachment>,
    register::<api::storage::v1::VolumeAttributesClass>,
    register::<apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition>,
    register::<kube_aggregator::pkg::apis::apiregistration::v1::APIService>,
];

/// Adds the schemas of a kind and of the types in it, and returns the line that names the kind's schema.
fn register<T: JsonSchema + Resource>(generator: &mut SchemaGenerator) -> String {
    generator.subschema_for::<T>();
    format!("{}/{} {}\n", T::API_VERSION, T::KIND, T::schema_name())
}

/// Returns the text of `openapi.txt`, whose format `src/objects/schemas/generated.rs` describes.
pub fn generate() -> String {
    let mut generator = SchemaSettings::openapi3().into_generator();
    let kinds: BTreeSet<String> = KINDS.iter().map(|register| register(&mut generator)).collect();

    let mut schemas = BTreeSet::new();
    for (name, mut schema) in generator.take_definitions(true) {
        // As in Kubernetes, the types that have several JSON forms get only a description.
        let is_union = name.ends_with(".v1.JSON") || name.contains(".v1.JSONSchemaPropsOr");
        if is_union && let Some(keywords) = schema.as_object_mut() {
            keywords.retain(|keyword, _| keyword == "description");
        }
        schemas.insert(format!("{name} {schema}\n"));
    }
    kinds.into_iter().chain(schemas).collect()
}
