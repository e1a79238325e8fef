//! The expectations that `--id`, `--initial-cluster` and `--lease` set for a controller and its cluster.

use holdfast_api::address::check_host_port;
use holdfast_api::{FieldError, LeaseConfig};
use holdfast_raft_store::{CHOSEN_IDS, MEMBERS_MAX, Store};
use std::collections::BTreeMap;

/// Ids and peer addresses of the first members. There is at least one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Members(BTreeMap<u64, String>);

impl Members {
    /// Parses `1=HOST:PORT,2=HOST:PORT`.
    pub fn parse(text: &str) -> Result<Self, FieldError> {
        let wrong = |problem: String| FieldError::new("initial-cluster", problem);
        let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
        let count = parts.clone().count();
        if !(1..=MEMBERS_MAX).contains(&count) {
            return Err(wrong(format!("must have 1 to {MEMBERS_MAX} members, got {count}")));
        }
        let mut members = BTreeMap::new();
        for part in parts {
            let member =
                part.split_once('=').and_then(|(id, addr)| Some((id.trim().parse().ok()?, addr.trim())));
            let Some((id, addr)) = member.filter(|(id, _)| CHOSEN_IDS.contains(id)) else {
                return Err(wrong(format!("must be ID=HOST:PORT,... with ids from 1 to 2^52, got {part:?}")));
            };
            check_host_port("initial-cluster", addr)?;
            if members.values().any(|other| other == addr) || members.insert(id, addr.to_owned()).is_some() {
                return Err(wrong(format!("must name each id and address once, got {part:?} again")));
            }
        }
        Ok(Self(members))
    }

    /// Returns the peer address of member `id`. Fails if it is not listed.
    pub fn address_of(&self, id: Option<u64>) -> Result<&str, FieldError> {
        let id = id.ok_or_else(|| FieldError::new("id", "must be given with --initial-cluster"))?;
        let missing =
            || FieldError::new("initial-cluster", format!("must name this controller too (--id {id})"));
        self.0.get(&id).map(String::as_str).ok_or_else(missing)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&u64, &String)> {
        self.0.iter()
    }

    /// Returns the lowest id, which does not depend on the order of the list.
    pub fn first(&self) -> u64 {
        self.0.keys().next().copied().unwrap_or_default()
    }

    /// Formats the members for `cluster init`, as `ID=ADDR`, or just `ADDR` if the id equals its position.
    pub fn for_init(&self) -> Vec<String> {
        let member = |(place, (id, addr)): (u64, (&u64, &String))| match place == *id {
            true => addr.clone(),
            false => format!("{id}={addr}"),
        };
        (1..).zip(&self.0).map(member).collect()
    }
}

#[derive(Debug, Clone, Default)]
pub struct BootstrapFlags {
    pub id: Option<u64>,
    pub members: Option<Members>,
    pub lease: Option<LeaseConfig>,
}

impl BootstrapFlags {
    /// Returns the members if this controller has the lowest id, and so forms the cluster.
    pub fn members_if_founder(&self) -> Option<&Members> {
        self.members.as_ref().filter(|members| Some(members.first()) == self.id)
    }

    /// Fails if `--lease` differs from the durations that the cluster was `formed` with.
    pub fn check_lease(&self, formed: Option<LeaseConfig>) -> Result<(), FieldError> {
        match self.lease.zip(formed) {
            Some((given, formed)) if given != formed => {
                let problem = format!(
                    "is {given}, but the cluster was formed with {formed}: use that value, or omit the flag"
                );
                Err(FieldError::new("lease", problem))
            }
            _ => Ok(()),
        }
    }

    /// Fails if `--id` or `--lease` contradicts the data directory.
    pub fn check(&self, store: &Store) -> Result<(), FieldError> {
        if let Some(given) = self.id.filter(|given| *given != store.id()) {
            let problem = format!(
                "is {given}, but the data directory belongs to member {}: use that id, or omit the flag",
                store.id()
            );
            return Err(FieldError::new("id", problem));
        }
        self.check_lease(store.local().view.cluster().ok().flatten().map(|cluster| cluster.lease))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_order_of_the_list_does_not_matter_and_ids_are_kept() {
        let members = Members::parse(" 2=b:1, 1 = a:1,7=[::1]:9,").unwrap();
        assert_eq!((members.first(), members.address_of(Some(2))), (1, Ok("b:1")));
        assert_eq!(members.for_init(), ["a:1", "b:1", "7=[::1]:9"]);
        assert!(members.address_of(Some(3)).is_err() && members.address_of(None).is_err());
        for wrong in
            ["", "a:1", "0=a:1", "x=a:1", "1=a", "1=a:1,1=b:1", "1=a:1,2=a:1", "9007199254740991=a:1"]
        {
            assert_eq!(Members::parse(wrong).unwrap_err().field, "initial-cluster", "{wrong}");
        }
    }
}
