//! Makes cargo compile each library once, whichever packages and targets a command selects.
//!
//! Cargo enables only the features that the selected packages ask for, and compiles a library and its dependents again
//! for each different set. This crate has no code. Its dependencies enable the features of the whole workspace, tests
//! included. It is a default member, for `cargo build`, and a development dependency of every package, for
//! `cargo test --package`. `tests/repository/features.rs` checks the result.
//!
//! **Invariant:** no package depends on it otherwise, so `make build` enables no feature that only tests need.
