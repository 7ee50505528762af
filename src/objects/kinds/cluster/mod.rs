//! Cluster administration kinds that are alone in their API group, such as Lease and PriorityClass.

pub(crate) mod apiservice;
pub(crate) mod certificatesigningrequest;
pub(crate) mod flowcontrol;
pub(crate) mod lease;
pub(crate) mod poddisruptionbudget;
pub(crate) mod priorityclass;
pub(crate) mod runtimeclass;
