//! Thin interfaces to the kernel. Each acts on the network namespace of the thread that opened or calls it.

pub mod blackholes;
pub mod conntrack;
pub mod errors;
pub mod links;
pub mod namespace;
mod netlink;
pub mod nftables;
pub mod programs;
pub mod sysctl;
