//! Opens a listening socket, or reuses the one inherited from the previous process.

use nix::libc::EAFNOSUPPORT;
use socket2::{Domain, Socket, Type};
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The listen backlog. It fits all clients of a failed proxy at once. The kernel caps it at `somaxconn`.
const BACKLOG: i32 = 65_535;
/// How long systemd may take to close its copy of an inherited socket.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
const RELEASE_POLL: Duration = Duration::from_millis(10);

/// Listens on `address`, with the `inherited` socket unless the address has been changed.
pub(crate) async fn open(address: SocketAddr, inherited: Option<TcpListener>) -> io::Result<TcpListener> {
    let address = supported(address);
    let Some(inherited) = inherited else { return bind(address) };
    if inherited.local_addr()? == address {
        inherited.set_nonblocking(true)?;
        return Ok(inherited);
    }
    drop(inherited);
    let until = Instant::now() + RELEASE_TIMEOUT;
    loop {
        match bind(address) {
            Err(error) if error.kind() == ErrorKind::AddrInUse && Instant::now() < until => {
                sleep(RELEASE_POLL).await;
            }
            bound => return bound,
        }
    }
}

/// Replaces `[::]` with `0.0.0.0` if the kernel has no IPv6.
fn supported(address: SocketAddr) -> SocketAddr {
    let lacks_ipv6 = || {
        Socket::new(Domain::IPV6, Type::STREAM, None)
            .is_err_and(|error| error.raw_os_error() == Some(EAFNOSUPPORT))
    };
    if address.ip() == Ipv6Addr::UNSPECIFIED && lacks_ipv6() {
        (Ipv4Addr::UNSPECIFIED, address.port()).into()
    } else {
        address
    }
}

fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    if address.ip() == Ipv6Addr::UNSPECIFIED {
        // Accept IPv4 explicitly, since the default depends on `net.ipv6.bindv6only`.
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}
