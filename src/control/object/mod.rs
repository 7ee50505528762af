//! Reads and writes stored objects: conversion to and from records, JSON access, write intents and their
//! budget, Events, and encryption at rest.

pub mod budget;
pub mod conditions;
pub mod encryption;
pub mod event;
pub mod header;
pub mod json;
pub mod master_memory;
pub mod pod_edit;
pub mod private;
pub mod quarantine;
pub mod query;
pub mod record;
pub mod reserved;
pub mod write;

use objects::Kind;
use state::Resource;

/// Returns the resource under which the objects of a kind are stored.
#[inline]
pub fn resource_of(kind: &Kind) -> Resource<'_> {
    Resource::new(&kind.group, &kind.plural)
}

#[cfg(test)]
mod tests {
    use objects::ServedKindSet;

    #[test]
    fn each_resource_constant_names_a_builtin_kind() {
        for resource in state::resource::ALL {
            assert!(ServedKindSet::builtin().by_resource(resource.group, resource.name).is_some(), "{resource:?}");
        }
    }
}
