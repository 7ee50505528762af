//! Translates pod specs into container configurations: environment, DNS, security contexts and resources. Does no IO.

pub(crate) mod container;
pub(crate) mod dns;
pub(crate) mod env;
mod oom_score;
pub(crate) mod podspec;
pub(crate) mod resources;
pub(crate) mod roles;
pub(crate) mod security;
pub(crate) mod token;
