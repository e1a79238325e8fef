//! Keeps one client from taking all slots. A client is identified by its access token, or by its address.

use crate::error::Failure;
use holdfast_api::ApiErrorKind;
use holdfast_files::{Share, Shares};
use std::fmt;
use std::net::IpAddr;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Client {
    /// An access token, by name.
    AccessToken(String),
    Address(IpAddr),
    /// A client's use of the named drone, for limits that apply per drone.
    On(String, Box<Self>),
}

impl Client {
    /// Identifies a client by address. IPv6 addresses are grouped by /64, which one machine can own.
    pub fn at(address: IpAddr) -> Self {
        Self::Address(match address.to_canonical() {
            IpAddr::V6(v6) => IpAddr::V6((u128::from(v6) >> 64 << 64).into()),
            v4 => v4,
        })
    }
}

impl fmt::Display for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AccessToken(name) => write!(f, "the access token {name:?}"),
            Self::Address(address) => write!(f, "the address {address}"),
            Self::On(drone, client) => write!(f, "on {drone}, {client}"),
        }
    }
}

#[derive(Debug, Clone)]
pub struct ClientLimit {
    shares: Shares<Client>,
    max: usize,
    /// Text for the error message: what kind of request is counted, and where the limit comes from.
    kind: (&'static str, &'static str),
}

pub type ClientSlot = Share<Client>;

impl ClientLimit {
    pub fn new(max: usize, kind: (&'static str, &'static str)) -> Self {
        Self { shares: Shares::fixed(usize::MAX, max), max, kind }
    }

    /// Takes a slot for each of `clients`. Fails with `Overloaded` if any is at its limit.
    pub fn begin(&self, clients: impl IntoIterator<Item = Client>) -> Result<Vec<ClientSlot>, Failure> {
        clients.into_iter().map(|client| self.take(client)).collect()
    }

    fn take(&self, client: Client) -> Result<ClientSlot, Failure> {
        self.shares.try_acquire(client.clone(), 1).ok_or_else(|| {
            let Self { max, kind: (what, limit), .. } = self;
            let message = format!(
                "{client} has {max} {what} at this controller, which is the limit ({limit}); try again when some have ended"
            );
            Failure::new(ApiErrorKind::Overloaded, message)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_at_its_limit_stops_no_other_and_leaves_nothing_behind() {
        let connects = ClientLimit::new(2, ("connects", "--flag"));
        let address = |text: &str| Client::at(text.parse().unwrap());
        let begin = |client| connects.begin([client]);
        let first = begin(address("10.0.0.1")).unwrap();
        let _second = begin(address("::ffff:10.0.0.1")).unwrap();
        let refused = begin(address("10.0.0.1")).unwrap_err();
        assert_eq!((refused.kind, refused.status().as_u16()), (ApiErrorKind::Overloaded, 503));
        assert!(refused.message.contains("the address 10.0.0.1 has 2 connects"), "{}", refused.message);
        let on = |drone: &str| Client::On(drone.to_owned(), Box::new(address("10.0.0.1")));
        assert_eq!(on("dr-a").to_string(), "on dr-a, the address 10.0.0.1");
        assert!(begin(on("dr-a")).is_ok());
        let others = [begin(address("10.0.0.2")), begin(Client::AccessToken("ci".into()))];
        assert!(others.iter().all(Result::is_ok));
        drop((first, others));
        assert!(begin(address("10.0.0.1")).is_ok());
        assert!(connects.begin([address("10.0.0.2"), address("10.0.0.2")]).is_ok());
        assert_eq!(address("2001:db8::1"), address("2001:db8::ffff:2"));
        assert_ne!(address("2001:db8:0:1::1"), address("2001:db8::1"));
    }
}
