//! What hactl knows of other projects' software.

pub(crate) mod longhorn;
