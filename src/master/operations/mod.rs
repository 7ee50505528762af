//! The operations on a running cluster: automatic certificates, backups, manifests, key rotations and upgrades.
//!
//! **Invariant:** the core does not import them. What it must know about one, it reads from a record in `storage`.

pub(crate) mod acme;
pub(crate) mod backup;
pub(crate) mod manifests;
pub(crate) mod rolling;
pub(crate) mod rotation;
