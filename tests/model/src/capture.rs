//! A model of a capture without a stop, by the rules of `drone/files/src/capture/mod.rs`.
//!
//! A program writes to two files, one write after the other, by system calls and through mappings. A capture
//! that succeeds must have the first so many writes, each whole, and among them all that preceded it. A stop
//! would have given the same, so the model of [files](crate::files) treats every capture as a stop.

use stateright::{Model, Property};

use crate::Explored;
use crate::scenarios::Scenario;
use crate::state::{Set, bit};

const WRITES: u8 = 3;
const CLOCK_MAX: u8 = 3;
/// The stamp of both files in the last save.
const SAVED: u8 = 0;

/// The property.
pub const ONE_INSTANT: &str = "a capture has the files of one instant since its beginning";
/// Reached when a capture succeeds although the program has gone on to change a file.
pub const OVERTAKEN: &str = "reached: a capture succeeds beside a later write";

/// What a capture does, to each file in turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Operation {
    ReadStamp,
    /// Waits until the next change would move the stamp.
    Settle,
    /// Can miss any mapping that the program is free to move, which it is not during a fault.
    CheckMapping,
    WriteBack,
    /// Compares the stamp before any file is read.
    Confirm,
    WaitForLock,
    Read,
    /// Compares the stamp after its file was read.
    Recheck,
}

const CAPTURE: [(Operation, usize); 16] = [
    (Operation::ReadStamp, 0),
    (Operation::ReadStamp, 1),
    (Operation::Settle, 0),
    (Operation::Settle, 1),
    (Operation::CheckMapping, 0),
    (Operation::CheckMapping, 1),
    (Operation::WriteBack, 0),
    (Operation::WriteBack, 1),
    (Operation::Confirm, 0),
    (Operation::Confirm, 1),
    (Operation::WaitForLock, 0),
    (Operation::Read, 0),
    (Operation::Recheck, 0),
    (Operation::WaitForLock, 1),
    (Operation::Read, 1),
    (Operation::Recheck, 1),
];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct File {
    writes: Set,
    stamp: u8,
    /// The stamp that the capture has read first.
    seen: Option<u8>,
    /// A system call has set the stamp, and written a part of its data.
    is_locked: bool,
    /// A fault has set the stamp, and not yet made the page writable.
    is_faulting: bool,
    /// A mapping has had its fault, so writes through it leave the stamp alone.
    is_mapped: bool,
}

/// One state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    files: [File; 2],
    clock: u8,
    /// How many writes are complete, and how many were when the capture began.
    written: u8,
    required: u8,
    /// How many operations the capture has done.
    done: usize,
    captured: Set,
    has_partial_write: bool,
}

/// One step. The numbers are those of files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CaptureStep {
    /// The kernel's coarse clock advances.
    Tick,
    /// A system call locks the file and sets its stamp.
    BeginCall(usize),
    /// That call returns.
    EndCall(usize),
    /// The program maps the file, and its first fault sets the stamp.
    Map(usize),
    /// That fault ends.
    EndFault(usize),
    /// The program writes through its mapping.
    Store(usize),
    /// The program removes its mapping.
    Unmap(usize),
    /// The capture does its next operation. One that fails or has to wait is no step.
    Capture,
}

/// The model.
#[derive(Clone, Debug)]
pub struct Captures {
    /// The kernel moves a stamp that has been read even within a tick.
    has_fine_times: bool,
    /// Broken: the capture leaves this out.
    skipped: Option<Operation>,
}

impl Captures {
    fn step(&self, state: &State, step: CaptureStep) -> Option<State> {
        let mut next = state.clone();
        let may_write =
            state.written < WRITES && !state.files.iter().any(|file| file.is_locked || file.is_faulting);
        match step {
            CaptureStep::Tick if state.clock < CLOCK_MAX => next.clock += 1,
            CaptureStep::BeginCall(file) if may_write => self.set_stamp(&mut next, file).is_locked = true,
            CaptureStep::EndCall(file) if state.files[file].is_locked => next.complete_write(file),
            CaptureStep::Map(file) if may_write => self.set_stamp(&mut next, file).is_faulting = true,
            CaptureStep::EndFault(file) if state.files[file].is_faulting => {
                next.files[file].is_faulting = false;
                next.files[file].is_mapped = true;
            }
            CaptureStep::Store(file) if may_write && state.files[file].is_mapped => next.complete_write(file),
            CaptureStep::Unmap(file) => next.files[file].is_mapped = false,
            CaptureStep::Capture => self.capture(&mut next)?,
            _ => return None,
        }
        Some(next)
    }

    fn set_stamp<'a>(&self, state: &'a mut State, file: usize) -> &'a mut File {
        let file = &mut state.files[file];
        state.clock += u8::from(self.has_fine_times && file.seen == Some(state.clock));
        file.stamp = state.clock;
        file
    }

    fn capture(&self, state: &mut State) -> Option<()> {
        let &(operation, file) = CAPTURE.get(state.done)?;
        if state.done == 0 {
            state.required = state.written;
        }
        state.done += 1;
        let file = &mut state.files[file];
        let succeeds = match operation {
            _ if self.skipped == Some(operation) => true,
            Operation::ReadStamp => {
                file.seen = Some(file.stamp);
                true
            }
            Operation::Settle => self.has_fine_times || file.seen < Some(state.clock),
            Operation::Confirm => file.seen == Some(file.stamp),
            // Its content is taken from the last save.
            _ if file.seen == Some(SAVED) => true,
            Operation::CheckMapping => !file.is_faulting,
            Operation::WriteBack => {
                file.is_mapped = false;
                true
            }
            Operation::WaitForLock => !file.is_locked,
            Operation::Read => {
                state.captured |= file.writes;
                state.has_partial_write |= file.is_locked;
                true
            }
            Operation::Recheck => file.seen == Some(file.stamp),
        };
        succeeds.then_some(())
    }
}

impl State {
    fn complete_write(&mut self, file: usize) {
        self.files[file].writes |= bit(self.written);
        self.files[file].is_locked = false;
        self.written += 1;
    }

    fn has_captured_first(&self, writes: u8) -> bool {
        self.done == CAPTURE.len() && self.captured == bit(writes) - 1 && !self.has_partial_write
    }
}

impl Explored for Captures {}

impl Model for Captures {
    type State = State;
    type Action = CaptureStep;

    fn init_states(&self) -> Vec<State> {
        vec![State { clock: SAVED + 1, ..State::default() }]
    }

    fn actions(&self, state: &State, steps: &mut Vec<CaptureStep>) {
        use CaptureStep::*;
        if state.done < CAPTURE.len() {
            steps.extend([Tick, Capture]);
            for file in 0..state.files.len() {
                steps.extend([
                    BeginCall(file),
                    EndCall(file),
                    Map(file),
                    EndFault(file),
                    Store(file),
                    Unmap(file),
                ]);
            }
        }
    }

    fn next_state(&self, state: &State, step: CaptureStep) -> Option<State> {
        self.step(state, step).filter(|next| next != state)
    }

    fn properties(&self) -> Vec<Property<Captures>> {
        vec![
            Property::always(ONE_INSTANT, |_, state: &State| {
                state.done < CAPTURE.len()
                    || (state.required..=state.written).any(|writes| state.has_captured_first(writes))
            }),
            Property::sometimes(OVERTAKEN, |_, state: &State| {
                state.written == WRITES && state.has_captured_first(WRITES - 1)
            }),
        ]
    }
}

/// The rules with both kinds of times, and without each rule.
pub fn scenarios() -> Vec<Scenario<Captures>> {
    let whole = |name, model| Scenario { name, model, violates: None };
    let without = |name, operation| Scenario {
        name,
        model: Captures { has_fine_times: false, skipped: Some(operation) },
        violates: Some(ONE_INSTANT),
    };
    vec![
        whole("capture: coarse times", Captures { has_fine_times: false, skipped: None }),
        whole("capture: fine times", Captures { has_fine_times: true, skipped: None }),
        without("capture: trusts a fresh stamp", Operation::Settle),
        without("capture: ignores mappings", Operation::CheckMapping),
        without("capture: no writeback", Operation::WriteBack),
        without("capture: reads the stamps only once", Operation::Confirm),
        without("capture: does not wait for a write", Operation::WaitForLock),
        without("capture: no check after a read", Operation::Recheck),
    ]
}
