//! Keeps the node's pod network running: the pod bridge, and the link to the node proxy.

pub(crate) mod bridge_manager;
pub(crate) mod proxy;
