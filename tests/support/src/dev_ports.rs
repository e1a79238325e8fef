use std::net::TcpListener;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// A `--base-port` for a `holdfast dev` of at most three controllers. No drone, outgoing connection or other test takes
/// its ports while this process lives.
pub fn dev_base_port() -> u16 {
    let is_ours = |base: &u16| {
        let name =
            SocketAddr::from_abstract_name(format!("holdfast-test-port-{base}")).expect("a short name");
        let mut ports = (0..4).flat_map(|n| [base + n, base + 100 + n]);
        UnixDatagram::bind_addr(&name).map(std::mem::forget).is_ok()
            && ports.all(|port| TcpListener::bind(("127.0.0.1", port)).is_ok())
    };
    (32_000..32_100).step_by(4).find(is_ours).expect("a free block of ports")
}
