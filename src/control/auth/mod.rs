//! Authentication and authorization logic: the authorizer, RBAC, tokens and certificate signing requests.

pub mod authorizer;
pub mod bootstrap_tokens;
pub mod csr;
pub mod oidc;
pub mod rbac;
pub mod token_secrets;
pub mod tokens;
