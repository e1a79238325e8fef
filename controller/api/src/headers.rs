//! Hop-by-hop headers, which no proxy forwards, and the media type that keeps a quiet connection open.

use http::header::{self, HeaderMap, HeaderName};

/// The `Accept` value that requests a backend's output with [`OUTPUT_KEEP_ALIVE`] bytes while it is idle.
pub const OUTPUT_WITH_KEEP_ALIVES: &str = "application/vnd.holdfast.output";
/// Sent while a backend is quiet, so that proxies keep the connection open. It never occurs in UTF-8 output.
pub const OUTPUT_KEEP_ALIVE: u8 = 0xff;

/// The standard hop-by-hop headers. The `Connection` header can name more.
const OF_CONNECTION: [HeaderName; 9] = [
    header::CONNECTION,
    header::PROXY_AUTHENTICATE,
    header::PROXY_AUTHORIZATION,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
];

/// Returns the options listed in the `Connection` header, in lower case.
pub fn connection_options(headers: &HeaderMap) -> impl Iterator<Item = String> {
    let values = headers.get_all(header::CONNECTION).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(|option| option.trim().to_ascii_lowercase())
}

/// Removes all hop-by-hop headers.
pub fn remove_connection_headers(headers: &mut HeaderMap) {
    let named: Vec<String> = connection_options(headers).collect();
    for name in named {
        headers.remove(name);
    }
    for name in OF_CONNECTION {
        headers.remove(name);
    }
}
