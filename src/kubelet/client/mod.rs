//! The kubelet's connection to the masters: the transport, the queue of outgoing writes, Events and token requests.

pub(crate) mod events;
pub(crate) mod outbox;
pub(crate) mod planned_stop;
pub(crate) mod pod_test;
pub(crate) mod restart_announcement;
pub(crate) mod tokens;
pub(crate) mod uplink;
