//! Reads of the revocations of keys' tokens. An `issuer` is always a [`crate::access::issuer_id`].

use super::records::KeyRevocation;
use crate::templates::TemplateReads;
use easy_ext::ext;
use holdfast_tables::{ReadState, StateError, Table, View, row_keys};
use holdfast_types::KeyConfig;

#[ext(RevocationReads)]
pub impl<R: ReadState> View<R> {
    fn key_revocation(&self, row: &[u8]) -> Result<Option<KeyRevocation>, StateError> {
        self.read(Table::KeyRevocations, row)
    }

    /// Returns the log index of the key's last deletion, or 0 once that revocation is swept. Backends with a
    /// lower fencing token belonged to the deleted key.
    fn deleted_at_index(&self, key: &KeyConfig) -> Result<u64, StateError> {
        let row = row_keys::key_revocation(key.as_name(), None, None);
        Ok(self.key_revocation(&row)?.map_or(0, |revocation| revocation.deleted_at_index))
    }

    fn issuer_revocations(&self, issuer: &str) -> Result<u64, StateError> {
        self.count(Table::IssuerRevocations, issuer.as_bytes(), "an issuer's number of revocations")
    }

    /// Returns true if a token for `key` that `issuer` gave to `user` at `issued_index` has been revoked.
    fn is_revoked(
        &self,
        key: &KeyConfig,
        user: Option<&str>,
        issuer: Option<&str>,
        issued_index: u64,
    ) -> Result<bool, StateError> {
        Ok(revocations_of(self, key, user, issuer)?.iter().any(|it| issued_index < it.index))
    }
}

/// Returns the revocations that cover a token, at most four. Looks up no rows if the cluster has none.
fn revocations_of(
    view: &View<impl ReadState>,
    key: &KeyConfig,
    user: Option<&str>,
    issuer: Option<&str>,
) -> Result<Vec<KeyRevocation>, StateError> {
    let counts = view.template_counts()?;
    let mut found = Vec::new();
    let by_admin = (counts.key_revocations > 0).then_some(None);
    let by_issuer = (counts.issuer_revocations > 0 && issuer.is_some()).then_some(issuer);
    for by in by_admin.into_iter().chain(by_issuer) {
        for of in std::iter::once(None).chain(user.map(Some)) {
            let row = row_keys::key_revocation(key.as_name(), of, by);
            found.extend(view.key_revocation(&row)?);
        }
    }
    Ok(found)
}
