//! Kubernetes' structured authentication: reads an `AuthenticationConfiguration`, and maps the claims of a JSON Web
//! Token to a user. Upstream: `k8s.io/apiserver/plugin/pkg/authenticator/token/oidc`.
//!
//! ```text
//! file ─ config ─▶ JwtAuthenticator
//! token ─ (the caller verifies signature, issuer, audience and times) ─▶ claims ─ claims ─▶ user
//! ```
//!
//! **Invariant:** no token yields a user or a group that starts with `system:`, other than `system:authenticated`.

mod claims;
mod config;
#[cfg(test)]
mod tests;

pub use claims::JwtAuthenticator;
pub use config::{AuthenticationConfigError, JwtIssuer, parse_authentication_config};
