use super::limits::ACCESS_TOKENS_MAX;
use super::records::AccessTokenRecord;
use easy_ext::ext;
use holdfast_tables::{ConsistentState, ReadState, StateError, Table, View, row_keys, text};

#[ext(AccessReads)]
pub impl<R: ReadState> View<R> {
    /// Returns true if removing a machine revoked the access token `digest` but left its key URLs valid.
    fn is_retired_issuer(&self, digest: &str) -> Result<bool, StateError> {
        Ok(self.0.get(Table::RetiredIssuers, digest.as_bytes())?.is_some())
    }

    /// Returns true if `issuer` is the [`crate::access::issuer_id`] of a current or retired access token.
    fn has_issuer(&self, issuer: &str) -> Result<bool, StateError> {
        for table in [Table::AccessTokens, Table::RetiredIssuers] {
            let next = self.0.scan(table, issuer.as_bytes(), None, 1)?;
            if next.iter().any(|(digest, _)| digest.starts_with(issuer.as_bytes())) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the hashes of the access tokens that were revoked by removing a machine named `machine`, but
    /// whose key URLs are still valid.
    fn retired_issuers_of(&self, machine: &str) -> Result<Vec<Vec<u8>>, StateError> {
        let rows = self.0.scan(Table::RetiredIssuers, &[], None, ACCESS_TOKENS_MAX)?.into_iter();
        Ok(rows.filter(|(_, name)| name == machine.as_bytes()).map(|(digest, _)| digest).collect())
    }

    /// Looks up an access token by its secret's hash. The caller checks `expires_at_ms` against cluster time.
    fn access_token(&self, digest: &str) -> Result<Option<AccessTokenRecord>, StateError> {
        self.read(Table::AccessTokens, digest.as_bytes())
    }

    fn access_tokens(&self) -> Result<Vec<(String, AccessTokenRecord)>, StateError> {
        self.named_rows(Table::AccessTokens, ACCESS_TOKENS_MAX)
    }

    /// Returns the number of access tokens, or `None` until the index of tokens by name has been built.
    fn indexed_access_tokens(&self) -> Result<Option<u64>, StateError> {
        self.number(Table::Meta, row_keys::ACCESS_TOKEN_COUNT, "the number of access tokens")
    }

    /// Looks up an access token by name, and returns it with the hash of its secret.
    fn access_token_named(&self, name: &str) -> Result<Option<(String, AccessTokenRecord)>, StateError>
    where
        R: ConsistentState,
    {
        if self.indexed_access_tokens()?.is_none() {
            return Ok(self.access_tokens()?.into_iter().find(|(_, token)| token.name == name));
        }
        let Some(digest) = self.0.get(Table::AccessTokenNames, name.as_bytes())? else { return Ok(None) };
        let digest = text(digest)?;
        Ok(self.access_token(&digest)?.map(|token| (digest, token)))
    }
}
