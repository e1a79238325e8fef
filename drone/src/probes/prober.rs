//! Sends the HTTP probes of one backend, and remembers the last result for `holdfast keys show`.

use holdfast_agent::ScanTarget;
use holdfast_api::http::RunOptions;
use hyper::StatusCode;
use parking_lot::Mutex;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const HTTP: &[u8; 5] = b"HTTP/";
/// Length of a response's first line up to the end of its status code: `HTTP/1.1 200`.
const STATUS_BYTES: usize = 12;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeStyle<'a> {
    /// The probe sends the backend's address as `Host`.
    Direct,
    /// The probe sends the headers that a proxy adds to an anonymous visitor's request.
    Visitor { scheme: &'a str, host: &'a str },
}

pub struct ProbeResponse {
    start: [u8; STATUS_BYTES],
    /// The probe's connection, from which the rest of the response can be read.
    pub rest: TcpStream,
}

impl ProbeResponse {
    pub fn is_http(&self) -> bool {
        self.start.starts_with(HTTP)
    }

    pub fn status(&self) -> Option<u16> {
        std::str::from_utf8(self.start.strip_prefix(HTTP)?.last_chunk::<3>()?).ok()?.parse().ok()
    }

    /// Returns true for statuses with which frameworks reject a host name, like Django's 400 and Rails's 403.
    pub fn may_refuse_host(&self) -> bool {
        matches!(self.status(), Some(400 | 403 | 421))
    }
}

#[derive(Debug, Clone)]
pub struct ProbeResult {
    pub at: Instant,
    pub text: String,
    /// Where to look for the backend's listeners, if a readiness probe got no response.
    pub unreached: Option<ScanTarget>,
}

#[derive(Debug)]
pub struct Prober {
    pub backend: String,
    pub address: SocketAddr,
    pub options: RunOptions,
    last: Mutex<Option<ProbeResult>>,
}

impl Prober {
    pub fn new(backend: String, address: SocketAddr, options: RunOptions) -> Self {
        Self { backend, address, options, last: Mutex::default() }
    }

    /// Returns the probe's header sets, to try in turn until the backend accepts the host name. Never empty.
    pub fn styles(&self) -> Vec<ProbeStyle<'_>> {
        let origins = self.options.visitor_origins.iter().filter_map(|origin| origin.split_once("://"));
        let mut styles: Vec<_> = origins.map(|(scheme, host)| ProbeStyle::Visitor { scheme, host }).collect();
        if styles.is_empty() || !self.options.probe_as_visitor {
            styles.insert(0, ProbeStyle::Direct);
        }
        styles
    }

    /// Sends a request, and records the status of the response. The caller records a failure.
    pub async fn send(&self, style: ProbeStyle<'_>, method: &str, path: &str) -> io::Result<ProbeResponse> {
        let mut stream = TcpStream::connect(self.address).await?;
        let headers = self.headers(style, path, stream.local_addr()?.ip());
        stream.write_all(format!("{method} {path} HTTP/1.1\r\n{headers}\r\n").as_bytes()).await?;
        let mut start = [0; STATUS_BYTES];
        stream.read_exact(&mut start).await?;
        let response = ProbeResponse { start, rest: stream };
        let status = response.status().and_then(|status| StatusCode::from_u16(status).ok());
        let status = status.map_or_else(|| "no HTTP/1 status".to_owned(), |status| status.to_string());
        let origin = match style {
            ProbeStyle::Direct => format!("http://{}", self.address),
            ProbeStyle::Visitor { scheme, host } => format!("{scheme}://{host}"),
        };
        self.record(format!("{status} for {method} {origin}{path}"), None);
        Ok(response)
    }

    fn headers(&self, style: ProbeStyle<'_>, path: &str, own_ip: IpAddr) -> String {
        let mut headers = match style {
            ProbeStyle::Direct => vec![("Host", self.address.to_string())],
            ProbeStyle::Visitor { scheme, host } => vec![
                ("Host", host.to_owned()),
                ("Accept", "*/*".to_owned()),
                ("x-forwarded-for", own_ip.to_string()),
                ("x-forwarded-proto", scheme.to_owned()),
                ("x-request-id", format!("probe-{:016x}", rand::random::<u64>())),
                ("x-verified-backend", self.backend.clone()),
                ("x-verified-path", path.split('?').next().unwrap_or(path).to_owned()),
                ("x-verified-secret", String::new()),
                ("x-verified-user-data", "{}".to_owned()),
            ],
        };
        headers.push(("User-Agent", "holdfast-drone".to_owned()));
        headers.extend(self.options.proxy_secret.clone().map(|secret| ("x-verified-proxy-secret", secret)));
        headers.push(("Connection", "close".to_owned()));
        headers.iter().flat_map(|(name, value)| [*name, ": ", value.as_str(), "\r\n"]).collect()
    }

    pub fn record(&self, text: String, unreached: Option<ScanTarget>) {
        *self.last.lock() = Some(ProbeResult { at: Instant::now(), text, unreached });
    }

    pub fn last(&self) -> Option<ProbeResult> {
        self.last.lock().clone()
    }
}

pub fn failure_text(error: &io::Error) -> String {
    match error.kind() {
        ErrorKind::UnexpectedEof => "connection closed without a response".to_owned(),
        kind => kind.to_string(),
    }
}
