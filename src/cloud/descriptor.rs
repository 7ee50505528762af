//! The description that each cloud provider exports. [`crate::providers`] lists them.

use std::sync::Arc;

use control::CloudSettings;
use control::cloud::annotations::LoadBalancerCapabilities;

use crate::attestation::InstanceAttestationScheme;
use crate::environment::CloudEnvironmentVariables;
use crate::metadata::CloudMetadataService;
use crate::{CloudApiClient, CloudProvider, Result};

/// Creates a client of a cloud provider from the settings, without making any request.
type Constructor<T> = fn(&CloudSettings, Arc<CloudApiClient>) -> T;

/// Everything that the rest of hactl knows about one cloud provider. The counterpart of Kubernetes'
/// `cloudprovider.RegisterCloudProvider`.
pub struct CloudProviderDescriptor {
    /// The value of the setting `cloud-provider` that selects the provider.
    pub name: &'static str,
    /// The machine type that `hactl cloud up` uses if none is given.
    pub default_machine_type: Option<&'static str>,
    /// Whether the setting `cloud-region` must be a valid name.
    pub needs_region: bool,
    /// Whether the setting `cloud-project` must be a valid name.
    pub needs_project: bool,
    /// Prefixes of the environment variables that the provider's libraries read. A master's systemd unit inherits them.
    pub variable_prefixes: &'static [&'static str],
    /// Returns the location that the provider's own command-line tools would use in this environment.
    pub location_defaults: fn(&CloudEnvironmentVariables) -> CloudLocationDefaults<'_>,
    /// The Service annotations that the provider supports, and the limits of its load balancers.
    pub load_balancer_rules: LoadBalancerCapabilities,
    /// Creates the client that manages the provider's resources.
    pub(crate) connect: Constructor<Result<Arc<dyn CloudProvider>>>,
    /// Creates the provider's scheme for instance identity proofs, if it has one.
    pub(crate) identity: Option<Constructor<Arc<dyn InstanceAttestationScheme>>>,
    /// The protocol of the provider's instance metadata server, if it has one.
    pub(crate) metadata: Option<&'static dyn CloudMetadataService>,
}

impl CloudProviderDescriptor {
    /// Returns whether the provider's machines can prove their instance identity.
    pub fn has_instance_identity(&self) -> bool {
        self.identity.is_some()
    }
}

/// The defaults for `--region`, `--project` and `--endpoint` that a cloud provider reads from the environment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CloudLocationDefaults<'a> {
    /// The default cloud region.
    pub region: Option<&'a str>,
    /// The default project or subscription.
    pub project: Option<&'a str>,
    /// The one URL that replaces all of the provider's APIs, without a final slash.
    pub endpoint: Option<&'a str>,
}
