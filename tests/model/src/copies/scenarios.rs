//! The runs of the model of the built-in store, and the bounds of each.

use super::Fault::{Destroyed, Emptied, Unmounted};
use super::{Copies, Fault, Limits, Variant, Violation};
use crate::scenarios::Scenario;

const THREE: Limits = Limits {
    voters: 0b111,
    changes: 0,
    lagging: 0,
    followers: 0b1111,
    keys: 1,
    saves: 1,
    faults: &[],
    fragile: 0b1111,
    faults_max: 0,
    take_overs: 0,
    has_packs: false,
    has_cursor: false,
    finds_losses: false,
    notes_early: false,
    collects: false,
};
const PACKS: Limits = Limits { has_packs: true, followers: 0, saves: 2, ..THREE };
const COLLECTION: Limits = Limits { collects: true, lagging: 0b1, ..PACKS };
const CURSOR: Limits = Limits { has_cursor: true, followers: 0b1, lagging: 0b1, keys: 2, saves: 3, ..THREE };
const LOSSES: Limits = Limits { finds_losses: true, keys: 1, saves: 1, ..CURSOR };
const OVERTAKEN: Limits = Limits { collects: true, saves: 2, ..LOSSES };
const GROWTH: Limits = Limits { voters: 0b1, changes: 0b110, ..THREE };
const SHRINKING: Limits = Limits { changes: 0b110, ..THREE };
const REPLACEMENT: Limits = Limits { changes: 0b1100, ..THREE };
const TWO_RESTORES: Limits = Limits { take_overs: 2, notes_early: true, ..THREE };
const RESTORED_CURSOR: Limits =
    Limits { has_cursor: true, followers: 0b110, saves: 2, notes_early: false, ..TWO_RESTORES };
const RESTORED_LOSSES: Limits =
    Limits { lagging: 0, followers: 0b11, fragile: 0b11, take_overs: 1, ..LOSSES }.failing(2, &[Emptied]);
const UNMOUNTED: Limits = THREE.noting_early().failing(1, &[Unmounted]);

impl Limits {
    const fn failing(self, faults_max: u8, faults: &'static [Fault]) -> Self {
        Self { faults, faults_max, ..self }
    }

    const fn restored(self) -> Self {
        Self { take_overs: 1, ..self }
    }

    const fn noting_early(self) -> Self {
        Self { notes_early: true, ..self.restored() }
    }
}

/// All scenarios.
pub fn all() -> Vec<Scenario<Copies>> {
    [quick(), long(), variants()].concat()
}

fn holds(name: &'static str, limits: Limits) -> Scenario<Copies> {
    Scenario { name, model: Copies { limits, variant: None, watched: None }, violates: None }
}

/// The protocol within bounds that fit into the tests.
pub fn quick() -> Vec<Scenario<Copies>> {
    vec![
        holds("copies: packs", PACKS.failing(1, &[Emptied])),
        holds("copies: disks", Limits { followers: 0b1, ..THREE }.failing(2, &[Emptied, Destroyed])),
        holds("copies: collection", COLLECTION),
        holds("copies: cursor", CURSOR),
        holds("copies: lost saves", LOSSES.failing(2, &[Emptied])),
        holds("copies: lost saves, collected", OVERTAKEN),
        holds("copies: voters grow", GROWTH.failing(1, &[Destroyed])),
        holds("copies: voters shrink", SHRINKING),
        holds("copies: voters replaced", REPLACEMENT),
        holds("copies: take-over, emptied", THREE.noting_early().failing(1, &[Emptied])),
        holds("copies: take-over, replaced directory", UNMOUNTED),
        holds("copies: take-over, growth", GROWTH.restored()),
        holds("copies: take-over, lost saves", RESTORED_LOSSES),
        holds("copies: take-over, resumed scan", RESTORED_CURSOR),
        holds("copies: take-over, twice", TWO_RESTORES),
    ]
}

/// The protocol within the bounds of `make test-model`.
fn long() -> Vec<Scenario<Copies>> {
    let both = &[Emptied, Destroyed];
    vec![
        holds("copies, long: collection", Limits { saves: 3, ..COLLECTION }.failing(1, &[Emptied])),
        holds("copies, long: cursor", Limits { collects: true, ..CURSOR }.failing(1, &[Emptied])),
        holds("copies, long: lost saves", Limits { lagging: 0b11, ..OVERTAKEN }.failing(2, &[Emptied])),
        holds("copies, long: growth", GROWTH.failing(1, both)),
        holds("copies, long: replacement", REPLACEMENT.failing(2, &[Destroyed])),
        holds(
            "copies, long: take-over, emptied",
            Limits { lagging: 0b1, ..THREE }.noting_early().failing(2, &[Emptied]),
        ),
        // The protocol does not promise this.
        violates(
            "copies, long: take-over, replaced directories",
            THREE.restored().failing(2, &[Unmounted]),
            None,
            Violation::MissedSave,
        ),
        holds("copies, long: take-over, growth", GROWTH.noting_early()),
        holds("copies, long: take-over, growth, emptied", GROWTH.restored().failing(1, &[Emptied])),
        holds("copies, long: take-over, shrinking", SHRINKING.noting_early()),
        holds("copies, long: take-over, replacement", REPLACEMENT.restored()),
    ]
}

/// Each broken rule, within bounds in which the protocol holds.
pub fn variants() -> Vec<Scenario<Copies>> {
    use Variant::*;
    use Violation::{Collected, Gone, MissedSave, TooFewCopies, UntrueIndex};
    let emptied = THREE.failing(1, &[Emptied]);
    let growth = GROWTH.failing(1, &[Destroyed]);
    let losses = LOSSES.failing(2, &[Emptied]);
    let all = [
        ("copies: commit on one copy", emptied, CommitOnOneCopy, Gone),
        ("copies: commit ignores the joint membership", GROWTH, CommitIgnoresJoint, TooFewCopies),
        ("copies: manifest before packs", PACKS, ManifestBeforePacks, TooFewCopies),
        ("copies: confirmation without directory", emptied, ConfirmsWithoutDirectory, TooFewCopies),
        ("copies: empty disk is complete", emptied, EmptyDiskIsComplete, UntrueIndex),
        ("copies: removal does not wait", SHRINKING, ChangeDoesNotWait, Gone),
        ("copies: promotion does not wait", growth, ChangeDoesNotWait, Gone),
        ("copies: change keeps its wanted index", growth, KeepsWantedIndex, Gone),
        (
            "copies: change ignores the present voters",
            GROWTH.restored(),
            ChangeIgnoresPresentVoters,
            MissedSave,
        ),
        ("copies: publishes mid-scan", CURSOR, PublishesMidScan, UntrueIndex),
        ("copies: publishes before noting", GROWTH.restored(), PublishesBeforeNoting, MissedSave),
        ("copies: any directory may lack a save", losses, AnyDirectoryMayLack, UntrueIndex),
        ("copies: lacks a collected save", OVERTAKEN, LacksCollectedSave, UntrueIndex),
        ("copies: collects from an upload", COLLECTION, CollectsFromUpload, Collected),
        ("copies: collects shared packs", COLLECTION, CollectsSharedPacks, Collected),
        ("copies: counts an incomplete directory", emptied.noting_early(), CountsIncomplete, MissedSave),
        ("copies: complete before it is on record", emptied.noting_early(), CompleteBeforeRecord, MissedSave),
        ("copies: complete despite a loss", RESTORED_LOSSES, CompleteDespiteLoss, MissedSave),
        ("copies: a replacement confirms at once", UNMOUNTED, ReplacementConfirmsAtOnce, MissedSave),
        ("copies: claims before noting", TWO_RESTORES, ClaimsBeforeNoting, MissedSave),
        ("copies: cursor survives a restore", RESTORED_CURSOR, CursorSurvivesRestore, UntrueIndex),
    ];
    all.map(|(name, limits, variant, violation)| violates(name, limits, Some(variant), violation)).into()
}

fn violates(
    name: &'static str,
    limits: Limits,
    variant: Option<Variant>,
    violation: Violation,
) -> Scenario<Copies> {
    let model = Copies { limits, variant, watched: Some(violation) };
    Scenario { name, model, violates: Some(violation.property()) }
}
