//! What every runtime needs to know about images: their names, registry credentials and the built-in images.

pub(crate) mod builtin;
pub(crate) mod failure;
pub(crate) mod reference;
pub(crate) mod registry;
