//! The `hactl cluster` subcommands that manage credentials and keys: certificates, kubeconfigs, join tokens and
//! encryption keys.

pub(crate) mod certs;
pub mod kubeconfig;
pub(crate) mod rotate_credentials;
pub(crate) mod secrets;
pub(crate) mod token;
mod user_access;
