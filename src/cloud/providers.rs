//! The table of cloud providers. A provider is a folder that exports one [`CloudProviderDescriptor`], and one entry in
//! [`ALL`].
//!
//! **Invariant:** no code outside a provider's folder branches on the name of a provider.

use control::cloud_resources::model::CloudErrorKind;

use crate::Result;
use crate::descriptor::CloudProviderDescriptor;
use crate::metadata::CloudMetadataClient;

/// The cloud providers of this build.
pub static ALL: &[&CloudProviderDescriptor] = &[
    #[cfg(feature = "aws")]
    &crate::aws::DESCRIPTOR,
    #[cfg(feature = "azure")]
    &crate::azure::DESCRIPTOR,
    #[cfg(feature = "gcp")]
    &crate::gcp::DESCRIPTOR,
    &crate::external::DESCRIPTOR,
];

/// Returns the names of the cloud providers of this build.
pub fn names() -> impl Iterator<Item = &'static str> {
    ALL.iter().map(|provider| provider.name)
}

/// Returns the descriptor of the cloud provider with this name.
///
/// # Errors
/// Fails if this build has no such provider.
pub fn find(name: &str) -> Result<&'static CloudProviderDescriptor> {
    let found = ALL.iter().copied().find(|provider| provider.name == name);
    found.ok_or_else(|| CloudErrorKind::Invalid.with_message(format!("cloud-provider: this build has no {name}")))
}

/// Creates a client for the provider's metadata server, or returns `None` if hactl knows of none.
pub fn metadata_client(provider: &str) -> Option<CloudMetadataClient> {
    let service = find(provider).ok()?.metadata?;
    Some(CloudMetadataClient::new(service))
}
