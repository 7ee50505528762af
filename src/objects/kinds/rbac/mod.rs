//! The four RBAC kinds. Roles define permissions, and bindings grant them to subjects.

mod bindings;
mod roles;

pub(super) use bindings::{CLUSTER_ROLE_BINDING, ROLE_BINDING};
pub(super) use roles::{CLUSTER_ROLE, ROLE};

use super::{Kind, KindStrategy};
use crate::names;

const GROUP: &str = "rbac.authorization.k8s.io";

/// Defaults that the four RBAC kinds share.
const BASE: Kind = Kind { group: GROUP, create_on_update: true, ..Kind::BASE };
const BASE_STRATEGY: KindStrategy = KindStrategy { validate_name: names::path_segment, ..KindStrategy::DEFAULT };
