//! The built-in kinds: one constant for each, for code that is about one particular kind. Code that handles any kind
//! looks it up in a [`ServedKindSet`](crate::ServedKindSet) value instead.

use std::sync::LazyLock;

use super::{
    Kind, KindStrategy, KindStrategySource, ScalePaths, SubresourceDiscoveryInfo, TableColumn, admission, apps, batch,
    cluster, core, extensions, horizontalpodautoscaler, networking, rbac, resource, storage, table,
};

/// Declares a constant for each stored kind, and the list of all of them.
macro_rules! stored_kinds {
    ($($name:ident = $definition:path,)*) => {
        $(
            #[doc = concat!("The built-in kind that `", stringify!($definition), "` defines.")]
            pub static $name: LazyLock<Kind> = LazyLock::new(|| Kind::from_builtin(&$definition));
        )*
        /// The built-in kinds that are stored, in the order of `kubectl api-resources`.
        pub(crate) static STORED: &[&LazyLock<Kind>] = &[$(&$name),*];
    };
}

stored_kinds! {
    CONFIG_MAP = core::configmap::KIND,
    ENDPOINTS = core::endpoints::KIND,
    EVENT = core::event::KIND,
    LIMIT_RANGE = core::limitrange::KIND,
    NAMESPACE = core::namespace::KIND,
    NODE = core::node::KIND,
    PERSISTENT_VOLUME_CLAIM = storage::persistentvolumeclaim::KIND,
    PERSISTENT_VOLUME = storage::persistentvolume::KIND,
    POD = core::pod::KIND,
    POD_TEMPLATE = core::podtemplate::KIND,
    REPLICATION_CONTROLLER = core::replicationcontroller::KIND,
    RESOURCE_QUOTA = core::resourcequota::KIND,
    SECRET = core::secret::KIND,
    SERVICE_ACCOUNT = core::serviceaccount::KIND,
    SERVICE = core::service::KIND,
    MUTATING_ADMISSION_POLICY = admission::policies::MUTATING,
    MUTATING_ADMISSION_POLICY_BINDING = admission::policy_bindings::MUTATING,
    MUTATING_WEBHOOK_CONFIGURATION = admission::webhooks::MUTATING,
    VALIDATING_ADMISSION_POLICY = admission::policies::VALIDATING,
    VALIDATING_ADMISSION_POLICY_BINDING = admission::policy_bindings::VALIDATING,
    VALIDATING_WEBHOOK_CONFIGURATION = admission::webhooks::VALIDATING,
    CUSTOM_RESOURCE_DEFINITION = extensions::customresourcedefinition::KIND,
    API_SERVICE = cluster::apiservice::KIND,
    CONTROLLER_REVISION = apps::controllerrevision::KIND,
    DAEMON_SET = apps::daemonset::KIND,
    DEPLOYMENT = apps::deployment::KIND,
    REPLICA_SET = apps::replicaset::KIND,
    STATEFUL_SET = apps::statefulset::KIND,
    HORIZONTAL_POD_AUTOSCALER = horizontalpodautoscaler::KIND,
    CRON_JOB = batch::cronjob::KIND,
    JOB = batch::job::KIND,
    CERTIFICATE_SIGNING_REQUEST = cluster::certificatesigningrequest::KIND,
    LEASE = cluster::lease::KIND,
    ENDPOINT_SLICE = networking::endpointslice::KIND,
    FLOW_SCHEMA = cluster::flowcontrol::FLOW_SCHEMA,
    PRIORITY_LEVEL_CONFIGURATION = cluster::flowcontrol::PRIORITY_LEVEL,
    INGRESS_CLASS = networking::ingressclass::KIND,
    INGRESS = networking::ingress::KIND,
    IP_ADDRESS = networking::addresses::IP_ADDRESS,
    NETWORK_POLICY = networking::networkpolicy::KIND,
    SERVICE_CIDR = networking::addresses::SERVICE_CIDR,
    RUNTIME_CLASS = cluster::runtimeclass::KIND,
    POD_DISRUPTION_BUDGET = cluster::poddisruptionbudget::KIND,
    CLUSTER_ROLE_BINDING = rbac::CLUSTER_ROLE_BINDING,
    CLUSTER_ROLE = rbac::CLUSTER_ROLE,
    ROLE_BINDING = rbac::ROLE_BINDING,
    ROLE = rbac::ROLE,
    DEVICE_CLASS = resource::DEVICE_CLASS,
    RESOURCE_CLAIM = resource::CLAIM,
    RESOURCE_CLAIM_TEMPLATE = resource::CLAIM_TEMPLATE,
    RESOURCE_SLICE = resource::SLICE,
    PRIORITY_CLASS = cluster::priorityclass::KIND,
    CSI_DRIVER = storage::csidriver::KIND,
    CSI_NODE = storage::csinode::KIND,
    CSI_STORAGE_CAPACITY = storage::csistoragecapacity::KIND,
    STORAGE_CLASS = storage::storageclass::KIND,
    VOLUME_ATTACHMENT = storage::volumeattachment::KIND,
    VOLUME_ATTRIBUTES_CLASS = storage::volumeattributesclass::KIND,
}

/// The ComponentStatus kind. It is served but never stored, so [`ServedKindSet::all`](crate::ServedKindSet::all) does
/// not include it.
pub static COMPONENT_STATUS: LazyLock<Kind> = LazyLock::new(|| Kind::from_builtin(&core::componentstatus::KIND));

/// The compile-time definition of a built-in kind, from which its [`Kind`] is made.
pub(crate) struct BuiltinKind {
    /// API group, such as `apps`; empty for the core group.
    pub(super) group: &'static str,
    /// API version in which objects are stored, such as `v1`.
    pub(super) version: &'static str,
    /// Kind name, such as `Deployment`.
    pub(super) kind: &'static str,
    /// Plural resource name used in URLs, such as `deployments`.
    pub(super) plural: &'static str,
    /// Singular resource name, such as `deployment`.
    pub(super) singular: &'static str,
    /// Short names that kubectl accepts, such as `deploy`.
    pub(super) short_names: &'static [&'static str],
    /// Discovery categories that include the resource, such as `all`.
    pub(super) categories: &'static [&'static str],
    /// Whether objects of this kind belong to a namespace.
    pub(super) namespaced: bool,
    /// Whether the kind has a `/status` subresource.
    pub(super) status: bool,
    /// Whether the kind has a `/scale` subresource over `spec.replicas` and `status.replicas`.
    pub(super) scale: bool,
    /// Subresources other than `status` and `scale`, such as a Pod's `log` and `binding`.
    pub(super) subresources: &'static [SubresourceDiscoveryInfo<'static>],
    /// Fields that field selectors may use in addition to `metadata.name` and `metadata.namespace`.
    pub(super) selectable_fields: &'static [&'static str],
    /// Whether a PUT to a name that does not exist creates the object. Upstream: `AllowCreateOnUpdate`.
    pub(super) create_on_update: bool,
    /// Whether a PUT must specify a `resourceVersion`. The opposite of upstream's `AllowUnconditionalUpdate`.
    pub(super) requires_resource_version: bool,
    /// Whether DELETE only sets `deletionTimestamp` and waits for the kubelet. True only for Pods.
    pub(super) graceful_deletion: bool,
    /// Whether a DELETE without a propagation policy orphans the object's dependents.
    pub(super) orphans_by_default: bool,
    /// Kubernetes version that deprecated the kind, and its replacement: `v1.33+; use …`. Empty if it is not
    /// deprecated.
    pub(super) deprecated: &'static str,
    /// Columns of the kind's Table output.
    pub(super) columns: &'static [TableColumn<'static>],
    /// The kind's defaulting, validation and printing functions.
    pub(super) strategy: KindStrategy,
}

impl BuiltinKind {
    /// Default values for the definitions of kinds.
    pub(super) const BASE: BuiltinKind = BuiltinKind {
        group: "",
        version: "v1",
        kind: "",
        plural: "",
        singular: "",
        short_names: &[],
        categories: &[],
        namespaced: true,
        status: false,
        scale: false,
        subresources: &[],
        selectable_fields: &[],
        create_on_update: false,
        requires_resource_version: false,
        graceful_deletion: false,
        orphans_by_default: false,
        deprecated: "",
        columns: table::NAME_AND_CREATED,
        strategy: KindStrategy::DEFAULT,
    };
}

impl Kind {
    pub(super) fn from_builtin(builtin: &'static BuiltinKind) -> Self {
        let strings = |names: &[&str]| names.iter().map(|&name| name.to_owned()).collect();
        Self {
            group: builtin.group.to_owned(),
            version: builtin.version.to_owned(),
            kind: builtin.kind.to_owned(),
            plural: builtin.plural.to_owned(),
            singular: builtin.singular.to_owned(),
            short_names: strings(builtin.short_names),
            categories: strings(builtin.categories),
            namespaced: builtin.namespaced,
            status: builtin.status,
            scale: builtin.scale.then(ScalePaths::default),
            subresources: builtin.subresources.to_vec(),
            selectable_fields: strings(builtin.selectable_fields),
            create_on_update: builtin.create_on_update,
            requires_resource_version: builtin.requires_resource_version,
            graceful_deletion: builtin.graceful_deletion,
            orphans_by_default: builtin.orphans_by_default,
            definition: KindStrategySource::Builtin(builtin),
            fixed_schema: std::sync::OnceLock::new(),
        }
    }
}
