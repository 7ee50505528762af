//! Reads and changes the kernel's network configuration. The decisions are made in other modules.

pub mod backends;
pub mod conntrack;
pub mod links;
pub mod monitor;
pub mod netfilter;
pub mod nft;
pub mod sysctl;
mod wireguard;
