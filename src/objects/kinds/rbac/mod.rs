//! The four RBAC kinds. Roles define permissions, and bindings grant them to subjects.

mod bindings;
mod roles;

pub(super) use bindings::{CLUSTER_ROLE_BINDING, ROLE_BINDING};
pub(super) use roles::{CLUSTER_ROLE, ROLE};

use super::{BuiltinKind, KindStrategy};
use crate::names;

const GROUP: &str = "rbac.authorization.k8s.io";

/// Defaults that the four RBAC kinds share.
const BASE: BuiltinKind = BuiltinKind { group: GROUP, create_on_update: true, ..BuiltinKind::BASE };
const BASE_STRATEGY: KindStrategy = KindStrategy { validate_name: names::path_segment, ..KindStrategy::DEFAULT };
