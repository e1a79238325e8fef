//! Races connections to several addresses ("Happy Eyeballs").

use crate::cache::SYSTEM;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::sleep;

/// The delay between starting one connection attempt and the next, as in RFC 8305.
const STAGGER: Duration = Duration::from_millis(250);

/// Connects to `HOST:PORT`, where the host is a name or an IP address. The caller sets the timeout.
pub async fn connect(address: &str) -> io::Result<TcpStream> {
    if let Ok(address) = address.parse::<SocketAddr>() {
        return TcpStream::connect(address).await;
    }
    let parts = address.rsplit_once(':').and_then(|(name, port)| Some((name, port.parse().ok()?)));
    let invalid = || io::Error::new(io::ErrorKind::InvalidInput, format!("{address:?} is not HOST:PORT"));
    let (name, port) = parts.ok_or_else(invalid)?;
    let mut addresses = SYSTEM.resolve(name).await?;
    addresses.iter_mut().for_each(|address| address.set_port(port));
    let connected = race(alternating(addresses).into_iter().map(TcpStream::connect).collect()).await;
    connected.map_err(|mut errors| errors.pop().unwrap_or_else(invalid))
}

/// Alternates between IPv6 and IPv4, so that a broken family delays the other by one attempt only.
fn alternating(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let mut counts = [0, 0];
    let rank = |address: SocketAddr| {
        let count = &mut counts[usize::from(address.is_ipv4())];
        *count += 1;
        (*count, address)
    };
    let mut ranked: Vec<_> = addresses.into_iter().map(rank).collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, address)| address).collect()
}

/// Starts attempts 250 ms apart, or as soon as one fails. Returns the first success, or all errors in order.
pub async fn race<T, E>(attempts: Vec<impl Future<Output = Result<T, E>>>) -> Result<T, Vec<E>> {
    let (mut waiting, mut running, mut errors) = (attempts.into_iter(), FuturesUnordered::new(), Vec::new());
    loop {
        let number = running.len() + errors.len();
        running.extend(waiting.next().map(|attempt| attempt.map(move |result| (number, result))));
        tokio::select! {
            biased;
            ended = running.next() => match ended {
                Some((_, Ok(success))) => return Ok(success),
                Some((number, Err(error))) => errors.push((number, error)),
                None => break,
            },
            () = sleep(STAGGER), if waiting.len() > 0 => {}
        }
    }
    errors.sort_by_key(|(number, _)| *number);
    Err(errors.into_iter().map(|(_, error)| error).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn after(ms: u64, result: Result<u8, u8>) -> Result<u8, u8> {
        sleep(Duration::from_millis(ms)).await;
        result
    }

    #[tokio::test]
    async fn an_attempt_that_hangs_or_fails_does_not_hide_one_that_works() {
        assert_eq!(race(vec![after(30_000, Ok(1)), after(0, Err(2)), after(0, Ok(3))]).await, Ok(3));
        assert_eq!(race(vec![after(300, Ok(1)), after(30_000, Ok(2))]).await, Ok(1));
        assert_eq!(race(vec![after(300, Err(1)), after(0, Err(2))]).await, Err(vec![1, 2]));
    }

    #[test]
    fn families_take_turns() {
        let parse = |texts: [&str; 4]| texts.map(|text| text.parse::<SocketAddr>().unwrap()).to_vec();
        let given = parse(["[::1]:1", "[::2]:1", "[::3]:1", "127.0.0.1:1"]);
        assert_eq!(alternating(given), parse(["[::1]:1", "127.0.0.1:1", "[::2]:1", "[::3]:1"]));
    }
}
