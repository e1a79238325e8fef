use super::limits::PROXY_ADDRESSES_MARGIN_MS;
use super::records::{AddressesRecord, CertificateRecord, ProxiesRecord};
use crate::access::AccessReads;
use easy_ext::ext;
use holdfast_tables::codec::decode;
use holdfast_tables::{ReadState, StateError, Table, View, damaged, each_row, row_keys};

#[ext(ProxyReads)]
pub impl<R: ReadState> View<R> {
    /// Returns the addresses of the members, and of the proxies that may still have routes.
    fn addresses(&self, now_ms: u64) -> Result<AddressesRecord, StateError> {
        let mut record: AddressesRecord = self.read(Table::Meta, row_keys::ADDRESSES)?.unwrap_or_default();
        let ids = self.member_ids()?;
        record.controllers.retain(|id, _| ids.members().contains(id));
        let ceiling_ms = self.cluster()?.map_or(0, |cluster| cluster.ceiling_ms());
        let since_ms = now_ms.saturating_sub(ceiling_ms).saturating_sub(PROXY_ADDRESSES_MARGIN_MS);
        for (proxy, at_ms) in std::mem::take(&mut record.proxies) {
            let is_revoked = match &proxy.token {
                Some(digest) => self.access_token(digest)?.is_none(),
                None => false,
            };
            if at_ms >= since_ms && !is_revoked {
                record.proxies.insert(proxy, at_ms);
            }
        }
        Ok(record)
    }

    fn certificate(&self, cluster: &str) -> Result<Option<CertificateRecord>, StateError> {
        self.read(Table::Certificates, cluster.as_bytes())
    }

    fn certificates(&self, limit: usize) -> Result<Vec<(String, CertificateRecord)>, StateError> {
        self.named_rows(Table::Certificates, limit)
    }

    fn proxies(&self) -> Result<Vec<(u64, ProxiesRecord)>, StateError> {
        let mut found = Vec::new();
        each_row(&self.0, Table::Proxies, Vec::new(), None, |key, value| {
            let id = row_keys::split_number(key).ok_or_else(|| damaged("a key of proxies"))?;
            found.push((id, decode(value)?));
            Ok(true)
        })?;
        Ok(found)
    }
}
