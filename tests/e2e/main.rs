//! End-to-end tests with real containers on the local Docker Engine, driven by real kubectl binaries.

#![allow(clippy::disallowed_methods, reason = "tests need no supervision or durability")]

mod applications;
mod apps;
mod cluster;
mod diagnosis;
mod fixtures;
mod kubelet;
mod network;
mod operators;
mod peers;
#[path = "../support/mod.rs"]
mod support;
mod tenants;
