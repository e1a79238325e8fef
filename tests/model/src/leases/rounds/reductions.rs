//! The digest loses nothing: times, log indexes and serials may differ between equal states.

use std::collections::HashMap;

use super::*;
use crate::leases::reductions::Random;

/// Takes the same random steps from states that count as equal.
pub fn compare_equal_states_of_rounds() {
    let mut random = Random(88_172_645_463_325_252);
    let mut compared = 0;
    for scenario in scenarios::protocol(true) {
        let (model, mut first_seen) = (scenario.model, HashMap::new());
        for _ in 0..100 {
            let mut state = model.init_states().remove(0);
            for _ in 0..20 {
                let mut steps = Vec::new();
                model.actions(&state, &mut steps);
                let step = steps[random.below(steps.len() as u64) as usize];
                let other = first_seen.entry(state.digest).or_insert_with(|| state.clone());
                compared += usize::from(other.store.now_ms != state.store.now_ms);
                let next = model.step(&state, step);
                assert_eq!(next, model.step(other, step), "{step:?} after {state:?} and {other:?}");
                state = next.unwrap_or(state);
            }
        }
    }
    assert!(compared > 500, "{compared}");
}
