//! API discovery and the OpenAPI documents, generated from the list of served resources.

pub(crate) mod catalog;
pub(crate) mod groups;
pub(crate) mod openapi;
pub(crate) mod served;
pub(crate) mod swagger;
