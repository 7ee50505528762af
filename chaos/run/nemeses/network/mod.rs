//! Nemeses that disrupt the network: partitions, latency and packet loss.

pub(crate) mod delay;
pub(crate) mod loss;
pub(crate) mod node_partition;
pub(crate) mod partition;
