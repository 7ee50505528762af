//! Kubernetes RBAC: the permissions that roles and bindings grant ([`RbacIndex`]), privilege escalation prevention
//! ([`escalation`]), the default roles and bindings ([`defaults`]), and [`impersonation`]. Administrators and nodes,
//! which need no role, are handled in [`crate::auth::authorizer`].
//!
//! ```text
//! Role, ClusterRole ───────── rules ────────────┐
//! RoleBinding, ClusterRoleBinding ─ subjects ───┴─▶ RbacIndex ── allows(user, attributes) ─▶ decision
//!        the state at a revision                       updated incrementally
//! ```
//!
//! **Invariant:** rules can only allow. A missing role or an unknown kind of subject allows nothing, so an incomplete
//! index denies more, never less.

pub mod covers;
pub mod defaults;
pub mod escalation;
pub mod impersonation;
mod index;
mod rule;
pub mod signers;
#[cfg(test)]
pub(crate) mod testing;

pub use index::{AuthorizationDecision, EffectiveRbacRules, RbacIndex, RoleLookupError, RoleRef};
pub use rule::RbacPolicyRule;

/// The API group of roles and bindings.
pub const GROUP: &str = "rbac.authorization.k8s.io";
