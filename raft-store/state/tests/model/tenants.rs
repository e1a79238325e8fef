//! Tenants against a model, also across a raise from format level 1: who gets a subdomain, whose answer is replayed, and what a
//! listing shows and reads.

use crate::common::{
    LEASE, Replica, acquire, confined, form, heartbeat, idempotent, key, plain, register_from, report, spawn,
    stamp, state_of, tables_agree, with_level,
};
use holdfast_state::backends::{BackendReads, Spawn};
use holdfast_state::drones::{FromDrone, Listed};
use holdfast_state::entry::{Outcome, Refusal, SWEEP_RECORDS_MAX};
use holdfast_state::log::{Applied, Command, Proposal, SweepReads};
use holdfast_tables::codec::FORMAT_LEVEL_MAX;
use holdfast_tables::{MemState, ReadState, Row, StateError, Table, View};
use holdfast_types::{BackendStatus, DroneId, KeyConfig};
use proptest::prelude::*;
use std::cell::Cell;
use std::collections::BTreeMap;

/// One begins with another, so that a wrong end of a scan shows.
const NAMESPACES: [&str; 3] = ["a", "ab", "b"];

/// A cluster of one drone whose clock stands still, and which deletes a terminated backend at the next sweep.
struct World {
    replica: Replica,
    is_raised: bool,
}

impl World {
    fn at_level(level: u32) -> Self {
        let mut world = Self { replica: Replica::default(), is_raised: level == FORMAT_LEVEL_MAX };
        let listed =
            Listed { drone_id: DroneId(1), session: "s1".to_owned(), last: true, ..Listed::default() };
        for command in [
            with_level(form(LEASE, 0), level),
            register_from("d1", "i1", "s1", true, Some("m1"), ""),
            Command::Batch(vec![FromDrone::Listed(listed)]),
            Command::Heartbeats(vec![heartbeat(1, "s1", 0)]),
        ] {
            world.apply(&plain(command));
        }
        world
    }

    fn apply(&mut self, proposal: &Proposal) -> Applied {
        self.replica.apply(1, stamp(0), proposal).0
    }

    /// What a controller proposes for a tenant's connect with a generated key.
    fn connect(&self, namespace: &str, id: &str, subdomain: Option<&str>) -> Command {
        let key = KeyConfig { namespace: namespace.to_owned(), ..key(id, "") };
        let command =
            acquire(key, Some(Spawn { subdomain: subdomain.map(str::to_owned), ..spawn(id, &[1]) }));
        if self.is_raised { confined(command) } else { command }
    }

    fn raise(&mut self) {
        self.apply(&plain(Command::RaiseFormatLevel { level: FORMAT_LEVEL_MAX, members: Vec::new() }));
        self.is_raised = true;
    }

    fn end(&mut self, id: &str) {
        self.apply(&plain(report(1, "s1", id, state_of(BackendStatus::Terminated), None)));
    }

    /// Returns whether one was due.
    fn sweep(&mut self) -> bool {
        self.replica.view().due_sweep(0).unwrap().map(|sweep| self.apply(&plain(sweep))).is_some()
    }

    /// The ids on all pages of a listing, and how many rows it has read.
    fn list(&self, namespace: &str, prefix: &str) -> Option<(Vec<String>, usize)> {
        let view = View(Counted(&self.replica.state, Cell::new(0)));
        let (mut ids, mut cursor) = (Vec::new(), None);
        loop {
            let (rows, next) = view.backends_of(namespace, prefix, cursor.as_deref(), 2).unwrap()?;
            ids.extend(rows.into_iter().map(|(id, _)| id));
            cursor = next;
            if cursor.is_none() {
                return Some((ids, view.0.1.get()));
            }
        }
    }
}

/// Counts the rows that are read.
struct Counted<'a>(&'a MemState, Cell<usize>);

impl ReadState for Counted<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StateError> {
        self.1.set(self.1.get() + 1);
        self.0.get(table, key)
    }

    fn scan(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Row>, StateError> {
        self.0.scan(table, start, end, limit).inspect(|rows| self.1.set(self.1.get() + rows.len()))
    }
}

#[derive(Debug, Clone)]
enum Op {
    Connect {
        tenant: u8,
        subdomain: Option<&'static str>,
        idempotency_key: u8,
    },
    /// A backend ends, and its record is deleted.
    Remove(prop::sample::Index),
    Raise,
}

fn op() -> impl Strategy<Value = Op> {
    let subdomain = prop::option::of(prop::sample::select(&["shop", "SHOP", "blog"][..]));
    prop_oneof![
        8 => (0..3u8, subdomain, 0..8u8)
            .prop_map(|(tenant, subdomain, idempotency_key)| Op::Connect { tenant, subdomain, idempotency_key }),
        3 => any::<prop::sample::Index>().prop_map(Op::Remove),
        1 => Just(Op::Raise),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_tenant_neither_sees_nor_takes_what_belongs_to_another(
        level in prop::sample::select(&[1, FORMAT_LEVEL_MAX][..]),
        ops in prop::collection::vec(op(), 1..50),
    ) {
        let mut world = World::at_level(level);
        // Oldest first, with tenant and subdomain.
        let mut backends: Vec<(String, u8, Option<String>)> = Vec::new();
        let mut owners: BTreeMap<String, u8> = BTreeMap::new();
        let mut answers: BTreeMap<(u8, u8), Outcome> = BTreeMap::new();
        for (step, op) in ops.into_iter().enumerate() {
            match op {
                Op::Connect { tenant, subdomain, idempotency_key } => {
                    let id = format!("b{}", 50 - step);
                    let command = world.connect(NAMESPACES[usize::from(tenant)], &id, subdomain);
                    let applied = world.apply(&idempotent(command, &idempotency_key.to_string(), tenant));
                    let host = subdomain.map(str::to_lowercase);
                    let owner = host.as_ref().and_then(|host| owners.get(host));
                    if let Some(answer) = answers.get(&(tenant, idempotency_key)) {
                        prop_assert_eq!((&applied.outcome, applied.replayed), (answer, true));
                    } else if !world.is_raised && answers.keys().any(|(_, used)| *used == idempotency_key) {
                        prop_assert_eq!(applied.outcome, Outcome::Refused(Refusal::IdempotencyMismatch));
                    } else if world.is_raised && owner.is_some_and(|owner| *owner != tenant) {
                        let refusal = Refusal::SubdomainTaken(subdomain.unwrap().to_owned());
                        prop_assert_eq!(applied.outcome, Outcome::Refused(refusal));
                    } else {
                        prop_assert!(matches!(&applied.outcome, Outcome::Acquired(holder) if holder.backend_id == id));
                        answers.insert((tenant, idempotency_key), applied.outcome);
                        backends.push((id, tenant, host));
                    }
                }
                Op::Remove(which) if !backends.is_empty() => {
                    world.end(&backends.remove(which.index(backends.len())).0);
                    world.sweep();
                }
                Op::Remove(_) => {}
                Op::Raise => world.raise(),
            }
            tables_agree(&world.replica.state);
            if !world.is_raised {
                continue;
            }
            for (_, tenant, host) in &backends {
                if let Some(host) = host {
                    owners.entry(host.clone()).or_insert(*tenant);
                }
            }
            for (tenant, namespace) in (0..).zip(NAMESPACES) {
                for prefix in ["", "b4"] {
                    let own = backends.iter().filter(|(id, of, _)| *of == tenant && id.starts_with(prefix));
                    let mut own: Vec<String> = own.map(|(id, ..)| id.clone()).collect();
                    own.sort();
                    prop_assert_eq!(world.list(namespace, prefix).unwrap().0, own);
                }
            }
        }
    }
}

#[test]
fn a_large_cluster_is_indexed_in_bounded_steps_and_a_listing_then_reads_only_its_own() {
    let (mut alone, mut world) = (World::at_level(1), World::at_level(1));
    let start = |world: &mut World, namespace, id: &str, subdomain| {
        let command = world.connect(namespace, id, subdomain);
        matches!(world.apply(&plain(command)).outcome, Outcome::Acquired(_))
    };
    assert!(start(&mut alone, "a", "z-own", Some("shop")) && start(&mut world, "a", "z-own", Some("shop")));
    assert!(start(&mut world, "a", "z-gone", Some("blog")));
    for n in 0..2 * SWEEP_RECORDS_MAX {
        assert!(start(&mut world, "b", &format!("b{n}"), None));
    }
    alone.raise();
    world.raise();
    assert_eq!(
        world.replica.state.scan(Table::NamespaceBackends, &[], None, usize::MAX).unwrap().len(),
        SWEEP_RECORDS_MAX
    );
    assert_eq!(world.list("a", ""), None, "an incomplete index is not used");

    // Both happen before the backfill gets there.
    assert!(start(&mut world, "b", "early", Some("shop")));
    world.end("z-gone");
    let mut sweeps = 0;
    while world.sweep() {
        tables_agree(&world.replica.state);
        sweeps += 1;
    }
    assert_eq!(sweeps, 2);
    assert!(!start(&mut world, "b", "late", Some("shop")) && !start(&mut world, "b", "late", Some("blog")));
    assert_eq!(world.list("a", "").unwrap(), alone.list("a", "").unwrap());
    assert_eq!(world.list("b", "").unwrap().0.len(), 2 * SWEEP_RECORDS_MAX + 1);
}
