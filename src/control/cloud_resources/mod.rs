//! The cloud resources that the cluster has asked for. [`crate::cloud`] plans them, and the fences of the failover read
//! to which machine a disk is assigned.

pub mod journal;
pub mod model;
