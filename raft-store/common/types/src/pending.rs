use std::collections::BTreeMap;
use std::ops::Deref;

/// The requests that await a reply, by id. Ids count up from 1 and are never reused, so a late reply matches
/// no later request. The caller must limit the size. Derefs to a map that lists the oldest request first.
#[derive(Debug)]
pub struct PendingRequests<T> {
    last_id: u64,
    by_id: BTreeMap<u64, T>,
}

impl<T> PendingRequests<T> {
    pub fn insert(&mut self, request: T) -> u64 {
        let id = self.allocate_id();
        self.by_id.insert(id, request);
        id
    }

    /// Returns an id for a request whose reply is to be ignored.
    pub fn allocate_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub fn id_count(&self) -> u64 {
        self.last_id
    }

    /// Looks up a request that stays pending, because its reply has several parts.
    pub fn get_mut(&mut self, id: u64) -> Option<&mut T> {
        self.by_id.get_mut(&id)
    }

    /// Removes a request. Returns `None` if it was already completed or cancelled.
    pub fn remove(&mut self, id: u64) -> Option<T> {
        self.by_id.remove(&id)
    }

    pub fn remove_if(&mut self, matches: impl Fn(&T) -> bool) -> Vec<(u64, T)> {
        self.by_id.extract_if(.., |_, request| matches(request)).collect()
    }

    /// Drops every request. Their ids are not reused.
    pub fn clear(&mut self) {
        self.by_id.clear();
    }
}

impl<T> Default for PendingRequests<T> {
    fn default() -> Self {
        Self { last_id: 0, by_id: BTreeMap::new() }
    }
}

impl<T> Deref for PendingRequests<T> {
    type Target = BTreeMap<u64, T>;

    fn deref(&self) -> &Self::Target {
        &self.by_id
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_reply_matches_no_later_request() {
        let mut pending = PendingRequests::default();
        assert_eq!(["completed", "cancelled", "cleared"].map(|it| pending.insert(it)), [1, 2, 3]);
        assert_eq!(pending.remove(1), Some("completed"));
        assert_eq!(pending.remove_if(|it| *it == "cancelled"), [(2, "cancelled")]);
        assert_eq!(pending.len(), 1);
        pending.clear();
        assert_eq!([pending.allocate_id(), pending.insert("later")], [4, 5]);
        assert_eq!([1, 2, 3, 4, 5].map(|id| pending.remove(id)), [None, None, None, None, Some("later")]);
    }
}
