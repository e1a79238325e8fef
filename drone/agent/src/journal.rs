//! The durable record of a backend that this drone, or an earlier one in its data directory, has accepted.
//!
//! ```text
//!   DIR/backends/<id>/journal    made durable before the guard is started; removed when the end is acknowledged
//!   DIR/backends/<id>/end        the end that a controller asked for, made durable before that is acknowledged
//!   DIR/backends/<id>/outcome    the guard's reports, once nothing of the backend is left
//! ```
//!
//! Times are on `CLOCK_BOOTTIME` and belong to one boot, so neither the wall clock nor a reboot changes their
//! meaning. The deadlines are the initial ones; the guard holds and reports the current ones.
//!
//! A record is one line with its version and checksum, and one line of JSON. If it is damaged, the backend's
//! processes are killed and its key is left to expire.
//!
//! # How to change these files
//!
//! A drone can be upgraded and rolled back while its backends run.
//!
//! - *A new field* gets `#[serde(default)]` and needs no new version: earlier drones ignore it.
//! - *A new termination kind or reason* needs no new version: an earlier drone reads it as a soft one.
//! - *A new version* is for a journal that an earlier drone must not act on. It does not adopt such a
//!   backend: the guard ends the backend at its deadline, the key expires, and the id is never started again
//!   ([`DirVerdict::Newer`]). Raise [`VERSION`], and read the earlier versions too.

use holdfast_api::http::{LiveCheck, RunOptions};
use holdfast_api::{KeyConfig, LeaseConfig, TerminationKind, TerminationReason};
use holdfast_types::guard::{OUTCOME_VERSION, OutcomeHead, Report};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

pub const JOURNAL: &str = "journal";
pub const END: &str = "end";
/// Maximum size of a record, which holds little more than a key's escaped names.
pub const JOURNAL_BYTES_MAX: u64 = 64 * 1024;
pub const OUTCOME_BYTES_MAX: u64 = 1024 * 1024;
/// The version in which journals are written. Version 1 differs only in that it never has a `lease`.
pub const VERSION: u32 = 2;
/// The oldest version of a journal, and the version of an [`EndNote`].
const VERSION_FIRST: u32 = 1;
const HEAD: &str = "holdfast-journal ";
const END_HEAD: &str = "holdfast-end ";
const CHECKSUM_DIGITS: usize = 8;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The boot to which this record's times refer.
    pub boot_id: String,
    /// The id of the data directory in which the backend was started. Absent in records of older releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_id: Option<String>,
    pub backend: String,
    pub key: KeyConfig,
    pub token: u64,
    pub address: SocketAddr,
    /// The initial soft deadline, in milliseconds of `CLOCK_BOOTTIME`.
    pub soft_boot_ms: i64,
    /// The initial hard deadline, in milliseconds of `CLOCK_BOOTTIME`.
    pub hard_boot_ms: i64,
    /// The options without `lease` and `live`, which are stored in the fields below.
    #[serde(default)]
    pub options: RunOptions,
    /// The backend runs only in a PID namespace or a container, so none of its processes can escape.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub contained: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_container: bool,
    /// The identity of the file that the guard locks: see [`crate::Evidence`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guard_log: Option<FileId>,
    /// The key's lease timing, if it overrides the cluster's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<LeaseConfig>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub live: Option<LiveCheck>,
}

/// A device and inode, which identify a file or namespace within one boot while it is in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileId {
    pub device: u64,
    pub inode: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Damage {
    #[error("it is damaged: {0}")]
    Content(String),
    /// The journal is missing although a guard is running.
    #[error("there is none, though a guard holds the directory")]
    Missing,
    /// The journal names a different backend than its directory.
    #[error("it is of backend {0}")]
    Other(String),
    /// A newer drone wrote the journal, in this version.
    #[error("it has version {0}, of a newer holdfast-drone; this one reads up to {VERSION}")]
    Newer(u32),
}

/// The durable record of a controller's termination request, written before it is acknowledged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndNote {
    /// The boot to which `kill_boot_ms` refers.
    pub boot_id: String,
    pub kind: TerminationKind,
    pub reason: TerminationReason,
    /// When a soft termination's grace period ends, in milliseconds of `CLOCK_BOOTTIME`.
    pub kill_boot_ms: i64,
}

fn encode(head: &str, version: u32, content: &impl Serialize) -> Result<Vec<u8>, serde_json::Error> {
    let json = serde_json::to_string(content)?;
    let checksum = crc32fast::hash(json.as_bytes());
    Ok(format!("{head}{version} {checksum:0CHECKSUM_DIGITS$x}\n{json}\n").into_bytes())
}

/// Decodes a record, verifying its header and checksum. Rejects versions above `newest`.
fn decode<T: DeserializeOwned>(head: &str, newest: u32, bytes: &[u8]) -> Result<T, Damage> {
    let damaged = |what: &str| Damage::Content(what.to_owned());
    let text = std::str::from_utf8(bytes).map_err(|_| damaged("it is not text"))?;
    let (version, rest) = text
        .strip_prefix(head)
        .and_then(|rest| rest.split_once(' '))
        .and_then(|(version, rest)| Some((version.parse::<u32>().ok()?, rest)))
        .ok_or_else(|| damaged("it does not begin as a record does"))?;
    match version {
        newer if newer > newest => return Err(Damage::Newer(newer)),
        VERSION_FIRST.. => {}
        _ => return Err(damaged("it has a version that never was")),
    }
    let (checksum, json) = rest.split_once('\n').ok_or_else(|| damaged("it ends in its first line"))?;
    let json = json.strip_suffix('\n').ok_or_else(|| damaged("it does not end with its second line"))?;
    if format!("{:0CHECKSUM_DIGITS$x}", crc32fast::hash(json.as_bytes())) != checksum {
        return Err(damaged("the checksum does not fit"));
    }
    serde_json::from_str(json).map_err(|e| Damage::Content(e.to_string()))
}

impl Record {
    pub fn encode(&self) -> Result<Vec<u8>, serde_json::Error> {
        encode(HEAD, VERSION, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, Damage> {
        decode(HEAD, VERSION, bytes)
    }
}

impl EndNote {
    pub fn encode(&self) -> Result<Vec<u8>, serde_json::Error> {
        encode(END_HEAD, VERSION_FIRST, self)
    }

    /// Decodes a stored termination request. An unreadable one still counts, as a soft termination whose
    /// grace period begins when the guard is found.
    fn read(content: &Content, boot_id: &str) -> Option<Self> {
        let unreadable = Self {
            boot_id: boot_id.to_owned(),
            kind: TerminationKind::Soft,
            reason: TerminationReason::External,
            kill_boot_ms: i64::MIN,
        };
        match content {
            Content::None => None,
            Content::Bytes(bytes) => Some(decode(END_HEAD, VERSION_FIRST, bytes).unwrap_or(unreadable)),
            Content::NoFile => Some(unreadable),
        }
    }
}

/// The state of an inherited backend, according to its directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DirVerdict {
    /// The backend's end was acknowledged, or it was never accepted.
    Finished,
    /// The backend's guard is alive.
    Guarded(Record),
    /// The guard saw the backend end, and left these reports.
    Ended(Record, Vec<Report>),
    /// This same machine has rebooted since, so the backend is certainly gone.
    OtherBoot(Record),
    /// The backend is from another boot, and may still run on another machine. Nothing can be reported.
    Elsewhere(Record),
    /// No guard holds the directory or has reported an end. The guard has died, or the directory was copied.
    Unguarded(Record),
    /// A newer drone started the backend, with this journal version. Its live guard will terminate it.
    Newer(u32),
    /// The journal is unusable, so any remaining processes must be killed.
    Damaged(Damage),
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Content {
    #[default]
    None,
    Bytes(Vec<u8>),
    /// The entry is not a regular file, but for example a directory, a FIFO or a symlink.
    NoFile,
}

impl Content {
    pub fn bytes(&self) -> Option<&[u8]> {
        if let Self::Bytes(bytes) = self { Some(bytes) } else { None }
    }
}

#[derive(Debug, Clone, Default)]
pub struct Found {
    pub journal: Content,
    /// A guard holds the directory's lock.
    pub guarded: bool,
    pub outcome: Content,
    /// The encoded [`EndNote`].
    pub end: Content,
}

/// The ids of the current boot and data directory, which tell a reboot apart from another machine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Boot {
    pub id: String,
    /// The data directory's random id. A directory that is moved to another machine gets a new one.
    pub data_id: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Judged {
    pub verdict: DirVerdict,
    pub end: Option<EndNote>,
}

/// Determines the state of `backend` from the contents of its directory.
pub fn judge(backend: &str, found: &Found, boot: &Boot) -> Judged {
    Judged { verdict: verdict(backend, found, boot), end: EndNote::read(&found.end, &boot.id) }
}

fn verdict(backend: &str, found: &Found, boot: &Boot) -> DirVerdict {
    let record = match &found.journal {
        Content::Bytes(bytes) => Record::decode(bytes),
        Content::NoFile => Err(Damage::Content("it is no file".into())),
        Content::None if found.guarded => Err(Damage::Missing),
        Content::None => return DirVerdict::Finished,
    };
    let record = match record {
        Ok(record) if record.backend != backend => return DirVerdict::Damaged(Damage::Other(record.backend)),
        Ok(record) => record,
        Err(Damage::Newer(version)) if found.guarded => return DirVerdict::Newer(version),
        Err(damage) => return DirVerdict::Damaged(damage),
    };
    if record.boot_id != boot.id {
        let same_machine = record.data_id.as_ref() == Some(&boot.data_id);
        return match (found.guarded, same_machine) {
            // A guard's lock cannot survive a reboot, so another machine must be sharing the directory.
            (true, _) => DirVerdict::Damaged(Damage::Content(
                "it is of another boot, but a guard holds the directory".into(),
            )),
            (false, true) => DirVerdict::OtherBoot(record),
            (false, false) => DirVerdict::Elsewhere(record),
        };
    }
    if found.guarded {
        return DirVerdict::Guarded(record);
    }
    match found.outcome.bytes().and_then(outcome) {
        Some(reports) => DirVerdict::Ended(record, reports),
        None => DirVerdict::Unguarded(record),
    }
}

/// Parses a guard's outcome file. Returns `None` if it is incomplete or of a newer version.
fn outcome(bytes: &[u8]) -> Option<Vec<Report>> {
    let mut lines = bytes.split(|b| *b == b'\n').filter(|line| !line.is_empty());
    let head: OutcomeHead = serde_json::from_slice(lines.next()?).ok()?;
    if head.version > OUTCOME_VERSION {
        return None;
    }
    // Skip unknown reports, which a newer guard may have written.
    let reports: Vec<Report> = lines.filter_map(|line| serde_json::from_slice(line).ok()).collect();
    (reports.last() == Some(&Report::Gone)).then_some(reports)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn record() -> Record {
        Record {
            boot_id: "boot-1".into(),
            data_id: Some("di-1".into()),
            backend: "ba-1".into(),
            key: KeyConfig { name: "schlüssel\n\"1\"".into(), namespace: "n".into(), tag: "t".into() },
            token: u64::MAX,
            address: "[::1]:20001".parse().unwrap(),
            soft_boot_ms: -1,
            hard_boot_ms: i64::MAX,
            options: Default::default(),
            contained: false,
            is_container: false,
            guard_log: None,
            lease: None,
            live: None,
        }
    }

    /// Each head is the one that releases up to 0.7 have stored.
    #[test]
    fn stored_journals_are_read_and_written_again_in_the_newest_version() {
        const COMMON: &str = concat!(
            r#"{"boot_id":"boot-1","data_id":"di-1","backend":"ba-1","key":{"name":"k","namespace":"","tag":""},"#,
            r#""token":7,"address":"[::1]:20001","soft_boot_ms":-1,"hard_boot_ms":2,"options":{}"#
        );
        let key = KeyConfig { name: "k".into(), ..KeyConfig::default() };
        let plain = Record { key, token: 7, hard_boot_ms: 2, ..record() };
        let live = Record { contained: true, live: Some(LiveCheck::new("/up")), ..plain.clone() };
        let lease = LeaseConfig { renew_ms: 1, soft_terminate_ms: 2, hard_terminate_ms: 3, expiry_ms: 4 };
        let own = Record { lease: Some(lease), ..live.clone() };
        let guard_log = Some(FileId { device: 1, inode: 2 });
        let container = Record { is_container: true, guard_log, ..plain.clone() };
        for (record, head, rest) in [
            (plain, "1 70afbbf9", ""),
            (live, "1 18a68315", r#","contained":true,"live":{"http":"/up"}"#),
            (
                own,
                "2 23bfce74",
                concat!(
                    r#","contained":true,"lease":{"renew_ms":1,"soft_terminate_ms":2,"#,
                    r#""hard_terminate_ms":3,"expiry_ms":4},"live":{"http":"/up"}"#
                ),
            ),
            (container, "1 d1da15fd", r#","is_container":true,"guard_log":{"device":1,"inode":2}"#),
        ] {
            let journal = format!("holdfast-journal {head}\n{COMMON}{rest}}}\n");
            let written = String::from_utf8(record.encode().unwrap()).unwrap();
            assert_eq!(written, journal.replacen(" 1 ", " 2 ", 1));
            assert_eq!(Record::decode(journal.as_bytes()), Ok(record));
        }
    }

    fn found(journal: Option<Vec<u8>>, guarded: bool, outcome: Option<&str>) -> Found {
        let content = |bytes: Option<Vec<u8>>| bytes.map_or(Content::None, Content::Bytes);
        Found {
            journal: content(journal),
            guarded,
            outcome: content(outcome.map(|text| text.as_bytes().to_vec())),
            ..Found::default()
        }
    }

    fn boot(id: &str, data_id: &str) -> Boot {
        Boot { id: id.into(), data_id: data_id.into() }
    }

    fn verdict_of(found: &Found) -> DirVerdict {
        judge("ba-1", found, &boot("boot-1", "di-1")).verdict
    }

    #[test]
    fn a_record_is_read_as_it_was_written() {
        assert_eq!(Record::decode(&record().encode().unwrap()), Ok(record()));
    }

    /// A journal as a newer drone writes it.
    fn newer(version: u32, json: &str) -> Vec<u8> {
        format!("{HEAD}{version} {:08x}\n{json}\n", crc32fast::hash(json.as_bytes())).into_bytes()
    }

    #[test]
    fn a_field_that_a_newer_drone_has_added_is_ignored() {
        let json = serde_json::to_string(&record()).unwrap().replacen('{', "{\"new\":[1],", 1);
        assert_eq!(Record::decode(&newer(VERSION, &json)), Ok(record()));
    }

    #[test]
    fn a_journal_of_a_newer_version_is_left_to_its_guard() {
        let journal = newer(VERSION + 1, "[\"something else\"]");
        assert_eq!(verdict_of(&found(Some(journal.clone()), true, None)), DirVerdict::Newer(VERSION + 1));
        // Without a guard nobody else ends the remains, and nothing is reported, whatever the outcome says.
        for outcome in [None, Some("\"gone\"\n")] {
            let verdict = verdict_of(&found(Some(journal.clone()), false, outcome));
            assert_eq!(verdict, DirVerdict::Damaged(Damage::Newer(VERSION + 1)));
        }
    }

    #[test]
    fn every_flipped_bit_and_every_missing_byte_is_damage() {
        let bytes = record().encode().unwrap();
        for at in 0..bytes.len() {
            assert!(Record::decode(&bytes[..at]).is_err(), "cut at {at}");
            for bit in 0..8 {
                let mut flipped = bytes.clone();
                flipped[at] ^= 1 << bit;
                assert!(Record::decode(&flipped).is_err(), "byte {at} bit {bit}");
            }
        }
        let longer = [&bytes[..], b"x"].concat();
        assert!(Record::decode(&longer).is_err());
        assert!(Record::decode(&[]).is_err());
    }

    #[test]
    fn what_is_found_decides_what_becomes_of_a_backend() {
        let whole = || Some(record().encode().unwrap());
        let gone = "{\"version\":1}\n{\"started\":{\"pid\":7}}\n{\"exited\":{\"code\":3,\"signal\":null}}\n\"gone\"\n";
        let judge = |found: Found| verdict_of(&found);
        assert_eq!(judge(found(None, false, None)), DirVerdict::Finished);
        assert_eq!(judge(found(None, false, Some(gone))), DirVerdict::Finished);
        assert_eq!(judge(found(None, true, None)), DirVerdict::Damaged(Damage::Missing));
        assert_eq!(judge(found(whole(), true, None)), DirVerdict::Guarded(record()));
        assert_eq!(judge(found(whole(), false, None)), DirVerdict::Unguarded(record()));
        let reports =
            vec![Report::Started { pid: 7 }, Report::Exited { code: Some(3), signal: None }, Report::Gone];
        assert_eq!(judge(found(whole(), false, Some(gone))), DirVerdict::Ended(record(), reports));
        // An outcome that breaks off is none; unknown reports are ignored.
        assert_eq!(judge(found(whole(), false, Some(&gone[..55]))), DirVerdict::Unguarded(record()));
        let newer = gone.replacen('\n', "\n{\"new\":1}\n", 1);
        assert!(
            matches!(judge(found(whole(), false, Some(&newer))), DirVerdict::Ended(_, reports) if reports.len() == 3)
        );
        let newer = gone.replacen('1', "2", 1);
        assert_eq!(judge(found(whole(), false, Some(&newer))), DirVerdict::Unguarded(record()));
        let mut damaged = whole().unwrap();
        damaged[30] ^= 1;
        assert!(matches!(judge(found(Some(damaged), false, Some(gone))), DirVerdict::Damaged(_)));
        assert!(matches!(judge(found(Some(Vec::new()), false, None)), DirVerdict::Damaged(_)));
        let no_file = Found { journal: Content::NoFile, ..Found::default() };
        assert!(matches!(judge(no_file), DirVerdict::Damaged(_)));
        let no_outcome = Found { outcome: Content::NoFile, ..found(whole(), false, None) };
        assert_eq!(judge(no_outcome), DirVerdict::Unguarded(record()));
    }

    #[test]
    fn another_boot_proves_an_end_only_on_certainly_the_same_machine() {
        let found = |guarded| found(Some(record().encode().unwrap()), guarded, None);
        let judge = |guarded, data_id| judge("ba-1", &found(guarded), &boot("boot-2", data_id)).verdict;
        assert_eq!(judge(false, "di-1"), DirVerdict::OtherBoot(record()));
        assert_eq!(judge(false, "di-2"), DirVerdict::Elsewhere(record()));
        // The directory is shared with another machine, which must not be.
        assert!(matches!(judge(true, "di-1"), DirVerdict::Damaged(_)));
        // An earlier release does not say which machine it was.
        let older = Record { data_id: None, ..record() };
        let unnamed = Found { journal: Content::Bytes(older.encode().unwrap()), ..Found::default() };
        assert_eq!(
            super::judge("ba-1", &unnamed, &boot("boot-2", "di-1")).verdict,
            DirVerdict::Elsewhere(older)
        );
    }

    #[test]
    fn a_record_in_another_backends_directory_is_damage() {
        let found = found(Some(record().encode().unwrap()), false, None);
        let verdict = judge("ba-2", &found, &boot("boot-1", "di-1")).verdict;
        assert_eq!(verdict, DirVerdict::Damaged(Damage::Other("ba-1".into())));
    }

    #[test]
    fn a_noted_end_is_never_lost_even_if_the_note_is_damaged() {
        let note = EndNote {
            boot_id: "boot-1".into(),
            kind: TerminationKind::Hard,
            reason: TerminationReason::Swept,
            kill_boot_ms: 7,
        };
        let whole = note.encode().unwrap();
        let end =
            |content| judge("ba-1", &Found { end: content, ..Found::default() }, &boot("b", "di-1")).end;
        assert_eq!(end(Content::None), None);
        assert_eq!(end(Content::Bytes(whole.clone())), Some(note));
        let text = String::from_utf8(whole.clone()).unwrap();
        let newer = text.replacen(" 1 ", " 2 ", 1).into_bytes();
        let damaged = [whole[..20].to_vec(), Vec::new(), newer].map(Content::Bytes);
        for damaged in damaged.into_iter().chain([Content::NoFile]) {
            assert!(matches!(end(damaged), Some(EndNote { kind: TerminationKind::Soft, .. })));
        }
    }
}
