//! Parses an HTTP request: its path, query parameters, body and accepted media types.

pub(crate) mod body;
pub(crate) mod negotiate;
pub(crate) mod query;
pub(crate) mod route;
