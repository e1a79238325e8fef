//! Chooses the certificate of each handshake by SNI.
//!
//! The cluster's certificates are held only in memory, so after a start handshakes wait until they arrive.

mod table;

use holdfast_api::certificates_socket::{
    AcmeChallenges, CertificateReport, CertificateUpdate, FileCertificate,
};
use holdfast_tls::{Bundle, ClientHello, ServerTls, Stream};
use holdfast_types::time::WallTime;
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use table::{CertificateTable, ParsedUpdate};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// How long after its start a proxy waits for a cluster certificate before it serves `--tls-cert`.
const FILE_DELAY: Duration = Duration::from_secs(5);
const PROBLEMS_MAX: usize = 8;

/// The certificates and ACME state of a proxy that serves HTTPS.
pub(crate) struct Certificates {
    pub(crate) file: ServerTls,
    table: watch::Sender<CertificateTable>,
    /// The ACME challenges to serve; `None` while the cluster has ACME off.
    pub(crate) acme: watch::Sender<Option<AcmeChallenges>>,
    pub(crate) port_problems: Mutex<Vec<String>>,
    started: Instant,
}

impl Certificates {
    pub(crate) fn new(file: ServerTls) -> Self {
        Self {
            file,
            table: watch::Sender::new(CertificateTable::default()),
            acme: watch::Sender::new(None),
            port_problems: Mutex::default(),
            started: Instant::now(),
        }
    }

    pub(crate) fn apply(&self, update: CertificateUpdate) {
        let parsed = ParsedUpdate::new(&update);
        self.table.send_modify(|table| table.apply(parsed));
        if *self.acme.borrow() != update.acme {
            self.acme.send_replace(update.acme);
        }
    }

    pub(crate) fn is_loaded(&self) -> bool {
        self.table.borrow().is_loaded
    }

    pub(crate) fn cursor(&self) -> Option<String> {
        self.table.borrow().cursor.clone()
    }

    pub(crate) fn report(&self) -> CertificateReport {
        let file = self.file.bundle().map(|file| FileCertificate {
            names: file.names.clone(),
            not_after_ms: file.not_after_ms,
            fingerprint: file.fingerprint.clone(),
            replaced: table::is_replaced(&file),
        });
        let ports = self.port_problems.lock().clone();
        let table = self.table.borrow();
        let unusable =
            table.unusable.iter().map(|(name, why)| format!("cannot use the certificate of {name}: {why}"));
        let problems = ports.into_iter().chain(unusable).take(PROBLEMS_MAX).collect();
        CertificateReport { file, problems }
    }

    /// Performs the TLS handshake with a client, waiting up to `hold` for the certificates to arrive.
    pub(crate) async fn accept<T: AsyncRead + AsyncWrite + Unpin>(
        &self,
        socket: T,
        hold: Duration,
    ) -> io::Result<Stream<T>> {
        let hello = ClientHello::read(socket).await?;
        let chosen = match hello.host() {
            Some(host) => self.choose(&host, hold).await?,
            None => None,
        };
        self.file.finish(hello, chosen.as_deref()).await
    }

    /// Chooses the certificate for `host`. `None` means the `--tls-cert` file.
    async fn choose(&self, host: &str, hold: Duration) -> io::Result<Option<Arc<Bundle>>> {
        let file = self.file.bundle();
        let now_ms = WallTime::now().wall_ms();
        let unexpired = |table: &CertificateTable, file: Option<&Arc<Bundle>>| {
            table.candidates(host, file).find(|bundle| now_ms <= bundle.not_after_ms).cloned()
        };
        if !self.is_loaded() {
            let until = Instant::now() + hold;
            self.wait(until.min(self.started + FILE_DELAY), |table| unexpired(table, None).is_some()).await;
            let is_known = self.wait(until, |table| unexpired(table, file.as_ref()).is_some()).await;
            // If the wait timed out, fail the handshake rather than serve a `--tls-cert` certificate for
            // another host. If it covers this host, finish the handshake, so that the client can get a 503.
            if !is_known && file.as_ref().is_some_and(|file| !file.covers(host)) {
                return Err(io::Error::other("no controller has sent the certificates yet"));
            }
        }
        let table = self.table.borrow();
        // If all certificates seem expired, use the first anyway, since this machine's clock may be wrong.
        let chosen = unexpired(&table, file.as_ref())
            .or_else(|| table.candidates(host, file.as_ref()).next().cloned());
        Ok(chosen)
    }

    /// Waits until the table is loaded or satisfies `has_enough`. Returns false on timeout.
    async fn wait(&self, until: Instant, has_enough: impl Fn(&CertificateTable) -> bool) -> bool {
        let mut changes = self.table.subscribe();
        timeout_at(until, changes.wait_for(move |table| table.is_loaded || has_enough(table))).await.is_ok()
    }
}
