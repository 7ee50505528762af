//! CustomResourceDefinitions and the kinds that they define.

pub(crate) mod customresource;
pub(crate) mod customresourcedefinition;
