//! Reads of access tokens.

use super::limits::ACCESS_TOKENS_MAX;
use super::records::AccessTokenRecord;
use easy_ext::ext;
use holdfast_tables::{ReadState, StateError, Table, View, row_keys, text};

#[ext(AccessReads)]
pub impl<R: ReadState> View<R> {
    /// Whether the removal of a machine revoked the access token with this digest, but not its key URLs.
    fn is_retired_issuer(&self, digest: &str) -> Result<bool, StateError> {
        Ok(self.0.get(Table::RetiredIssuers, digest.as_bytes())?.is_some())
    }

    /// Whether an access token, or a retired one, has this [`crate::access::issuer_id`].
    fn has_issuer(&self, issuer: &str) -> Result<bool, StateError> {
        for table in [Table::AccessTokens, Table::RetiredIssuers] {
            let next = self.0.scan(table, issuer.as_bytes(), None, 1)?;
            if next.iter().any(|(digest, _)| digest.starts_with(issuer.as_bytes())) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The rows of the retired tokens of all machines that had this name.
    fn retired_issuers_of(&self, machine: &str) -> Result<Vec<Vec<u8>>, StateError> {
        let rows = self.0.scan(Table::RetiredIssuers, &[], None, ACCESS_TOKENS_MAX)?.into_iter();
        Ok(rows.filter(|(_, name)| name == machine.as_bytes()).map(|(digest, _)| digest).collect())
    }

    /// The access token whose secret has this hash. The caller must check `expires_at_ms` by cluster time.
    fn access_token(&self, digest: &str) -> Result<Option<AccessTokenRecord>, StateError> {
        self.read(Table::AccessTokens, digest.as_bytes())
    }

    /// All access tokens, with the hashes of their secrets.
    fn access_tokens(&self) -> Result<Vec<(String, AccessTokenRecord)>, StateError> {
        self.named_rows(Table::AccessTokens, ACCESS_TOKENS_MAX)
    }

    /// The number of access tokens, once they are indexed by name.
    fn indexed_access_tokens(&self) -> Result<Option<u64>, StateError> {
        self.number(Table::Meta, row_keys::ACCESS_TOKEN_COUNT, "the number of access tokens")
    }

    /// The access token of that name, with the hash of its secret.
    fn access_token_named(&self, name: &str) -> Result<Option<(String, AccessTokenRecord)>, StateError> {
        if self.indexed_access_tokens()?.is_none() {
            return Ok(self.access_tokens()?.into_iter().find(|(_, token)| token.name == name));
        }
        let Some(digest) = self.0.get(Table::AccessTokenNames, name.as_bytes())? else { return Ok(None) };
        let digest = text(digest)?;
        Ok(self.access_token(&digest)?.map(|token| (digest, token)))
    }
}
