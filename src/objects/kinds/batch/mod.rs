//! Kinds of the `batch` API group: Job and CronJob.

pub(crate) mod cronjob;
pub(crate) mod job;
