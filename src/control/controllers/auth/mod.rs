//! Controllers for default RBAC objects, ClusterRole aggregation and CertificateSigningRequests.

pub(crate) mod cluster_role_aggregation;
pub(crate) mod csr_signing;
pub(crate) mod extension_authentication;
pub(crate) mod rbac_defaults;
