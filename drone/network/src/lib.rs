//! The network of isolated backends: a namespace for each, and the firewall rules for its traffic.
//!
//! ```text
//!  backend           router namespace                 machine
//!  eth0 ──────────── b7 ─┐
//!  eth0 ──────────── b8 ─┴─ filter ── uplink ──────── hfnet-ID ── address translation ── eth0
//! ```
//!
//! The filter runs in its own namespace, the *router*, so changes to the machine's firewall cannot affect it.
//! The machine only does NAT, so losing its rules cannot break a backend's isolation.
//!
//! Only descriptors and processes keep the namespaces alive. Each backend's guard process holds the router
//! open, so traffic continues without the drone, and the kernel removes all links when the last holder exits.
//! Nothing is stored on disk: the next drone reads the state from the router.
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
