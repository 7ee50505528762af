//! Tests of whole clusters: installation, joining, certificates, failures and disaster recovery.

pub(crate) mod certificates;
pub(crate) mod csi;
pub(crate) mod database;
pub(crate) mod disaster_recovery;
pub(crate) mod failures;
pub(crate) mod hosts;
pub(crate) mod multi_machine;
pub(crate) mod preflight;
pub(crate) mod rebalance;
pub(crate) mod reboot;
pub(crate) mod settings;
