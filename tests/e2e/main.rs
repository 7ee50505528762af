//! Real containers on the Docker engine of this machine, driven by real kubectl binaries, as users do.

mod certificates;
mod claims;
mod compose;
mod day;
mod disasters;
mod engine;
mod failures;
mod hostile;
mod hosts;
mod lives;
mod machine;
mod machines;
mod network;
mod node;
mod once;
mod pod_interference;
mod pods;
mod preflight;
mod registry;
mod resources;
mod samples;
mod secrets;
mod security;
#[path = "../support/mod.rs"]
mod support;
mod tenants;
mod tokens;
mod volumes;
mod web;
mod workloads;
