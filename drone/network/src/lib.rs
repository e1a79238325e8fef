//! The network of isolated backends: a namespace for each, and the rules for what enters and leaves it.
//!
//! ```text
//!  backend           router namespace                 machine
//!  eth0 ──────────── b7 ─┐
//!  eth0 ──────────── b8 ─┴─ filter ── uplink ──────── hfnet-ID ── address translation ── eth0
//! ```
//!
//! The filter is in a namespace of its own, the *router*, where no change to the machine's firewall reaches
//! it. The machine only translates addresses, so the loss of its rules opens no way out of a backend.
//!
//! Only descriptors and processes hold the namespaces. Each guard holds the router, so traffic continues
//! without the drone, and the kernel removes every link after the last of them. Nothing is stored on disk:
//! the next drone reads the state from the router.
//!
//! Start with `rules/`, which has both rulesets, and continue with `network.rs`.

mod addresses;
mod attachment;
mod backends;
mod config;
mod dns;
mod firewall_probe;
mod firewalls;
mod forwarding;
mod kernel;
mod layout;
mod machine;
mod monitor;
mod network;
mod router;
mod rules;
mod survey;
mod worker;

pub use attachment::Attachment;
pub use config::{BackendKind, ClusterAddresses, Destination, NetworkConfig, Outbound, RunCommand};
pub use ipnet::{IpNet, Ipv4Net, Ipv6Net};
pub use layout::Trunk;
pub use machine::remove_leftovers;
pub use network::{Network, check, check_firewall};
