//! Integration tests with real masters: processes of the built binary, with TLS and RocksDB on loopback. They need no
//! Docker, and use kubectl only where hactl must agree with it.

#![allow(clippy::disallowed_methods, reason = "tests need no supervision or durability")]

mod cluster;
mod commands;
mod monitoring;
mod security;
mod storage;
#[path = "../support/mod.rs"]
mod support;
