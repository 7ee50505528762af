//! Builds HTTP responses: objects, lists, Tables, `Status` errors and warnings.

mod cache;
pub(crate) mod custom_objects;
pub(crate) mod encode;
pub(crate) mod encodings;
pub(crate) mod list;
pub(crate) mod list_cursor;
pub(crate) mod object;
pub(crate) mod render;
pub(crate) mod stale_reads;
pub(crate) mod status;
pub(crate) mod warnings;
