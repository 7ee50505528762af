//! Rules for a single Kubernetes object: the registry of kinds with their defaults, validation, selectable fields and
//! table columns; label and field selectors, quantities, quota usage, cron schedules, patches and server-side apply.
//!
//! Objects are JSON values, so a client's fields are preserved exactly as sent. The typed structs of `k8s-openapi` are
//! used to check which fields and types exist ([`Kind::decode`]), and by readers of stored objects ([`typed`]). Rules
//! that involve a second object are in `control` (admission) or in `state` (apply).
//!
//! ```text
//! decode ─▶ default ─▶ (admission) ─▶ default ─▶ prepare_create | prepare_update ─▶ validate ─▶ fields, allocations
//! ```
//!
//! **Invariant:** every function is a pure function of its arguments; no clock, no randomness, no hash order.

pub mod apply;
pub mod cel;
pub mod crd;
mod error;
pub mod extreme;
mod field_ref;
pub mod ip;
pub mod kinds;
pub mod local_data;
pub mod meta;
pub mod names;
pub mod patch;
pub mod quantity;
pub mod quarantine;
pub mod quota;
pub mod registries;
mod registry;
pub mod schedule;
pub mod schema;
pub mod schemas;
pub mod selector;
pub mod sharing;
pub mod size;
pub mod typed;
pub mod workload_images;
pub mod yaml;

pub use error::{FieldError, FieldErrorType, FieldErrors, aggregate};
pub use field_ref::FieldRef;
pub use kinds::{
    Kind, NonStorageApiVersion, RequestingUser, SubresourceDiscoveryInfo, TableColumn, UpdateTargetSubresource,
    VirtualKind,
};
pub use registry::{
    CustomResource, ServedKindSet, example_definition, is_internal_group, kind_name_allocation,
    resource_name_allocation,
};
