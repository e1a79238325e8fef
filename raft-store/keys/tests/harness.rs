//! One replica in memory, which applies one command per log entry.

use crate::toy_platform::{self, Context, ToyPlatform};
use holdfast_keys::{
    self as keys, EntryContext, Grant, KeyReads, KeyRefusal, Lock, LockToken, NamedKey, RenewKey, RenewMode,
    RenewOutcome, RenewRound, Renewer, SWEEP_KEYS_MAX, SweepKey, Withdrawal,
};
use holdfast_tables::codec::{Format, encode_at};
use holdfast_tables::{
    ChecksumSplit, ChecksumsRecord, ClusterRecord, Head, MemState, Position, ProgressRecord, StateError,
    Table, Txn, View, Writes, row_keys,
};
use holdfast_types::{DroneId, FencingToken, KeyConfig, LeaseConfig};

pub const NAMESPACE: &str = "ns";
pub const EVENTS_KEPT: u32 = 8;

#[derive(Debug, Clone)]
pub enum Command {
    /// A command for the key of this name.
    Key(String, KeyCommand),
    Renew {
        renewer: Renewer<'static>,
        items: Vec<RenewKey>,
        join: bool,
    },
    Round(Renewer<'static>, RenewRound),
    Sweep(Vec<SweepKey>),
}

#[derive(Debug, Clone)]
pub enum KeyCommand {
    Start {
        backend: String,
        drone: i32,
        ttl_ms: Option<u64>,
    },
    End,
    Disown,
    /// `claim` is the claim's id and the attempt.
    Lock {
        holder: String,
        ttl_ms: Option<u64>,
        claim: Option<(u128, u64)>,
    },
    RenewLock(u64),
    Unlock(u64),
    Stop(u64),
    MarkManaged,
    Withdraw(Withdrawal),
    AllowRenew(bool),
    Revoke,
}

#[derive(Debug, PartialEq)]
pub enum Reply {
    Granted { token: u64, ttl_ms: u64 },
    Refused(KeyRefusal),
    Changed(bool),
    Renewals(Vec<RenewOutcome>),
    Round(Option<RenewOutcome>),
    Done,
}

pub struct Replica {
    pub state: MemState,
    pub head: Head,
    pub platform: ToyPlatform,
    /// The log index of the last entry.
    pub index: u64,
    /// The cluster time of the next entry.
    pub now_ms: u64,
}

impl Replica {
    /// A cluster whose keys expire after 60 s, which is also the longest ttl.
    pub fn new(format_level: u32) -> Self {
        let cluster = ClusterRecord {
            cluster_id: "cluster".to_owned(),
            token_secret: [0; 32],
            lease: LeaseConfig::default(),
            terminated_keep_ms: 0,
            key_events_kept: EVENTS_KEPT,
            max_ttl_ms: None,
        };
        let head = Head {
            format_level,
            cluster: Some(cluster.clone()),
            progress: ProgressRecord::default(),
            checksums: ChecksumsRecord::default(),
            superseded_by: None,
        };
        let mut replica =
            Self { state: MemState::default(), head, platform: ToyPlatform::default(), index: 0, now_ms: 0 };
        replica.put_meta(row_keys::CLUSTER, &cluster);
        replica
    }

    pub fn put_meta(&mut self, row: &[u8], record: &impl Format) {
        let bytes = encode_at(record, self.head.format_level);
        self.state.commit(Writes::from([((Table::Meta, row.to_vec()), Some(bytes))]));
    }

    pub fn set_split(&mut self, is_split: bool) {
        self.head.checksums.split = is_split.then(|| ChecksumSplit { index: 1, values: Vec::new() });
    }

    pub fn set_superseded(&mut self, is_superseded: bool) {
        self.head.superseded_by = is_superseded.then(|| "successor".to_owned());
    }

    /// Applies the next entry. Returns its reply and what it wrote.
    pub fn apply(&mut self, command: &Command) -> (Reply, Writes) {
        self.index += 1;
        self.head.progress.cluster_time_ms = self.now_ms;
        self.platform.freed.clear();
        let mut txn = Txn::new(&self.state);
        let at = Position { term: 1, index: self.index };
        let mut cx = EntryContext::begin(&mut txn, at, self.head.clone(), std::mem::take(&mut self.platform));
        let reply = run(&mut cx, command).expect("the entry stops the replica");
        (self.platform, _, _) = cx.finish();
        self.head = txn.head().unwrap();
        let written = txn.entry_writes().clone();
        let writes = txn.into_writes();
        self.state.commit(writes);
        (reply, written)
    }

    pub fn view(&self) -> View<&MemState> {
        View(&self.state)
    }

    pub fn keys(&self) -> Vec<NamedKey> {
        self.view().keys(None, "", None, 1000).unwrap().0
    }

    /// The keys of a table's rows.
    pub fn rows(&self, table: Table) -> Vec<&[u8]> {
        self.state.rows().filter(|((of, _), _)| *of == table).map(|((_, row), _)| row.as_slice()).collect()
    }

    /// The sweep that a leader would propose now.
    pub fn propose_sweep(&self) -> Command {
        Command::Sweep(self.view().expired_candidates(self.now_ms, SWEEP_KEYS_MAX).unwrap())
    }

    /// The round that a leader would propose now to renew all members but those in `leave`.
    pub fn propose_round(
        &self,
        renewer: Renewer<'static>,
        own_ttl_ms: Option<u64>,
        leave: Vec<String>,
    ) -> Command {
        let serial = self.view().rounds(renewer).unwrap().get(own_ttl_ms).map_or(0, |round| round.serial);
        let members = self.view().members(renewer, own_ttl_ms).unwrap();
        let staying = members.iter().filter(|member| !leave.iter().any(|id| id == member.id.as_str()));
        let members = staying.count().try_into().unwrap();
        Command::Round(renewer, RenewRound { own_ttl_ms, serial, leave, members })
    }
}

fn run(cx: &mut Context, command: &Command) -> Result<Reply, StateError> {
    match command {
        Command::Key(name, command) => run_on_key(cx, name, command.clone()),
        Command::Renew { renewer, items, join } => {
            let mode = if *join { RenewMode::JoinRounds } else { RenewMode::RenewOnly };
            keys::renew_keys(cx, *renewer, items, mode).map(Reply::Renewals)
        }
        Command::Round(renewer, round) => keys::renew_round(cx, *renewer, round).map(Reply::Round),
        Command::Sweep(seen) => keys::sweep(cx, seen).map(|()| Reply::Done),
    }
}

fn run_on_key(cx: &mut Context, name: &str, command: KeyCommand) -> Result<Reply, StateError> {
    let key = KeyConfig { namespace: NAMESPACE.to_owned(), name: name.to_owned(), tag: String::new() };
    let held = |token| LockToken {
        namespace: NAMESPACE.to_owned(),
        name: name.to_owned(),
        token: FencingToken(token),
    };
    let granted = |result: Result<Grant, KeyRefusal>| {
        result.map_or_else(Reply::Refused, |Grant { token, lease }| Reply::Granted {
            token: token.0,
            ttl_ms: lease.expiry_ms,
        })
    };
    Ok(match command {
        KeyCommand::Start { backend, drone, ttl_ms } => {
            granted(toy_platform::start(cx, key, &backend, DroneId(drone), ttl_ms)?)
        }
        KeyCommand::End => Reply::Changed(toy_platform::end(cx, &key)?),
        KeyCommand::Disown => Reply::Changed(toy_platform::disown(cx, &key)?),
        KeyCommand::Lock { holder, ttl_ms, claim } => {
            let lock = Lock { key, holder, expiry_ms: ttl_ms };
            granted(match claim {
                Some((id, attempt)) => keys::claim_lock(cx, &lock, id, attempt)?,
                None => keys::acquire_lock(cx, &lock)?,
            })
        }
        KeyCommand::RenewLock(token) => granted(keys::renew_lock(cx, &held(token))?),
        KeyCommand::Unlock(token) => Reply::Changed(keys::unlock(cx, &held(token))?),
        KeyCommand::Stop(token) => Reply::Changed(keys::stop_lock(cx, &held(token))?),
        KeyCommand::MarkManaged => keys::mark_managed(cx, key.as_name()).map(|()| Reply::Done)?,
        KeyCommand::Withdraw(what) => Reply::Changed(keys::withdraw(cx, key.as_name(), &what)?),
        KeyCommand::AllowRenew(allow) => match cx.view().key(key.as_name())? {
            Some(record) => Reply::Changed(keys::set_allow_renew(cx, key.as_name(), record, allow)?),
            None => Reply::Changed(false),
        },
        KeyCommand::Revoke => {
            keys::revoke_key(cx, key.as_name())?.map_or_else(Reply::Refused, |()| Reply::Done)
        }
    })
}
