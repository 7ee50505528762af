//! Admission control: the write path that every writer uses (see [`admit`]), and its ordered table of pure plugins
//! that mutate or reject an object before it is written.
//!
//! A plugin sees one object and the cluster state; it neither writes nor waits. Rules that must hold at the moment of
//! the write (unique allocations, an active namespace) are checked again by the state machine's `apply`; here a plugin
//! only picks a value or gives a clear error.
//!
//! **Invariant:** admitting an already admitted object changes nothing.

mod addons;
mod alert_rules;
mod certificates;
mod cluster_settings;
mod default_classes;
mod device_claims;
mod dns_records;
pub mod dynamic;
mod fencing;
mod limit_ranger;
mod load_balancers;
mod namespace_lifecycle;
pub mod node_restriction;
mod node_roles;
mod nodes;
mod pipeline;
mod pod_security;
mod pods;
mod priority_class;
mod reserved_objects;
mod resource_quota;
mod restarts;
mod routes;
mod runtime_class;
pub(crate) mod services;
mod settings_in_use;
mod settings_retention;
mod storage;
#[cfg(test)]
mod tests;
mod views;

use jiff::Timestamp;
use objects::Kind;
use serde_json::Value;
use state::resource::{
    CERTIFICATE_REQUESTS, CLAIMS, CONFIG_MAPS, CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, INGRESSES, JOBS, NAMESPACES, NODES,
    PODS, PRIORITY_CLASSES, REPLICA_SETS, REPLICATION_CONTROLLERS, RESOURCE_CLAIM_TEMPLATES, RESOURCE_CLAIMS, SECRETS,
    SERVICES, STATEFUL_SETS, VOLUME_ATTRIBUTES_CLASSES, VOLUMES,
};
use state::{Resource, State};

use crate::auth::authorizer::UserIdentity;
use crate::object::resource_of;
use crate::{Settings, vendors};

pub(crate) use default_classes::default_storage_class;
pub(crate) use namespace_lifecycle::is_immortal_namespace;
pub use pipeline::{
    API_SERVER, AdmittedBatches, AdmittedPlan, CONTROLLER_MANAGER, KUBELET, Services, WriteBatchAuthor, WriteContext,
    WriteOrigin, WriteUnderAdmission, admit, admit_all, admit_audited_intent, admit_intent, admit_now, admit_plan,
    controller_user, poll_once,
};
pub use reserved_objects::authorize_reserved;

pub use crate::context::{
    AdmissionError, AdmissionOperation, AdmissionStatus, WriteAdmissionError, WriteAdmissionRejection,
};

/// One write as the admission plugins see it, like Kubernetes' `admission.Attributes`.
pub struct AdmissionRequest<'a> {
    /// The kind of the written object.
    pub kind: &'a Kind,
    /// The written subresource, such as `status` or `scale`. Empty for the main resource.
    pub subresource: &'a str,
    /// Whether the object is created, updated or deleted.
    pub operation: AdmissionOperation,
    /// The object to be written, which mutating plugins may change. For a delete, it is the object to be deleted.
    pub object: &'a mut Value,
    /// The stored object, or `None` for a create.
    pub old: Option<&'a Value>,
    /// The user who makes the request.
    pub user: &'a UserIdentity,
    /// The time of the request.
    pub now: Timestamp,
    /// The seed for random choices, such as a Service's cluster IP.
    pub seed: u64,
    /// The cluster settings that plugins depend on.
    pub settings: &'a Settings,
    /// The services that plugins, policies and webhooks call.
    pub services: &'a Services,
}

/// The warnings and audit annotations that admission produces for a write, whether or not it is rejected.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AdmissionOutput {
    /// Warnings for the client. Those of the built-in plugins are dropped if the write is rejected.
    pub warnings: Vec<String>,
    /// Annotations for the request's audit event.
    pub audit_annotations: Vec<(String, String)>,
    /// Whether a webhook denied the write, or failed closed.
    pub is_webhook_rejection: bool,
}

type MutatingAdmissionFn = fn(&mut AdmissionRequest<'_>, &State) -> Result<(), AdmissionError>;
type ValidatingAdmissionFn = fn(&AdmissionRequest<'_>, &State) -> Result<(), AdmissionError>;

/// A built-in admission plugin: the writes that it applies to, and its function.
struct AdmissionPlugin {
    name: &'static str,
    /// The resources that the plugin applies to. Empty means all resources.
    resources: &'static [Resource<'static>],
    operations: &'static [AdmissionOperation],
    handler: PluginFn,
}

enum PluginFn {
    Mutate(MutatingAdmissionFn),
    /// Derives values from the finished object, such as a Service's addresses, so it runs after the mutating webhooks.
    Finish(MutatingAdmissionFn),
    Validate(ValidatingAdmissionFn),
}

use AdmissionOperation::{Create, Delete, Update};

/// The admission plugins, in the order of their Kubernetes counterparts. All mutating plugins run before any validating
/// plugin.
static PLUGINS: &[AdmissionPlugin] = &[
    AdmissionPlugin {
        name: "namespace lifecycle",
        resources: &[],
        operations: &[Create],
        handler: PluginFn::Mutate(namespace_lifecycle::require_active),
    },
    AdmissionPlugin {
        name: "namespace identity",
        resources: &[NAMESPACES],
        operations: &[Create, Update],
        handler: PluginFn::Mutate(namespace_lifecycle::set_label_and_finalizer),
    },
    AdmissionPlugin {
        name: "limit defaults",
        resources: &[PODS],
        operations: &[Create],
        handler: PluginFn::Mutate(limit_ranger::apply_defaults),
    },
    AdmissionPlugin {
        name: "service account",
        resources: &[PODS],
        operations: &[Create],
        handler: PluginFn::Mutate(pods::service_account),
    },
    AdmissionPlugin {
        name: "node taints",
        resources: &[NODES],
        operations: &[Create],
        handler: PluginFn::Mutate(nodes::taint_not_ready),
    },
    AdmissionPlugin {
        name: "priority",
        resources: &[PODS],
        operations: &[Create, Update],
        handler: PluginFn::Mutate(priority_class::resolve_pod_priority),
    },
    AdmissionPlugin {
        name: "default tolerations",
        resources: &[PODS],
        operations: &[Create, Update],
        handler: PluginFn::Mutate(pods::default_tolerations),
    },
    AdmissionPlugin {
        name: "pod topology labels",
        resources: &[PODS],
        operations: &[Create],
        handler: PluginFn::Mutate(pods::topology_labels),
    },
    AdmissionPlugin {
        name: "default storage class",
        resources: &[CLAIMS],
        operations: &[Create],
        handler: PluginFn::Mutate(default_classes::set_default_storage_class),
    },
    AdmissionPlugin {
        name: "storage protection",
        resources: &[CLAIMS, VOLUMES, VOLUME_ATTRIBUTES_CLASSES],
        operations: &[Create],
        handler: PluginFn::Mutate(storage::add_protection_finalizer),
    },
    AdmissionPlugin {
        name: "volume phase time",
        resources: &[VOLUMES],
        operations: &[Update],
        handler: PluginFn::Mutate(storage::set_phase_transition_time),
    },
    AdmissionPlugin {
        name: "at most once",
        resources: &[PODS],
        operations: &[Create, Update],
        handler: PluginFn::Mutate(fencing::at_most_once),
    },
    AdmissionPlugin {
        name: "last restart",
        resources: &[DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS],
        operations: &[Create],
        handler: PluginFn::Mutate(restarts::inherit_last),
    },
    AdmissionPlugin {
        name: "runtime class",
        resources: &[PODS],
        operations: &[Create],
        handler: PluginFn::Mutate(runtime_class::apply_runtime_class),
    },
    AdmissionPlugin {
        name: "default ingress class",
        resources: &[INGRESSES],
        operations: &[Create],
        handler: PluginFn::Mutate(default_classes::set_default_ingress_class),
    },
    AdmissionPlugin {
        name: "host claims",
        resources: &crate::network::claims::RESOURCES,
        operations: &[Create, Update],
        handler: PluginFn::Finish(routes::record_claims),
    },
    AdmissionPlugin {
        name: "service addresses",
        resources: &[SERVICES],
        operations: &[Create, Update],
        handler: PluginFn::Finish(services::allocate),
    },
    AdmissionPlugin {
        name: "fixed settings",
        resources: &[CONFIG_MAPS],
        operations: &[Update],
        handler: PluginFn::Finish(cluster_settings::complete),
    },
    AdmissionPlugin {
        name: "certificate conditions",
        resources: &[CERTIFICATE_REQUESTS],
        operations: &[Update],
        handler: PluginFn::Mutate(certificates::default_condition_times),
    },
    AdmissionPlugin {
        name: "namespace protection",
        resources: &[NAMESPACES],
        operations: &[Delete],
        handler: PluginFn::Validate(namespace_lifecycle::reject_system_deletion),
    },
    AdmissionPlugin {
        name: "limits",
        resources: &[PODS, CLAIMS],
        operations: &[Create, Update],
        handler: PluginFn::Validate(limit_ranger::validate),
    },
    AdmissionPlugin {
        name: "node restriction",
        resources: &[],
        operations: &[Create, Update, Delete],
        handler: PluginFn::Validate(node_restriction::restrict),
    },
    AdmissionPlugin {
        name: "pod security labels",
        resources: &[NAMESPACES],
        operations: &[Create, Update],
        handler: PluginFn::Validate(pod_security::validate_labels),
    },
    AdmissionPlugin {
        name: "pod security",
        resources: &[PODS],
        operations: &[Create, Update],
        handler: PluginFn::Validate(pod_security::enforce),
    },
    AdmissionPlugin {
        name: "default priority",
        resources: &[PRIORITY_CLASSES],
        operations: &[Create, Update],
        handler: PluginFn::Validate(priority_class::reject_second_default),
    },
    AdmissionPlugin {
        name: "external addresses",
        resources: &[SERVICES],
        operations: &[Create, Update],
        handler: PluginFn::Validate(services::validate_external_ips),
    },
    AdmissionPlugin {
        name: "reserved objects",
        resources: &[CONFIG_MAPS, SECRETS],
        operations: &[Create, Update, Delete],
        handler: PluginFn::Validate(reserved_objects::validate),
    },
    AdmissionPlugin {
        name: "cluster settings",
        resources: &[CONFIG_MAPS],
        operations: &[Create, Update, Delete],
        handler: PluginFn::Validate(cluster_settings::validate),
    },
    AdmissionPlugin {
        name: "dns records",
        resources: &[CONFIG_MAPS],
        operations: &[Create, Update],
        handler: PluginFn::Validate(dns_records::validate),
    },
    AdmissionPlugin {
        name: "settings in use",
        resources: &[CONFIG_MAPS],
        operations: &[Update],
        handler: PluginFn::Validate(settings_in_use::validate),
    },
    AdmissionPlugin {
        name: "claim resize",
        resources: &[CLAIMS],
        operations: &[Update],
        handler: PluginFn::Validate(storage::validate_resize),
    },
    AdmissionPlugin {
        name: "claims in use",
        resources: &[PODS],
        operations: &[Create],
        handler: PluginFn::Validate(storage::validate_claim_access),
    },
    AdmissionPlugin {
        name: "fencing lease",
        resources: &[PODS, DEPLOYMENTS, REPLICA_SETS, REPLICATION_CONTROLLERS, STATEFUL_SETS, JOBS, CRON_JOBS],
        operations: &[Create, Update],
        handler: PluginFn::Validate(fencing::validate_lease),
    },
    AdmissionPlugin {
        name: "overhead",
        resources: &[PODS],
        operations: &[Create],
        handler: PluginFn::Validate(runtime_class::validate_overhead),
    },
    AdmissionPlugin {
        name: "device admin access",
        resources: &[RESOURCE_CLAIMS, RESOURCE_CLAIM_TEMPLATES],
        operations: &[Create, Update],
        handler: PluginFn::Validate(device_claims::restrict_admin_access),
    },
    AdmissionPlugin {
        name: "certificate subject",
        resources: &[CERTIFICATE_REQUESTS],
        operations: &[Create],
        handler: PluginFn::Validate(certificates::restrict_subject),
    },
    AdmissionPlugin {
        name: "quota",
        resources: &[PODS],
        operations: &[Create],
        handler: PluginFn::Validate(resource_quota::require_limited_resources),
    },
];

impl AdmissionPlugin {
    fn handles(&self, request: &AdmissionRequest<'_>) -> bool {
        self.operations.contains(&request.operation)
            && (self.resources.is_empty() || self.resources.contains(&resource_of(request.kind)))
    }
}

/// Runs the mutating admission plugins. The caller applies defaults before and after.
///
/// # Errors
/// Returns the first plugin's rejection, for example if no cluster IP is free.
pub fn mutate(request: &mut AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    begin_mutation(request, state)?;
    finish_mutation(request, state)
}

/// Runs the mutating plugins that follow the mutating policies and webhooks.
fn finish_mutation(request: &mut AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    for plugin in PLUGINS {
        if let PluginFn::Finish(handler) = &plugin.handler
            && plugin.handles(request)
        {
            handler(request, state)?;
        }
    }
    Ok(())
}

/// Runs the mutating plugins that precede the mutating policies and webhooks.
fn begin_mutation(request: &mut AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    for plugin in PLUGINS {
        if let PluginFn::Mutate(handler) = &plugin.handler
            && plugin.handles(request)
        {
            handler(request, state)?;
        }
    }
    Ok(())
}

/// Runs the validating admission plugins on the mutated object.
///
/// # Errors
/// Returns the first plugin's rejection.
pub(crate) fn validate(request: &AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    for plugin in PLUGINS {
        if let PluginFn::Validate(handler) = &plugin.handler
            && plugin.handles(request)
        {
            handler(request, state)?;
        }
    }
    Ok(())
}

/// Returns the warnings and audit annotations for the mutated object.
pub(crate) fn diagnostics(request: &AdmissionRequest<'_>, state: &State) -> AdmissionOutput {
    let mut diagnostics = pod_security::diagnostics(request, state);
    if request.subresource.is_empty() && request.operation != AdmissionOperation::Delete {
        diagnostics.warnings.extend(request.kind.warnings(request.object, request.old));
        diagnostics.warnings.extend(alert_rules::warnings(request));
        diagnostics.warnings.extend(load_balancers::warnings(request));
        diagnostics.warnings.extend(node_roles::warning(request, state));
        diagnostics.warnings.extend(routes::warnings(request, state));
        diagnostics.warnings.extend(fencing::warnings(request, state));
        if resource_of(request.kind) == DEPLOYMENTS {
            diagnostics.warnings.extend(vendors::installation_warning(request.object));
        }
        diagnostics.warnings.extend(settings_in_use::warnings(request, state));
        diagnostics.warnings.extend(addons::warning(request, state));
    }
    diagnostics
}

/// Returns the names of the admission plugins in order, for documentation and metrics.
pub fn plugin_names() -> impl Iterator<Item = &'static str> {
    PLUGINS.iter().map(|plugin| plugin.name)
}
