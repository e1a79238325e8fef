//! The bounds, the steps, the properties and the broken rules. A set of members, saves or directories is a
//! bit mask.

/// The bounds of a run.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The first voters.
    pub voters: u8,
    /// The members that are removed, if they are voters, or else promoted, in any order.
    pub changes: u8,
    /// The members that apply the log late.
    pub lagging: u8,
    /// The members that follow the log. The others only take uploads and fetch heads.
    pub followers: u8,
    /// One or two.
    pub keys: usize,
    /// Uploads, of which each may be abandoned.
    pub saves: usize,
    /// What can happen to a copy.
    pub faults: &'static [Fault],
    /// The members to which it can happen.
    pub fragile: u8,
    /// How often.
    pub faults_max: u8,
    /// Restores of the controllers. A run ends with the last.
    pub take_overs: u8,
    /// Packs arrive one by one, and a save may need its parent's. Otherwise they arrive with the manifest.
    pub has_packs: bool,
    /// A scan takes one entry at a time. Otherwise it is one step, once the copy has all heads.
    pub has_cursor: bool,
    /// A follower asks whether a save is lost. Needs [`Self::has_cursor`].
    pub finds_losses: bool,
    /// A directory notes the voters at any time. Otherwise only when it publishes an index.
    pub notes_early: bool,
    /// The copies collect.
    pub collects: bool,
}

/// How a copy is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The controller goes on with an empty directory.
    Emptied,
    /// The same, but the old directory can be given to a take-over.
    Unmounted,
    /// The controller is gone with its directory.
    Destroyed,
}

/// An event. Members, keys, saves and directories are numbered from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopiesStep {
    /// A drone begins a save, and abandons the previous one if that is not committed.
    Upload { key: usize, is_full: bool },
    /// A copy gets the pack that this save has added.
    Pack { member: usize, save: usize },
    /// A copy takes a manifest, and confirms the save if it is being uploaded.
    Manifest { member: usize, save: usize },
    /// The upload is committed with the confirmations so far, however old they are.
    Commit,
    /// A copy deletes what the key's head does not need.
    Collect { member: usize, key: usize },
    /// A member applies the log.
    Apply(usize),
    /// A follower reads the next entry, finishes it, or publishes its index at the end.
    Scan(usize),
    /// A member responds that it lacks the save of the caller's entry.
    Lacks { caller: usize, member: usize },
    /// A directory notes the voters that its member has applied.
    Note(usize),
    /// A copy is lost.
    Fail(usize, Fault),
    /// The log learns of a member's new directory.
    Record(usize),
    /// The promotion or removal of a member is first asked for.
    Ask(usize),
    /// The leader begins it.
    EnterJoint(usize),
    /// The leader finishes it.
    LeaveJoint,
    /// The controllers are restored with this set of directories, and take over without `--accept-loss`.
    TakeOver(u8),
}

/// What must not happen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Violation {
    /// A directory that is lost counts until the log learns of its successor.
    TooFewCopies,
    /// A copy counts as lost until its member is removed, or is on record again and has every head.
    Gone,
    /// A later committed save satisfies an earlier one, and a save that no member has is not needed.
    UntrueIndex,
    /// A later save will do, even if it was not committed.
    MissedSave,
    /// This includes an upload that the copy has confirmed.
    Collected,
}

impl Violation {
    /// The name of the property that it violates.
    pub fn property(self) -> &'static str {
        match self {
            Self::TooFewCopies => "a majority could each restore a save when it is committed",
            Self::Gone => "a head survives the loss of a minority of the copies",
            Self::UntrueIndex => "a copy is complete up to the index that it publishes",
            Self::MissedSave => "a take-over finds every committed save",
            Self::Collected => "a collection keeps what the head needs",
        }
    }
}

/// A broken rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Variant {
    /// One confirmation is enough.
    CommitOnOneCopy,
    /// In a joint membership the old voters are enough.
    CommitIgnoresJoint,
    /// A copy takes a manifest without its packs.
    ManifestBeforePacks,
    /// A confirmation names only the member.
    ConfirmsWithoutDirectory,
    /// An emptied directory keeps its id and its index.
    EmptyDiskIsComplete,
    /// The voters change at once.
    ChangeDoesNotWait,
    /// A change waits only for the index of its first request, although the voters have changed since.
    KeepsWantedIndex,
    /// A change does not wait for a majority of the present voters.
    ChangeIgnoresPresentVoters,
    /// A copy publishes its cursor after each entry.
    PublishesMidScan,
    /// A copy publishes an index before it has noted the voters as of that index.
    PublishesBeforeNoting,
    /// Any directory may respond that it lacks a save.
    AnyDirectoryMayLack,
    /// A member responds that it lacks a save although it knows of a later one.
    LacksCollectedSave,
    /// A copy collects from its newest manifest, committed or not.
    CollectsFromUpload,
    /// A collection deletes the packs of all earlier saves.
    CollectsSharedPacks,
    /// A take-over counts a directory that has never caught up.
    CountsIncomplete,
    /// A directory counts as caught up before it is on record.
    CompleteBeforeRecord,
    /// A directory counts as caught up although it has skipped a lost save.
    CompleteDespiteLoss,
    /// A take-over claims the epoch before its directories have noted it.
    ClaimsBeforeNoting,
    /// A directory keeps its cursor in a restored cluster.
    CursorSurvivesRestore,
    /// A directory that replaces another confirms saves before the other voters have noted it.
    ReplacementConfirmsAtOnce,
}
