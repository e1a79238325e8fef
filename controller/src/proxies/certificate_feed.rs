//! Sends a proxy the cluster's certificates, and then their changes.

use crate::app::App;
use crate::fleet::connected_proxies::ProxyCertificates;
use crate::wakeups::Topic;
use crate::websocket::{End, json_frame};
use axum::extract::ws::Message;
use holdfast_api::certificates_socket::{
    AcmeChallenges, CertificateUpdate, ChallengeZone, NamedCertificates,
};
use holdfast_api::proxy::MessageToProxy;
use holdfast_state::certificates::{CertificateReads, TlsPems, TlsSettings};
use holdfast_state::proxies::ProxyReads;
use holdfast_tables::{ReadState, StateError, View};
use std::time::Instant;
use tokio::sync::{mpsc, watch};

const NAMES_PER_UPDATE_MAX: usize = 64;
/// Soft limit on the size of the certificates in one update.
const UPDATE_BYTES: usize = 128 * 1024;

struct FeedPosition {
    /// The cluster that `revision` belongs to. A restored cluster has a new id, and reuses revision numbers.
    cluster_id: String,
    /// The last revision sent, or `None` if the proxy needs a full listing.
    revision: Option<u64>,
    /// The last update sent, without its list of certificates.
    last: Option<CertificateUpdate>,
}

fn challenges<R: ReadState>(
    view: &View<R>,
    settings: &TlsSettings,
) -> Result<Option<AcmeChallenges>, StateError> {
    let Some(acme) = &settings.acme else { return Ok(None) };
    let mut zones = Vec::new();
    for name in &acme.names {
        let Some(domain) = name.strip_prefix("*.") else { continue };
        let ours = view.tls_name(name)?.and_then(|record| record.progress.order?.txt_value);
        let planes = view.certificate(domain)?.and_then(|record| record.txt_value);
        zones
            .push(ChallengeZone { domain: domain.to_owned(), txt: ours.into_iter().chain(planes).collect() });
    }
    Ok(Some(AcmeChallenges { thumbprint: settings.account.as_ref().map(|it| it.thumbprint.clone()), zones }))
}

impl FeedPosition {
    fn resume<R: ReadState>(view: &View<R>, cursor: Option<&str>) -> Result<Self, StateError> {
        let cluster_id = view.cluster()?.map(|cluster| cluster.cluster_id).unwrap_or_default();
        let settings = view.tls_settings()?;
        let revision = cursor
            .and_then(|cursor| cursor.strip_prefix(&format!("{cluster_id}/"))?.parse::<u64>().ok())
            .filter(|revision| (settings.forgotten_revision..=settings.revision).contains(revision));
        Ok(Self { cluster_id, revision, last: None })
    }

    /// Returns the next update, or `None` if the proxy is up to date.
    fn advance<R: ReadState>(&mut self, view: &View<R>) -> Result<Option<CertificateUpdate>, StateError> {
        let settings = view.tls_settings()?;
        let restarts = self.revision.is_none();
        let mut revision = self.revision.unwrap_or(0);
        let mut names = Vec::new();
        let mut bytes = 0;
        let mut rows = Vec::new();
        // Send the certificates of the cluster's own names first, since all key URLs depend on them.
        if restarts && let Some(acme) = &settings.acme {
            for name in &acme.names {
                if let Some((_, pems)) = view.tls_name_with_pems(name)?.filter(|(it, _)| it.revision > 0) {
                    rows.push((0, pems));
                }
            }
        }
        rows.extend(view.tls_changes(revision, NAMES_PER_UPDATE_MAX)?);
        rows.truncate(NAMES_PER_UPDATE_MAX);
        for (at, TlsPems { name, own, issued, is_retired }) in rows {
            let (own, issued) = if is_retired { (None, None) } else { (own, issued) };
            bytes += own.iter().chain(&issued).map(|pem| pem.expose().len()).sum::<usize>();
            names.push(NamedCertificates { name, own, issued });
            revision = at;
            if bytes >= UPDATE_BYTES {
                break;
            }
        }
        // If no certificate changed, advance to the latest revision. The skipped ones concern deleted names.
        if names.is_empty() {
            revision = revision.max(settings.revision);
        }
        self.revision = Some(revision);
        let cursor = (revision >= settings.revision).then(|| format!("{}/{revision}", self.cluster_id));
        let head = CertificateUpdate { acme: challenges(view, &settings)?, cursor, ..Default::default() };
        if names.is_empty() && self.last.as_ref() == Some(&head) {
            return Ok(None);
        }
        self.last = Some(head.clone());
        Ok(Some(CertificateUpdate { restarts, names, ..head }))
    }
}

/// Sends certificate updates to a proxy, one at a time. The session clears `behind_since` on each ack.
pub async fn run(
    app: &App,
    cursor: Option<String>,
    status: watch::Sender<ProxyCertificates>,
    out: mpsc::Sender<Message>,
) -> Result<!, End> {
    status.send_modify(|status| status.is_fed = true);
    let mut responses = status.subscribe();
    let mut changes = app.wakeups.subscribe(Topic::Tls);
    // Catch up first, or a lagging replica could roll back the proxy's certificates.
    app.read_when_possible().await?;
    let mut position = FeedPosition::resume(&app.store.local().view, cursor.as_deref())?;
    loop {
        let update = position.advance(&app.store.local().view)?;
        let Some(update) = update else {
            changes.changed().await;
            continue;
        };
        let frame = json_frame(&MessageToProxy::Certificates(update))?;
        status.send_modify(|status| status.behind_since = Some(Instant::now()));
        out.send(frame).await.map_err(|_| End::Gone)?;
        responses
            .wait_for(|status| status.behind_since.is_none())
            .await
            .map_err(End::try_other_controller)?;
    }
}
