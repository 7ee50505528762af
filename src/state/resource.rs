//! Names a resource, the collection of all objects of one kind, and has a constant for each built-in one.

use crate::Key;

/// An API group and a plural resource name. Upstream: `schema.GroupResource`.
///
/// Constants of this type work as patterns, so a `match` on [`Resource::of`] checks the group too. That matters because
/// a custom resource can have the same name as a built-in one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Resource<'a> {
    /// API group; empty for the core group.
    pub group: &'a str,
    /// Lower-case plural name, such as `pods`.
    pub name: &'a str,
}

impl<'a> Resource<'a> {
    /// Creates a resource from its API group and plural name.
    #[inline]
    pub const fn new(group: &'a str, name: &'a str) -> Self {
        Self { group, name }
    }

    /// Returns the resource of the object at `key`.
    #[inline]
    pub fn of(key: &'a Key) -> Self {
        Self::new(&key.group, &key.resource)
    }

    /// Returns the key of an object of this resource. `namespace` is empty if the resource is cluster-scoped.
    pub fn key(self, namespace: impl Into<String>, name: impl Into<String>) -> Key {
        Key::new(self.group, self.name, namespace, name)
    }
}

/// Declares a constant for each resource, and the list of all of them.
macro_rules! builtin_resources {
    ($($constant:ident = ($group:literal, $name:literal),)*) => {
        $(
            #[doc = concat!("The built-in resource `", $name, "` of the API group `\"", $group, "\"`.")]
            pub const $constant: Resource<'static> = Resource::new($group, $name);
        )*
        /// All resources that have a constant in this module.
        pub const ALL: &[Resource<'static>] = &[$($constant),*];
    };
}

builtin_resources! {
    CONFIG_MAPS = ("", "configmaps"),
    ENDPOINTS = ("", "endpoints"),
    EVENTS = ("", "events"),
    LIMIT_RANGES = ("", "limitranges"),
    NAMESPACES = ("", "namespaces"),
    NODES = ("", "nodes"),
    CLAIMS = ("", "persistentvolumeclaims"),
    VOLUMES = ("", "persistentvolumes"),
    PODS = ("", "pods"),
    POD_TEMPLATES = ("", "podtemplates"),
    REPLICATION_CONTROLLERS = ("", "replicationcontrollers"),
    RESOURCE_QUOTAS = ("", "resourcequotas"),
    SECRETS = ("", "secrets"),
    SERVICE_ACCOUNTS = ("", "serviceaccounts"),
    SERVICES = ("", "services"),
    MUTATING_POLICIES = ("admissionregistration.k8s.io", "mutatingadmissionpolicies"),
    MUTATING_POLICY_BINDINGS = ("admissionregistration.k8s.io", "mutatingadmissionpolicybindings"),
    MUTATING_WEBHOOKS = ("admissionregistration.k8s.io", "mutatingwebhookconfigurations"),
    VALIDATING_POLICIES = ("admissionregistration.k8s.io", "validatingadmissionpolicies"),
    VALIDATING_POLICY_BINDINGS = ("admissionregistration.k8s.io", "validatingadmissionpolicybindings"),
    VALIDATING_WEBHOOKS = ("admissionregistration.k8s.io", "validatingwebhookconfigurations"),
    CRDS = ("apiextensions.k8s.io", "customresourcedefinitions"),
    API_SERVICES = ("apiregistration.k8s.io", "apiservices"),
    CONTROLLER_REVISIONS = ("apps", "controllerrevisions"),
    DAEMON_SETS = ("apps", "daemonsets"),
    DEPLOYMENTS = ("apps", "deployments"),
    REPLICA_SETS = ("apps", "replicasets"),
    STATEFUL_SETS = ("apps", "statefulsets"),
    AUTOSCALERS = ("autoscaling", "horizontalpodautoscalers"),
    CRON_JOBS = ("batch", "cronjobs"),
    JOBS = ("batch", "jobs"),
    CERTIFICATE_REQUESTS = ("certificates.k8s.io", "certificatesigningrequests"),
    LEASES = ("coordination.k8s.io", "leases"),
    ENDPOINT_SLICES = ("discovery.k8s.io", "endpointslices"),
    INGRESS_CLASSES = ("networking.k8s.io", "ingressclasses"),
    INGRESSES = ("networking.k8s.io", "ingresses"),
    IP_ADDRESSES = ("networking.k8s.io", "ipaddresses"),
    NETWORK_POLICIES = ("networking.k8s.io", "networkpolicies"),
    SERVICE_CIDRS = ("networking.k8s.io", "servicecidrs"),
    RUNTIME_CLASSES = ("node.k8s.io", "runtimeclasses"),
    DISRUPTION_BUDGETS = ("policy", "poddisruptionbudgets"),
    CLUSTER_ROLE_BINDINGS = ("rbac.authorization.k8s.io", "clusterrolebindings"),
    CLUSTER_ROLES = ("rbac.authorization.k8s.io", "clusterroles"),
    ROLE_BINDINGS = ("rbac.authorization.k8s.io", "rolebindings"),
    ROLES = ("rbac.authorization.k8s.io", "roles"),
    RESOURCE_CLAIMS = ("resource.k8s.io", "resourceclaims"),
    RESOURCE_CLAIM_TEMPLATES = ("resource.k8s.io", "resourceclaimtemplates"),
    PRIORITY_CLASSES = ("scheduling.k8s.io", "priorityclasses"),
    CSI_DRIVERS = ("storage.k8s.io", "csidrivers"),
    CSI_NODES = ("storage.k8s.io", "csinodes"),
    CSI_CAPACITIES = ("storage.k8s.io", "csistoragecapacities"),
    STORAGE_CLASSES = ("storage.k8s.io", "storageclasses"),
    VOLUME_ATTACHMENTS = ("storage.k8s.io", "volumeattachments"),
    VOLUME_ATTRIBUTES_CLASSES = ("storage.k8s.io", "volumeattributesclasses"),
}
