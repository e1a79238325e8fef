//! The reductions of the model lose nothing: random runs show it step by step. Each function here panics
//! at a difference, and a test calls it.

pub use super::rounds::reductions::compare_equal_states_of_rounds;
pub use super::store::reductions::{compare_with_plain_runs, compare_without_heartbeats};
use super::*;

/// Random numbers that are the same in each run (xorshift).
pub(super) struct Random(pub u64);

impl Random {
    pub fn below(&mut self, limit: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) % limit
    }
}

/// The same state, if its disks had not been lost.
fn with_all_disks(state: &State) -> State {
    State { is_vacant: false, lost_disks: 0, ..state.clone() }
}

/// What leads to the same state without the loss of a disk.
fn without_loss(state: &State, step: LeaseStep) -> Vec<LeaseStep> {
    match step {
        LeaseStep::LoseDisk if state.cut.is_none() => vec![LeaseStep::CutOff, LeaseStep::Elect],
        LeaseStep::LoseDisk => vec![LeaseStep::Elect],
        LeaseStep::Replace => Vec::new(),
        step => vec![step],
    }
}

/// Repeats each step without lost disks. So the long runs change leaders and lose no disks.
#[allow(clippy::unwrap_used, reason = "a check that panics has found something")]
pub fn compare_without_lost_disks() {
    let limits =
        Limits { leader_changes: 4, lost_disks: 4, restarts: 1, other_machines: true, ..Limits::calm() };
    let model = Leases::new(limits, &[]);
    let mut random = Random(88_172_645_463_325_252);
    let mut losses = 0;
    for _ in 0..400 {
        let mut state = model.init_states().remove(0);
        for _ in 0..60 {
            let mut steps = Vec::new();
            model.actions(&state, &mut steps);
            if steps.is_empty() {
                break;
            }
            let step = steps[random.below(steps.len() as u64) as usize];
            let Some(next) = model.step(&state, step) else { continue };
            losses += usize::from(step == LeaseStep::LoseDisk);
            let mut other = with_all_disks(&state);
            for step in without_loss(&state, step) {
                let mut steps = Vec::new();
                model.actions(&other, &mut steps);
                assert!(steps.contains(&step), "{step:?} is not possible in {other:?}");
                other = model.step(&other, step).unwrap();
            }
            assert_eq!(other, with_all_disks(&next), "{step:?}");
            state = next;
        }
    }
    assert!(losses > 100, "{losses}");
}
