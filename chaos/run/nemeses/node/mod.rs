//! Nemeses that disrupt nodes: the whole machine, its kubelet or its Docker daemon.

pub(crate) mod docker;
pub(crate) mod kubelet;
pub(crate) mod node_kill;
