//! Reserves a port for one user's processes, so that no other user can pose as a server that is down.
//!
//! The kernel lets sockets share a port only if all have `SO_REUSEPORT` and the same owner. A reservation is such a socket
//! that does not listen, so clients are refused while no server runs.

use socket2::Socket;
use std::io;
use std::net::{Shutdown, SocketAddr};
use std::os::fd::OwnedFd;
use tokio::net::{TcpListener, TcpSocket};

const BACKLOG: u32 = 1024;

/// Reserves `address` until the result is dropped. Only [`bind`] can take it meanwhile.
pub fn reserve(address: SocketAddr) -> io::Result<OwnedFd> {
    // Bind with a listener, and stop listening below. Listening clears the kernel's per-port flag that would
    // let any socket with `SO_REUSEADDR` bind this port.
    let socket = Socket::from(std::net::TcpListener::bind(address)?);
    socket.set_reuse_address(false)?;
    socket.set_reuse_port(true)?;
    socket.shutdown(Shutdown::Read)?;
    Ok(socket.into())
}

/// Binds an address that is free or [reserved](reserve) for this user, without listening on it.
pub fn bind(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // Set `SO_REUSEADDR`, or an earlier process's lingering connections would block the address.
    socket.set_reuseaddr(true)?;
    // A reserved port can be bound only with `SO_REUSEPORT`. Try without that option first, so that two
    // servers never share a port that is not reserved.
    if socket.bind(address).is_err() {
        socket.set_reuseport(true)?;
        socket.bind(address)?;
    }
    Ok(socket)
}

pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    bind(address)?.listen(BACKLOG)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_port_is_shared_with_a_reservation_but_not_with_another_server() {
        let first = listen("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = first.local_addr().unwrap();
        assert_eq!(listen(address).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        drop(first);

        let _reserved = reserve(address).unwrap();
        for _ in 0..2 {
            assert_eq!(std::net::TcpListener::bind(address).unwrap_err().kind(), io::ErrorKind::AddrInUse);
            assert!(std::net::TcpStream::connect(address).is_err());
            let _server = listen(address).unwrap();
            std::net::TcpStream::connect(address).unwrap();
        }
    }
}
