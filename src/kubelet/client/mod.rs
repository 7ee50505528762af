//! The kubelet's connection to the masters: the session, the queue of outgoing writes, and Events.

pub(crate) mod events;
pub(crate) mod outbox;
pub(crate) mod restart_announcement;
pub(crate) mod session;
pub(crate) mod uplink;
