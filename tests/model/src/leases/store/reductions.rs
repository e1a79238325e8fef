//! The form in which states are compared loses nothing: random runs of entries have the same outcomes and end in the same
//! state, whether it is applied after each entry or only at the end.

use holdfast_state::entry::Holder;
use holdfast_types::FencingToken;

use super::*;
use crate::leases::reductions::Random;

/// The same state as the machine's, with its own times and log indexes.
struct Plain {
    rows: MemState,
    index: u64,
    now_ms: u64,
    clocks_ms: [i64; DRONES],
}

impl Plain {
    fn execute(&mut self, ahead_ms: u32, command: Command) -> Outcome {
        self.index += 3;
        self.now_ms += u64::from(ahead_ms);
        execute(&mut self.rows, self.index, self.now_ms, command)
    }

    /// The state, as it would be if all clocks had stopped at the values of the canonical form.
    fn digest(&self, machine: &Machine) -> u64 {
        let mut rows = self.rows.clone();
        machine.advance_clocks(&mut rows, self.clocks_ms.map(|ms| (ms - CLOCK_MS) as i32));
        machine.read(machine.canonical(&rows)).digest
    }
}

fn without_token(outcome: Outcome) -> Outcome {
    match outcome {
        Outcome::Acquired(holder) => Outcome::Acquired(Holder { token: FencingToken(0), ..holder }),
        Outcome::Found(holder) => Outcome::Found(Holder { token: FencingToken(0), ..holder }),
        Outcome::Leaving(holder) => Outcome::Leaving(Holder { token: FencingToken(0), ..holder }),
        Outcome::HeldFor { holder, is_new, ttl_ms } => {
            Outcome::HeldFor { holder: Holder { token: FencingToken(0), ..holder }, is_new, ttl_ms }
        }
        outcome => outcome,
    }
}

fn request(random: &mut Random, acquired: &mut u8, sessions: &mut u8) -> Request {
    let drone = random.below(2) as Drone;
    let backend = random.below(3) as BackendNumber;
    // Often the newest, or one of the two before.
    let session = sessions.saturating_sub(1 + random.below(3) as u8);
    match random.below(8) {
        0 | 1 if usize::from(*acquired) < BACKENDS => {
            *acquired += 1;
            Request::Acquire { drone, backend: *acquired - 1 }
        }
        0..=3 => Request::Renew { drone, session: 0, backend, age_ms: 0 },
        4 | 5 => Request::Report { drone, session, backend, is_over: random.below(2) == 0 },
        6 => {
            *sessions += 1;
            let (disk, incarnation) = (random.below(2) as u8, random.below(3) as u8);
            // A session without a digest never resumes.
            let digested = (random.below(3) > 0).then_some(0);
            Request::Register { drone, disk, incarnation, session: *sessions - 1, digested }
        }
        _ => {
            let (absent, received) = (random.below(8) as u8, random.below(8) as u8);
            Request::Listed { drone, session, absent, received }
        }
    }
}

/// Applies the same entries to a state that is shifted and renumbered, and to one that is not.
pub fn compare_with_plain_runs(limits: Limits) {
    let machine = Machine::new(limits, Vec::new());
    let mut random = Random(88_172_645_463_325_252);
    let mut outcomes = HashMap::new();
    for _ in 0..1_000 {
        let mut store = machine.form();
        let mut plain =
            Plain { rows: store.rows.clone(), index: 100, now_ms: NOW_MS, clocks_ms: [CLOCK_MS; DRONES] };
        let (mut acquired, mut sessions) = (0, DRONES as u8);
        for _ in 0..25 {
            let change = match random.below(6) {
                0 => Change::Pass { ms: random.below(20_000) as u32 },
                1 => Change::Heartbeat(random.below(2) as Drone),
                2 => Change::Clocks(std::array::from_fn(|_| random.below(20_000) as i32)),
                _ => {
                    let request = request(&mut random, &mut acquired, &mut sessions);
                    Change::Entry { request, ahead_ms: random.below(2) as u32 * 9_000 }
                }
            };
            match change {
                Change::Entry { request, ahead_ms } => {
                    let canonical = machine.command(&store, request);
                    let at_ms = NOW_MS + u64::from(ahead_ms);
                    let expected = execute(&mut store.rows.clone(), store.next_index, at_ms, canonical);
                    let command = machine.command(&machine.read(plain.rows.clone()), request);
                    let outcome = without_token(plain.execute(ahead_ms, command));
                    assert_eq!(outcome, without_token(expected), "{request:?}");
                    *outcomes.entry(std::mem::discriminant(&outcome)).or_insert(0) += 1;
                }
                Change::Pass { ms } => {
                    plain.execute(ms, Command::Tick);
                }
                Change::Heartbeat(drone) => {
                    let session = store.drones[usize::from(drone)].session;
                    let clock_ms = plain.clocks_ms[usize::from(drone)];
                    plain.execute(0, commands::heartbeat(drone, session, clock_ms));
                }
                Change::NoMoreAcquisitions | Change::Restore => {}
                Change::Clocks(advance_ms) => {
                    for (clock_ms, advance_ms) in plain.clocks_ms.iter_mut().zip(advance_ms) {
                        *clock_ms += i64::from(advance_ms);
                    }
                }
            }
            store = machine.after(&store, change).0;
            assert_eq!(plain.digest(&machine), store.digest, "{change:?}");
        }
    }
    let frequent = outcomes.values().filter(|count| **count >= 100).count();
    assert!(frequent >= 7, "{outcomes:?}");
}

/// What the form without heartbeats loses decides about acquisitions alone.
pub fn compare_without_heartbeats() {
    let machine = Machine::new(Limits::calm(), Vec::new());
    let mut random = Random(362_436_069_362_436_069);
    let mut forgotten = 0;
    for _ in 0..1_000 {
        let mut store = machine.form();
        let (mut acquired, mut sessions) = (0, DRONES as u8);
        for _ in 0..10 {
            let request = request(&mut random, &mut acquired, &mut sessions);
            store = machine.after(&store, Change::Entry { request, ahead_ms: 0 }).0;
        }
        let mut short = machine.after(&store, Change::NoMoreAcquisitions).0;
        forgotten += usize::from(short != store);
        acquired = BACKENDS as u8;
        for _ in 0..10 {
            let change = match random.below(4) {
                0 => Change::Pass { ms: random.below(20_000) as u32 },
                1 => Change::Heartbeat(random.below(2) as Drone),
                2 => Change::Clocks(std::array::from_fn(|_| random.below(20_000) as i32)),
                _ => {
                    let request = request(&mut random, &mut acquired, &mut sessions);
                    Change::Entry { request, ahead_ms: 0 }
                }
            };
            let (long, effect) = machine.after(&store, change);
            let (next, its_effect) = machine.after(&short, change);
            assert_eq!(effect, its_effect, "{change:?}");
            assert_eq!(
                (long.drones, &long.spawns, long.statuses),
                (next.drones, &next.spawns, next.statuses)
            );
            store = long;
            short = machine.after(&next, Change::NoMoreAcquisitions).0;
            assert_eq!(machine.after(&store, Change::NoMoreAcquisitions).0, short, "{change:?}");
        }
    }
    assert!(forgotten > 100, "{forgotten}");
}
