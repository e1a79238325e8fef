//! What the tests are made of; see the crate.

mod backend;
mod certificates;
mod cluster;
mod disk;
mod files;
mod http;
mod key_url;
mod machine;
mod members;
mod namespace;
mod plan;
mod ports;
mod process;
mod proxy;
mod seed;
mod tokens;
mod wait;

pub use backend::{Event, EventKind, Journal, OVERLAP, TestBackend};
pub use certificates::Certificates;
pub use cluster::Cluster;
pub use disk::Disk;
pub(crate) use disk::{fill_disk, free_disk};
pub use files::{copy_dir, files_below};
pub use holdfast_test_support::{lacks_root, public_program, skip};
pub use http::{Answer, Http};
pub use key_url::{KEY_DOMAIN, KeySocket, KeyUrl, Responder, deliveries};
pub use machine::{DiskStall, FileSystem, Machine, PowerCut, lacks_machines};
pub(crate) use namespace::NAMESPACES;
pub use namespace::Namespace;
pub use plan::{ClusterBuilder, NO_EXPIRY};
pub use ports::PortBlock;
pub use process::{Process, binary, command, kill_writers_below, libfaketime, target_tmp};
pub use proxy::{Proxy, ProxySet};
pub use seed::seed;
pub use wait::{LONG, SHORT, boot_ms, wait_slowly, wait_until};
