//! Recognises the connections of the user who runs this process.

use crate::diag::SocketDiag;
use nix::unistd::geteuid;
use socket2::{SockAddr, SockRef};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd;

/// Returns true if the other end of `stream` is on loopback, is still open, and belongs to this process's user, to the
/// user who started it with `sudo`, or to root.
pub fn is_from_owner(stream: &impl AsFd) -> bool {
    let is_sudo_user = |uid: u32| std::env::var("SUDO_UID").is_ok_and(|sudo| sudo.parse() == Ok(uid));
    peer_uid(&SockRef::from(stream))
        .is_some_and(|uid| uid == 0 || uid == geteuid().as_raw() || is_sudo_user(uid))
}

/// Checks that the kernel reports socket owners. Without that, [`is_from_owner`] refuses everyone.
pub fn check_owners_are_known() -> io::Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let _client = TcpStream::connect(listener.local_addr()?)?;
    if is_from_owner(&listener.accept()?.0) {
        return Ok(());
    }
    Err(io::Error::other("the kernel does not tell who owns a connection (modprobe tcp_diag)"))
}

fn peer_uid(socket: &SockRef<'_>) -> Option<u32> {
    let canonical = |address: io::Result<SockAddr>| {
        let address = address.ok()?.as_socket()?;
        Some(SocketAddr::new(address.ip().to_canonical(), address.port()))
    };
    let peer = canonical(socket.peer_addr()).filter(|peer| peer.ip().is_loopback())?;
    let uid = SocketDiag::open(None).ok()?.owner(peer, canonical(socket.local_addr())?)?;
    // Check again that the connection is alive. If it was reset before the query above, another user's socket
    // may have taken its addresses, and `uid` would be that user's.
    socket.peer_addr().is_ok().then_some(uid)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Shutdown;

    #[test]
    fn a_connection_has_an_owner_until_its_client_closes_it() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (accepted, _) = listener.accept().unwrap();
        assert!(is_from_owner(&accepted));
        client.shutdown(Shutdown::Write).unwrap();
        assert!(is_from_owner(&accepted));
        drop(client);
        assert!(!is_from_owner(&accepted));
    }

    #[test]
    fn a_listener_is_not_taken_for_the_end_of_a_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        assert_eq!(SocketDiag::open(None).unwrap().owner(address, "127.0.0.1:1".parse().unwrap()), None);
    }
}
