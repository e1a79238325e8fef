//! The certificates that proxies serve: their status for listings and the health check, and the names that
//! the cluster itself needs.

pub mod cluster_names;

use holdfast_api::certificates::{CertificateInfo, CertificateSource, CertificateState};
use holdfast_state::certificates::{CertificateReads, TlsName, TlsSettings, Validity, covering_wildcard};
use holdfast_tables::{ReadState, StateError, View};

pub struct CertificateReader<'a, R: ReadState> {
    view: &'a View<R>,
    pub settings: TlsSettings,
    /// The leader's wall clock.
    pub now_ms: u64,
}

impl<'a, R: ReadState> CertificateReader<'a, R> {
    pub fn new(view: &'a View<R>, cluster_time_ms: u64) -> Result<Self, StateError> {
        Ok(Self { view, settings: view.tls_settings()?, now_ms: view.leader_wall_ms(cluster_time_ms)? })
    }

    /// Returns the certificate status of `name`. Unless an operator supplied a valid certificate for it,
    /// returns `None` if proxies no longer serve the name or an operator's wildcard certificate covers it.
    pub fn info(&self, name: &str, record: &TlsName) -> Result<Option<CertificateInfo>, StateError> {
        let own = self.describe(name, CertificateSource::Own, record.own);
        if own.state == CertificateState::Valid {
            return self.with_successor(own, record.own.map_or(0, Validity::succession_ms)).map(Some);
        }
        let above = self.view.tls_name(&covering_wildcard(name))?.and_then(|wildcard| wildcard.own);
        if record.retired_at_ms.is_some() || above.is_some_and(|own| own.not_after_ms > self.now_ms) {
            return Ok(None);
        }
        let TlsName { issued, progress, .. } = record;
        let mut info = self.describe(name, CertificateSource::Acme, issued.as_ref().map(|it| it.validity));
        if !self.view.is_ordered(&self.settings, name)? {
            return Ok([own, info]
                .into_iter()
                .filter(|it| it.expires_at.is_some())
                .max_by_key(|it| it.expires_at));
        }
        info.dns_problem.clone_from(&record.dns_problem);
        info.reason = progress.failure.as_ref().map(|failure| failure.reason.clone());
        if info.reason.is_some() && info.state != CertificateState::Expired {
            info.state = CertificateState::Failing;
        }
        info.next_attempt_at = Some(match issued {
            Some(issued) if info.reason.is_none() && issued.directory == progress.directory => {
                issued.renew_at_ms
            }
            _ => progress.next_at_ms,
        });
        Ok(Some(info))
    }

    /// Adds to `own`, a certificate that an operator supplied, the status of the ACME order to replace it.
    fn with_successor(
        &self,
        mut own: CertificateInfo,
        succession_ms: u64,
    ) -> Result<CertificateInfo, StateError> {
        for name in [own.name.clone(), covering_wildcard(&own.name)] {
            if self.view.is_ordered(&self.settings, &name)?
                && let Some(TlsName { issued, progress, indexed_at_ms, .. }) = self.view.tls_name(&name)?
            {
                let planned_ms = issued.map_or(0, |issued| issued.renew_at_ms).max(indexed_at_ms);
                own.next_attempt_at = Some(planned_ms.max(succession_ms));
                // Report a failure to order the replacement certificate only once the replacement is due.
                if let Some(failure) = progress.failure
                    && succession_ms <= self.now_ms
                {
                    own.state = CertificateState::Failing;
                    own.reason = Some(failure.reason);
                }
                break;
            }
        }
        Ok(own)
    }

    /// Returns the certificate that proxies serve for `host`, or else the pending certificate.
    pub fn covering(&self, host: &str) -> Result<Option<CertificateInfo>, StateError> {
        let mut found = Vec::new();
        for name in [host, &covering_wildcard(host)] {
            match self.view.tls_name(name)? {
                Some(record) => found.extend(self.info(name, &record)?),
                // Ordering was just enabled, so the name has no record yet.
                None if self.view.is_ordered(&self.settings, name)? => {
                    found.push(self.describe(name, CertificateSource::Acme, None));
                }
                None => {}
            }
        }
        let is_unusable = |info: &CertificateInfo| info.expires_at.is_none_or(|at_ms| at_ms <= self.now_ms);
        Ok(found
            .into_iter()
            .min_by_key(|info| (is_unusable(info), is_unusable(info) && info.reason.is_none())))
    }

    fn describe(&self, name: &str, source: CertificateSource, validity: Option<Validity>) -> CertificateInfo {
        let state = match validity {
            None => CertificateState::Pending,
            Some(validity) if validity.not_after_ms > self.now_ms => CertificateState::Valid,
            Some(_) => CertificateState::Expired,
        };
        let (valid_from, expires_at) = validity.map(|it| (it.not_before_ms, it.not_after_ms)).unzip();
        CertificateInfo { name: name.to_owned(), source, state, valid_from, expires_at, ..Default::default() }
    }
}
