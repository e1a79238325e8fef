use super::records::HostRecord;
use easy_ext::ext;
use holdfast_tables::{ReadState, StateError, Table, View, row_keys, text};

#[ext(HostReads)]
pub impl<R: ReadState> View<R> {
    fn host(&self, host: &str) -> Result<Option<HostRecord>, StateError> {
        self.read(Table::Hosts, host.as_bytes())
    }

    fn hosts(&self, after: &str, limit: usize) -> Result<Vec<(String, HostRecord)>, StateError> {
        self.records(Table::Hosts, &row_keys::after(after.into()), None, limit, text)
    }
}
