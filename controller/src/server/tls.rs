//! The TLS flags for the HTTP API and for peers, and the API's TLS handshake.

use crate::secrets::ids;
use crate::server::client_stream::Socket;
use clap::Args;
use holdfast_api::credentials::TLS_ONLY_HEADER;
use holdfast_api::limits::BODY_BYTES_MAX;
use holdfast_api::{ApiError, ApiErrorKind, FieldError};
use holdfast_tls::{PeerFiles, PeerTls, Reload, ServerFiles, ServerTls, Stream, TlsError};
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const PROTOCOLS: &[&[u8]] = &[b"http/1.1"];

/// The flags for TLS.
#[derive(Debug, Clone, Default, Args)]
pub struct TlsFlags {
    /// PEM file with the certificate of the HTTP API and its intermediates; if set, --listen accepts only HTTPS
    #[arg(long, value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// PEM file with the private key of --tls-cert
    #[arg(long, value_name = "FILE")]
    tls_key: Option<PathBuf>,
    /// PEM file with a CA; if set, clients of the HTTP API must present a certificate issued by it
    #[arg(long, value_name = "FILE")]
    client_ca: Option<PathBuf>,
    /// PEM file with the certificate that this controller presents to its peers; if set, they must use TLS too
    #[arg(long, value_name = "FILE")]
    peer_tls_cert: Option<PathBuf>,
    /// PEM file with the private key of --peer-tls-cert
    #[arg(long, value_name = "FILE")]
    peer_tls_key: Option<PathBuf>,
    /// PEM file with the CA that issued the certificates of all controllers
    #[arg(long, value_name = "FILE")]
    peer_ca: Option<PathBuf>,
}

/// The TLS configuration. A `None` field means plain TCP.
#[derive(Debug, Clone, Default)]
pub struct Tls {
    pub api: Option<ServerTls>,
    /// The API's TLS settings, but without asking for client certificates. Set only with `--client-ca`.
    without_client_ca: Option<ServerTls>,
    pub peers: Option<PeerTls>,
}

impl Tls {
    /// Returns the TLS configuration for `--pub-listen`, which does not ask for client certificates.
    pub fn public(&self) -> Option<ServerTls> {
        self.without_client_ca.clone().or_else(|| self.api.clone())
    }

    /// Returns all certificates, for reloading by [`holdfast_tls::keep_fresh`].
    pub fn certificates(&self) -> Vec<Arc<dyn Reload>> {
        let api = self.api.iter().chain(&self.without_client_ca).map(ServerTls::certificates);
        api.chain(self.peers.iter().map(PeerTls::certificates)).collect()
    }

    /// Returns each certificate file's expiry, as Unix time in seconds.
    pub fn expiries(&self) -> BTreeMap<String, u64> {
        let expiry = |certificate: &Arc<dyn Reload>| {
            let (file, expiry) = certificate.expiry();
            let since = expiry?.duration_since(SystemTime::UNIX_EPOCH).ok()?;
            Some((file.display().to_string(), since.as_secs()))
        };
        self.certificates().iter().filter_map(expiry).collect()
    }
}

impl TlsFlags {
    pub fn settle(self) -> Result<Tls, FieldError> {
        let unusable =
            |field| move |error: TlsError| FieldError::new(field, format!("is not usable: {error}"));
        let load = |files| ServerTls::load(files, PROTOCOLS).map_err(unusable("tls-cert"));
        let (api, without_client_ca) = match (self.tls_cert, self.tls_key) {
            (Some(certificate), Some(key)) => {
                let files = ServerFiles { certificate, key, client_ca: self.client_ca };
                let public = ServerFiles { client_ca: None, ..files.clone() };
                let public = files.client_ca.is_some().then(|| load(public)).transpose()?;
                (Some(load(files)?), public)
            }
            (None, None) if self.client_ca.is_none() => (None, None),
            (certificate, key) => {
                let given = [("tls-cert", certificate.is_some()), ("tls-key", key.is_some())];
                let with = if self.client_ca.is_some() { "client-ca" } else { "the other of the two" };
                return Err(missing(&given, with));
            }
        };
        let peers = match (self.peer_tls_cert, self.peer_tls_key, self.peer_ca) {
            (Some(certificate), Some(key), Some(ca)) => {
                let files = PeerFiles { certificate, key, ca };
                Some(PeerTls::load(files).map_err(unusable("peer-tls-cert"))?)
            }
            (None, None, None) => None,
            (certificate, key, ca) => {
                let given = [
                    ("peer-tls-cert", certificate.is_some()),
                    ("peer-tls-key", key.is_some()),
                    ("peer-ca", ca.is_some()),
                ];
                return Err(missing(&given, "the others of the three"));
            }
        };
        Ok(Tls { api, without_client_ca, peers })
    }
}

fn missing(given: &[(&'static str, bool)], with: &str) -> FieldError {
    let missing = given.iter().find(|(_, is_given)| !is_given).map_or("tls-cert", |(flag, _)| flag);
    FieldError::new(missing, format!("must be given together with {with}"))
}

/// Runs the TLS handshake with an API client. A plain HTTP request gets an explanatory HTTP error.
pub(crate) async fn accept(tls: &ServerTls, mut socket: Socket) -> io::Result<Stream<Socket>> {
    if !socket.peek().await?.is_ascii_uppercase() {
        return tls.accept(socket).await;
    }
    // Respond with `NoLeader`, so that clients try the next controller while TLS is being rolled out. Drones,
    // proxies and the Rust client also read `TLS_ONLY_HEADER`, and retry this controller with TLS.
    let message = "this controller accepts only TLS: use https:// in its URL".to_owned();
    let body =
        serde_json::to_string(&ApiError { id: ids::error_id(), kind: ApiErrorKind::NoLeader, message })?;
    let head = "HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\ncontent-type: application/json";
    let response =
        format!("{head}\r\n{TLS_ONLY_HEADER}: true\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    socket.write_all(response.as_bytes()).await?;
    // Drain the request, or closing would reset the connection and could lose the response.
    tokio::io::copy(&mut socket.take(BODY_BYTES_MAX as u64), &mut tokio::io::sink()).await?;
    Err(io::Error::other("it connects without TLS"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Debug, Parser)]
    struct Program {
        #[command(flatten)]
        tls: TlsFlags,
    }

    #[test]
    fn an_error_names_the_flag_that_is_missing_or_the_file() {
        for (flags, message) in [
            (&["--tls-cert=c"][..], "tls-key must be given together with the other of the two"),
            (&["--tls-key=k"], "tls-cert must be given together"),
            (&["--client-ca=a"], "tls-cert must be given together with client-ca"),
            (&["--peer-tls-cert=c", "--peer-ca=a"], "peer-tls-key must be given together with the others"),
            (&["--peer-ca=a"], "peer-tls-cert must be given"),
            (&["--peer-tls-cert=c", "--peer-tls-key=k"], "peer-ca must be given"),
            (&["--tls-cert=/no/c", "--tls-key=/no/k"], "tls-cert is not usable: /no/c: No such file"),
            (
                &["--peer-tls-cert=/no/c", "--peer-tls-key=/no/k", "--peer-ca=/no/a"],
                "peer-tls-cert is not usable: /no/a: No such file",
            ),
        ] {
            let flags = Program::parse_from(["program"].iter().chain(flags)).tls;
            let error = flags.settle().unwrap_err().to_string();
            assert!(error.contains(message), "{error}");
        }
        assert!(TlsFlags::default().settle().unwrap().certificates().is_empty());
    }
}
