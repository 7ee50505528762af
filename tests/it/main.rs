//! Integration tests with real masters: processes of the built binary, with TLS and RocksDB on loopback. They need no
//! Docker, and use kubectl only where hactl must agree with it.

mod cluster;
mod commands;
mod documentation;
mod monitoring;
mod security;
mod source;
mod storage;
#[path = "../support/mod.rs"]
mod support;
