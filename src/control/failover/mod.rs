//! The failover: what happens to the pods of a machine that has failed.

pub mod fence;
pub mod gate;
pub mod health;
pub mod outage;
pub mod replica;
