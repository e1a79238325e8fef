//! Controllers and drones on hosts of their own: each in a network namespace, so that any line between two of them can be
//! cut while both run and clients on each still reach the process there.
//!
//! [`Hosts`] is what a test holds. Everything that it made is removed when it is dropped, also when the test fails; what a
//! killed test left is removed by the next one.

mod fleet;
mod forming;
mod host;
mod lasting;
mod line;
mod names;
mod net;
mod relay;
mod switch;
mod throttle;
mod trial;

pub use crate::harness::{HostClient, NoAnswer};
pub use fleet::{Held, Hosts};
pub use forming::{find_leader, form_cluster, make_hosts, wait_whole};
pub use host::{CLUSTER, Host, HostThreads, LOCAL_PROXY, Said};
pub use lasting::LastingFault;
pub use line::{Line, Lines};
pub use names::NameServer;
pub use net::{Network, remove_networks_of};
pub use relay::Relay;
pub use trial::{Trial, padded_spawn_config};
