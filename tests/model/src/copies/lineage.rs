//! A model of restores among up to three clusters that share one backup and have one key.
//!
//! Each cluster saves the key once and backs up at any time. A restore from any past state starts a branch,
//! and the parent goes on, as beside a rehearsal. An operator may hand the backup to any cluster. A last
//! restore then finds any one machine's state, its copy of the files, both or neither, and is checked for
//! every answer of the operator. The decisions are the real [`holdfast_types::lineage`].
//!
//! A drone's closed working copy counts as a copy. Left out: open working copies, damage, expiry in the
//! backup, and the command's steps, which [`super::restore`] has.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_types::files::{Generation, SaveId};
use holdfast_types::lineage::{FilesSources, KnownState, StatePosition, StoreClaim, branches, own_branch};
use stateright::{Model, Property};

use crate::Explored;
use crate::scenarios::Scenario;

/// A log index, which also names the state after it. Cluster `n` is restored at `n * INDEXES`, so a later
/// branch has the larger indexes. Every other entry is a save.
type Index = u8;
const INDEXES: Index = 10;
const CLUSTERS_MAX: usize = 3;

const OWN: &str = "--yes keeps all that this machine's state has";
const SHOWN: &str = "every source is in a state that is taken or shown";
const QUIET: &str = "one history needs no question";
const FOREIGN: &str = "the key gets no save of a branch that was not chosen";
const KEPT: &str = "a save that only the copy has is continued or listed";
const USED: &str = "a backup of the same history is used without a question";
const DIVERGED: &str = "reached: --yes decides between branches";
const MIXED: &str = "reached: a save of the copy is listed";

/// A broken rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Flaw {
    /// As version 0.6.
    TakesLargestIndex,
    IgnoresForkIndex,
    IgnoresParents,
    FetchesOnlyLastState,
    YesTakesLatestBranch,
    /// As version 0.6.
    FillsFromAnyBranch,
    TrustsStateOverCopy,
    IgnoresRestoredCluster,
    IgnoresStatesInBackup,
    IgnoresHeadOfBackup,
    MixesSilently,
}

/// The model, with at most one broken rule and the property that this must violate.
#[derive(Clone, Debug)]
pub struct Lineage(Option<(Flaw, &'static str)>);

/// An event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LineageStep {
    /// This cluster saves the key.
    Save(usize),
    /// This cluster backs up, after the operator has deleted any claim that is in its way.
    BackUp(usize),
    /// A new cluster is restored from this state.
    Branch(Index),
    /// The last restore.
    Restore {
        /// What is left of the machine's controller.
        state: Option<Index>,
        /// How far its copy of the files has got, if that is left.
        copy: Option<Index>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Branch {
    last: Index,
    fork: Option<Index>,
}

/// A state of the model.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LineageState {
    clusters: Vec<Branch>,
    /// The cluster that has backed up last.
    owner: usize,
    /// Each cluster's newest state in the backup.
    states: BTreeMap<usize, Index>,
    /// The saves in the backup.
    saves: BTreeSet<Index>,
    /// The properties that the last restore has violated or reached.
    found: Option<BTreeSet<&'static str>>,
}

fn cluster_of(index: Index) -> usize {
    usize::from(index / INDEXES)
}

fn position(index: Index) -> StatePosition {
    StatePosition { cluster_id: cluster_of(index).to_string(), index: index.into() }
}

impl LineageState {
    /// The true history of a state.
    fn log(&self, index: Index) -> Vec<Index> {
        let mut log = self.clusters[cluster_of(index)].fork.map(|fork| self.log(fork)).unwrap_or_default();
        log.extend(index - index % INDEXES..=index);
        log
    }

    fn continues(&self, later: Index, earlier: Index) -> bool {
        self.log(later).contains(&earlier)
    }

    fn head(&self, index: Index) -> Index {
        self.log(index).into_iter().rfind(|entry| !entry.is_multiple_of(INDEXES)).unwrap_or_default()
    }

    /// A cluster's ancestors, and then itself.
    fn ancestry(&self, cluster: usize) -> Vec<usize> {
        let parent = self.clusters[cluster].fork.map(cluster_of);
        let mut ancestry = parent.map(|parent| self.ancestry(parent)).unwrap_or_default();
        ancestry.push(cluster);
        ancestry
    }

    fn claims(&self, cluster: usize) -> Vec<StoreClaim> {
        self.ancestry(cluster).iter().map(usize::to_string).zip(1..).collect()
    }

    fn save_id(&self, save: Index) -> SaveId {
        let epoch = self.ancestry(cluster_of(save)).len() as u64;
        SaveId { generation: Generation { epoch, token: save.into() }, sequence: 0 }
    }

    /// Whether `sources` have a state of each cluster that links this one to the first.
    fn is_linked(&self, cluster: usize, sources: &[Index]) -> bool {
        let has_state = |link: &usize| sources.iter().any(|source| cluster_of(*source) == *link);
        self.ancestry(cluster).iter().skip(1).all(has_state)
    }

    fn has_found(&self, property: &str) -> bool {
        self.found.as_ref().is_some_and(|found| found.contains(property))
    }
}

impl Lineage {
    fn has(&self, flaw: Flaw) -> bool {
        self.0.is_some_and(|(it, _)| it == flaw)
    }

    fn known(&self, world: &LineageState, index: Index) -> KnownState {
        let restored_from = match world.clusters[cluster_of(index)].fork.map(position) {
            _ if self.has(Flaw::IgnoresParents) => None,
            Some(fork) if self.has(Flaw::IgnoresForkIndex) => Some(StatePosition { index: u64::MAX, ..fork }),
            fork => fork,
        };
        KnownState { at: position(index), restored_from }
    }

    /// Returns each property with whether the choice of the state violates or reaches it.
    fn choose_state(&self, world: &LineageState, own: Option<Index>) -> Vec<(&'static str, bool)> {
        let sources = Vec::from_iter(world.states.values().copied().chain(own));
        let mut newest = world.states.clone();
        if self.has(Flaw::FetchesOnlyLastState) {
            newest.retain(|cluster, _| *cluster == world.owner);
        }
        if let Some(own) = own {
            let index = newest.entry(cluster_of(own)).or_default();
            *index = own.max(*index);
        }
        let newest = Vec::from_iter(newest.into_values());
        let known = Vec::from_iter(newest.iter().map(|index| self.known(world, *index)));
        let mut tips = Vec::from_iter(branches(&known).into_iter().map(|number| newest[number]));
        if self.has(Flaw::TakesLargestIndex) {
            tips = Vec::from_iter(newest.last().copied());
        }
        let has_diverged = tips.len() > 1;
        let by_yes = if has_diverged && !self.has(Flaw::YesTakesLatestBranch) {
            own.and_then(|own| own_branch(&known, &position(own))).map(|number| newest[number])
        } else {
            tips.last().copied()
        };
        let is_shown = |source: &Index| tips.iter().any(|tip| world.continues(*tip, *source));
        let has_all = |tip: &Index| sources.iter().all(|source| world.continues(*tip, *source));
        let are_linked = sources.iter().all(|source| world.is_linked(cluster_of(*source), &sources));
        vec![
            (OWN, by_yes.zip(own).is_some_and(|(taken, own)| !world.continues(taken, own))),
            (SHOWN, !sources.iter().all(is_shown)),
            (QUIET, has_diverged && are_linked && sources.iter().any(has_all)),
            (DIVERGED, has_diverged && by_yes.is_some()),
        ]
    }

    /// The same for the files, once the state `restored` is chosen or named.
    fn fill(&self, world: &LineageState, restored: Index, copy: Option<Index>) -> Vec<(&'static str, bool)> {
        let copies = copy.map(|copy| world.claims(cluster_of(copy))).unwrap_or_default();
        let backup = world.claims(world.owner);
        let backed_up = Vec::from_iter(world.states.values().copied());
        let states = Vec::from_iter(backed_up.iter().map(|index| self.known(world, *index)));
        let from = position(restored);
        let sources =
            FilesSources { copies: &copies, backup: &backup, restored_from: Some(&from), states: &states };
        let shared = match self.0.map(|(flaw, _)| flaw) {
            Some(Flaw::FillsFromAnyBranch) => sources.backup,
            Some(Flaw::TrustsStateOverCopy) => FilesSources { copies: &[], ..sources }.shared_claims(),
            Some(Flaw::IgnoresRestoredCluster) if copy.is_some() => {
                FilesSources { restored_from: None, ..sources }.shared_claims()
            }
            Some(Flaw::IgnoresStatesInBackup) => FilesSources { states: &[], ..sources }.shared_claims(),
            _ => sources.shared_claims(),
        };
        let is_asked = shared != sources.backup;

        // Files are not rolled back: without a copy, a cluster that continues the state belongs too.
        let goes_on =
            |cluster: usize| copy.is_none() && world.continues(world.clusters[cluster].last, restored);
        let mut chosen = world.ancestry(cluster_of(restored));
        chosen.extend(copy.map(|copy| world.ancestry(cluster_of(copy))).unwrap_or_default());
        for cluster in world.ancestry(world.owner).into_iter().filter(|cluster| goes_on(*cluster)) {
            chosen.extend(world.ancestry(cluster));
        }
        let is_same_history = world.owner == cluster_of(restored)
            || copy.is_some_and(|copy| world.ancestry(cluster_of(copy)).contains(&world.owner))
            || (goes_on(world.owner) && world.is_linked(world.owner, &backed_up));
        let mut found = vec![(USED, is_asked && is_same_history)];

        let mut answers = vec![(shared, chosen.clone())];
        if is_asked {
            answers.push((sources.backup, [chosen, world.ancestry(world.owner)].concat()));
        }
        let head = world.save_id(world.head(world.states[&world.owner]));
        let head = (!self.has(Flaw::IgnoresHeadOfBackup)).then_some(head);
        let own = copy.map(|copy| world.head(copy));
        let only_in_copy = own.filter(|own| !world.saves.contains(own));
        for (taken, chosen) in answers {
            let saves = world.saves.iter().copied();
            let admitted = saves.filter(|save| sources.admits(taken, world.save_id(*save), head));
            let result = admitted.chain(own).max_by_key(|save| world.save_id(*save));
            let is_listed =
                only_in_copy.is_some() && sources.may_mix(taken) && !self.has(Flaw::MixesSilently);
            let is_dropped = result.zip(only_in_copy).is_some_and(|(save, own)| !world.continues(save, own));
            found.extend([
                (FOREIGN, result.is_some_and(|save| !chosen.contains(&cluster_of(save)))),
                (KEPT, is_dropped && !is_listed),
                (MIXED, is_listed),
            ]);
        }
        found
    }

    fn restore(
        &self,
        world: &LineageState,
        own: Option<Index>,
        copy: Option<Index>,
    ) -> BTreeSet<&'static str> {
        let mut found = self.choose_state(world, own);
        for restored in world.states.values().copied().chain(own) {
            found.extend(self.fill(world, restored, copy));
        }
        let is_watched = |property: &str| self.0.is_none_or(|(_, watched)| watched == property);
        found.into_iter().filter(|(property, is_so)| *is_so && is_watched(property)).map(|it| it.0).collect()
    }
}

impl Explored for Lineage {}

impl Model for Lineage {
    type State = LineageState;
    type Action = LineageStep;

    fn init_states(&self) -> Vec<LineageState> {
        vec![LineageState {
            clusters: vec![Branch { last: 1, fork: None }],
            owner: 0,
            states: BTreeMap::from([(0, 1)]),
            saves: BTreeSet::from([1]),
            found: None,
        }]
    }

    fn actions(&self, world: &LineageState, steps: &mut Vec<LineageStep>) {
        use LineageStep::{BackUp, Restore, Save};
        if world.found.is_some() {
            return;
        }
        steps.push(Restore { state: None, copy: None });
        for (cluster, &Branch { last, .. }) in world.clusters.iter().enumerate() {
            // The first cluster begins with a save.
            let first = (last - last % INDEXES).max(1);
            if last == first {
                steps.push(Save(cluster));
            }
            steps.extend([BackUp(cluster), Restore { state: None, copy: Some(last) }]);
            for index in first..=last {
                steps.extend([None, Some(index)].map(|copy| Restore { state: Some(index), copy }));
                if world.clusters.len() < CLUSTERS_MAX {
                    steps.push(LineageStep::Branch(index));
                }
            }
        }
    }

    fn next_state(&self, world: &LineageState, step: LineageStep) -> Option<LineageState> {
        let mut next = world.clone();
        match step {
            LineageStep::Save(cluster) => next.clusters[cluster].last += 1,
            LineageStep::BackUp(cluster) => {
                let last = world.clusters[cluster].last;
                next.owner = cluster;
                next.states.insert(cluster, last);
                next.saves.insert(world.head(last));
            }
            LineageStep::Branch(index) => {
                let last = world.clusters.len() as Index * INDEXES;
                next.clusters.push(Branch { last, fork: Some(index) });
            }
            LineageStep::Restore { state, copy } => next.found = Some(self.restore(world, state, copy)),
        }
        (next != *world).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(OWN, |_, world| !world.has_found(OWN)),
            Property::<Self>::always(SHOWN, |_, world| !world.has_found(SHOWN)),
            Property::<Self>::always(QUIET, |_, world| !world.has_found(QUIET)),
            Property::<Self>::always(FOREIGN, |_, world| !world.has_found(FOREIGN)),
            Property::<Self>::always(KEPT, |_, world| !world.has_found(KEPT)),
            Property::<Self>::always(USED, |_, world| !world.has_found(USED)),
            Property::<Self>::sometimes(DIVERGED, |_, world| world.has_found(DIVERGED)),
            Property::<Self>::sometimes(MIXED, |_, world| world.has_found(MIXED)),
        ]
    }
}

/// The rules, and each broken one.
pub fn scenarios() -> Vec<Scenario<Lineage>> {
    let flawed = [
        ("lineage: takes the largest index", Flaw::TakesLargestIndex, OWN),
        ("lineage: an ancestor belongs past its fork", Flaw::IgnoresForkIndex, SHOWN),
        ("lineage: no ancestor belongs", Flaw::IgnoresParents, QUIET),
        ("lineage: fetches only the last state", Flaw::FetchesOnlyLastState, SHOWN),
        ("lineage: --yes takes the latest branch", Flaw::YesTakesLatestBranch, OWN),
        ("lineage: fills from any branch", Flaw::FillsFromAnyBranch, FOREIGN),
        ("lineage: trusts the state over the copy", Flaw::TrustsStateOverCopy, FOREIGN),
        ("lineage: ignores the restored cluster", Flaw::IgnoresRestoredCluster, USED),
        ("lineage: ignores the states in the backup", Flaw::IgnoresStatesInBackup, USED),
        ("lineage: ignores the head of the backup", Flaw::IgnoresHeadOfBackup, FOREIGN),
        ("lineage: mixes silently", Flaw::MixesSilently, KEPT),
    ];
    let flawed = flawed.map(|(name, flaw, property)| Scenario {
        name,
        model: Lineage(Some((flaw, property))),
        violates: Some(property),
    });
    [Scenario { name: "lineage", model: Lineage(None), violates: None }].into_iter().chain(flawed).collect()
}
