//! API discovery and the OpenAPI documents, generated from the list of served resources and completed with those of
//! aggregated API servers.

pub(crate) mod catalog;
mod custom_schema;
mod fragment;
pub(crate) mod groups;
pub(crate) mod handler;
pub(crate) mod master_addresses;
pub(crate) mod openapi;
pub(crate) mod served;
pub(crate) mod swagger;
mod v3;
