//! Requests and responses of `netlink(7)`.

use super::errors::IoResultExt;
use parking_lot::Mutex;
use socket2::{Socket, Type};
use std::io::{self, Read};
use std::net::IpAddr;

pub const ACK: i32 = libc::NLM_F_ACK;
pub const CREATE: i32 = ACK | libc::NLM_F_CREATE | libc::NLM_F_EXCL;
pub const REPLACE: i32 = ACK | libc::NLM_F_CREATE | libc::NLM_F_REPLACE;
pub const DUMP: i32 = libc::NLM_F_DUMP;

const HEADER_BYTES: usize = 16;
const ATTRIBUTE_HEADER_BYTES: usize = 4;
/// The largest datagram that the kernel sends.
const DATAGRAM_BYTES_MAX: usize = 32 * 1024;
/// How many times a dump is attempted if concurrent changes interrupt it.
const DUMP_ATTEMPTS_MAX: usize = 100;

/// The body of a request or of a nested attribute: an optional C struct, and then attributes.
#[derive(Debug, Default)]
pub struct Body(pub Vec<u8>);

impl Body {
    pub fn bytes(mut self, kind: u16, value: &[u8]) -> Self {
        self.0.extend_from_slice(&((ATTRIBUTE_HEADER_BYTES + value.len()) as u16).to_ne_bytes());
        self.0.extend_from_slice(&kind.to_ne_bytes());
        self.0.extend_from_slice(value);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
        self
    }

    pub fn number(self, kind: u16, value: u32) -> Self {
        self.bytes(kind, &value.to_ne_bytes())
    }

    pub fn text(self, kind: u16, value: &str) -> Self {
        self.bytes(kind, &[value.as_bytes(), &[0]].concat())
    }

    pub fn ip(self, kind: u16, value: IpAddr) -> Self {
        self.bytes(kind, &octets(value))
    }

    pub fn nested(self, kind: u16, value: Self) -> Self {
        self.bytes(kind | libc::NLA_F_NESTED as u16, &value.0)
    }
}

pub fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

/// The attributes of a response, or the value of one of them.
#[derive(Debug, Clone, Copy)]
pub struct Value<'a>(pub &'a [u8]);

impl Value<'_> {
    pub fn skip(self, bytes: usize) -> Option<Self> {
        self.0.get(bytes..).map(Self)
    }

    pub fn attributes(mut self) -> impl Iterator<Item = (u16, Self)> {
        std::iter::from_fn(move || {
            let length = usize::from(self.short()?);
            let kind = self.skip(2)?.short()? & libc::NLA_TYPE_MASK as u16;
            let value = Self(self.0.get(ATTRIBUTE_HEADER_BYTES..length)?);
            self = self.skip(length.next_multiple_of(4)).unwrap_or(Self(&[]));
            Some((kind, value))
        })
    }

    pub fn attribute(self, wanted: u16) -> Option<Self> {
        self.attributes().find_map(|(kind, value)| (kind == wanted).then_some(value))
    }

    pub fn short(self) -> Option<u16> {
        Some(u16::from_ne_bytes(*self.0.first_chunk()?))
    }

    pub fn number(self) -> Option<u32> {
        Some(u32::from_ne_bytes(*self.0.first_chunk()?))
    }

    pub fn text(self) -> String {
        String::from_utf8_lossy(self.0).trim_end_matches('\0').to_owned()
    }

    pub fn ip(self) -> Option<IpAddr> {
        let v4 = <[u8; 4]>::try_from(self.0).map(IpAddr::from);
        v4.or_else(|_| <[u8; 16]>::try_from(self.0).map(IpAddr::from)).ok()
    }
}

pub fn request(kind: u16, flags: i32, body: Body) -> Vec<u8> {
    let length = (HEADER_BYTES + body.0.len()) as u32;
    let flags = (flags | libc::NLM_F_REQUEST) as u16;
    let sequence_and_port = [0; 8];
    [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &sequence_and_port, &body.0]
        .concat()
}

struct Response<'a> {
    kind: i32,
    flags: i32,
    body: Value<'a>,
}

fn responses(mut datagram: Value<'_>) -> impl Iterator<Item = Response<'_>> {
    std::iter::from_fn(move || {
        let length = datagram.number()? as usize;
        let response = Response {
            kind: datagram.skip(4)?.short()?.into(),
            flags: datagram.skip(6)?.short()?.into(),
            body: Value(datagram.0.get(HEADER_BYTES..length)?),
        };
        datagram = datagram.skip(length.next_multiple_of(4)).unwrap_or(Value(&[]));
        Some(response)
    })
}

#[derive(Debug)]
pub struct Netlink(Mutex<Socket>);

impl Netlink {
    pub fn open(protocol: i32) -> io::Result<Self> {
        // Reads never need to block, because the kernel responds within our own system calls.
        let socket = Socket::new(libc::AF_NETLINK.into(), Type::DGRAM, Some(protocol.into()))
            .cannot("open a netlink socket")?;
        socket.set_nonblocking(true)?;
        Ok(Self(Mutex::new(socket)))
    }

    pub fn change(&self, request: &[u8]) -> io::Result<()> {
        self.query(request, |_| Some(())).map(drop)
    }

    /// Sends `request`, and returns the responses that `parse` accepts.
    pub fn query<T>(&self, request: &[u8], parse: impl Fn(Value) -> Option<T>) -> io::Result<Vec<T>> {
        let mut socket = self.0.lock();
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        for _ in 0..DUMP_ATTEMPTS_MAX {
            socket.send(request)?;
            let mut items = Vec::new();
            let mut flags = 0;
            let mut code = 0;
            // Drain the socket even after an error, so that the next request finds it empty.
            while let Some(length) = socket.read(&mut buffer).tolerate(libc::EAGAIN)? {
                for response in responses(Value(&buffer[..length])) {
                    flags |= response.flags;
                    if matches!(response.kind, libc::NLMSG_ERROR | libc::NLMSG_DONE) {
                        code = code.min(response.body.number().unwrap_or(0).cast_signed());
                    } else {
                        items.extend(parse(response.body));
                    }
                }
            }
            if code < 0 {
                return Err(io::Error::from_raw_os_error(code.saturating_neg()));
            }
            if flags & libc::NLM_F_DUMP_INTR == 0 {
                return Ok(items);
            }
        }
        Err(io::Error::other("the kernel's list kept changing while it was read"))
    }
}
