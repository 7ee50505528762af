//! Planned work: what stops a pod on purpose.

pub mod drain;
mod moves;
#[cfg(test)]
mod tests;
mod workload;

pub use self::moves::rebalance;
