//! Tests of what the mutating verbs have in common.

mod apply;
mod consistency;
mod warnings;
