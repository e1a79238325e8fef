//! Decides whether to accept a connection from a member, before any of its messages is handled.
//!
//! A hello that names the wrong receiver is refused and has no other effect: it must never stop a member.

use super::wire::{Hello, Refusal, Versions};
use crate::identity::naming::{DiskIdentity, Me, Start};
use holdfast_tables::codec::FORMAT_LEVEL_MIN;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KnownSender {
    /// The sender's disk in the committed membership, or `None` if the receiver does not know the sender.
    pub recorded: Option<DiskIdentity>,
    /// Whether the sender's removal has been applied here.
    pub removed: bool,
    /// The newest process start on the sender's disk that was seen here.
    pub seen: Option<Start>,
}

/// Accepts or refuses a peer's handshake. This member's log may lag, so two kinds of sender are accepted: an
/// unknown one that names this member's id and disk correctly, and one whose program supports only levels
/// above the `format_level` applied here.
pub fn judge(
    me: &Me,
    versions: &Versions,
    hello: &Hello,
    sender: &KnownSender,
    format_level: u32,
) -> Result<(), Refusal> {
    let own = Versions::own();
    if own.common_protocol(versions).is_none() {
        let (min, max) = (own.protocol_min, own.protocol_max);
        return Err(Refusal::Other(format!("it speaks the peer protocols {min} to {max}")));
    }
    if hello.cluster_id != me.cluster_id {
        return Err(Refusal::OtherCluster(me.cluster_id.clone()));
    }
    if hello.to != me.id || hello.to_identity.differs(me.disk.identity) {
        return Err(Refusal::OtherReceiver { id: me.id, identity: me.disk.identity });
    }
    if sender.removed {
        return Err(Refusal::Removed);
    }
    if let Some(recorded) = sender.recorded.filter(|recorded| recorded.differs(hello.from_identity)) {
        return Err(Refusal::OtherSender(recorded));
    }
    if !hello.starts.are_plausible() {
        return Err(Refusal::SetBack(hello.starts.last().number));
    }
    // The sender must support `FORMAT_LEVEL_MIN` even if the cluster's level is lower, because a leader
    // raises such a cluster to that level without asking its members.
    let needed = format_level.max(FORMAT_LEVEL_MIN);
    if versions.format_level_max < needed {
        return Err(Refusal::Other(level_error("the member that connects", versions, needed)));
    }
    match sender.seen.filter(|newest| !hello.starts.include(*newest)) {
        Some(newest) => Err(Refusal::SetBack(newest.number)),
        None => Ok(()),
    }
}

pub fn level_error(who: &str, versions: &Versions, format_level: u32) -> String {
    let remedy = if versions.format_level_max < format_level {
        "start a newer version there"
    } else {
        "raise the cluster's level, or start an earlier version there"
    };
    format!("{who} runs {versions}, and the cluster needs format level {format_level}: {remedy}")
}

#[cfg(test)]
mod tests {
    use super::super::wire::Mode;
    use super::*;
    use crate::identity::naming::{Disk, Starts};
    use holdfast_tables::codec::FORMAT_LEVEL_MAX;

    fn started() -> Starts {
        let mut starts = Starts::default();
        starts.begin();
        starts
    }

    fn me() -> Me {
        let disk = Disk { identity: DiskIdentity::random(), starts: Starts::default() };
        Me { id: 2, cluster_id: "c".into(), disk }
    }

    fn hello(me: &Me) -> Hello {
        Hello {
            cluster_id: "c".into(),
            from: 1,
            from_identity: DiskIdentity::random(),
            starts: started(),
            to: 2,
            to_identity: me.disk.identity,
            url: String::new(),
            mode: Mode::Rpc,
        }
    }

    fn judge(me: &Me, hello: &Hello, sender: &KnownSender) -> Result<(), Refusal> {
        super::judge(me, &Versions::own(), hello, sender, FORMAT_LEVEL_MAX)
    }

    #[test]
    fn a_receiver_refuses_a_hello_for_another_member() {
        let me = me();
        let right = hello(&me);
        assert_eq!(judge(&me, &right, &KnownSender::default()), Ok(()), "unknown senders are welcome");
        let receiver = Refusal::OtherReceiver { id: 2, identity: me.disk.identity };
        for (wrong, refusal) in [
            (Hello { to: 3, ..right.clone() }, receiver.clone()),
            (Hello { to_identity: DiskIdentity::random(), ..right.clone() }, receiver),
            (Hello { cluster_id: "d".into(), ..right.clone() }, Refusal::OtherCluster("c".into())),
        ] {
            assert_eq!(judge(&me, &wrong, &KnownSender::default()), Err(refusal), "{wrong:?}");
        }
    }

    #[test]
    fn a_sender_of_another_version_is_refused_only_if_it_is_too_old() {
        let (me, own) = (me(), Versions::own());
        let judge = |versions: &Versions, level| {
            super::judge(&me, versions, &hello(&me), &KnownSender::default(), level)
        };
        let next = Versions {
            protocol_max: own.protocol_max + 1,
            format_level_min: own.format_level_max + 1,
            format_level_max: own.format_level_max + 1,
            ..own.clone()
        };
        assert_eq!(own.common_protocol(&next), Some(own.protocol_max));
        assert_eq!(judge(&next, own.format_level_max), Ok(()), "this node may lag behind the level");
        let apart = Versions { protocol_min: own.protocol_max + 1, ..next };
        assert!(matches!(judge(&apart, 1), Err(Refusal::Other(_))));
        let refused = judge(&own, own.format_level_max + 1).unwrap_err().to_string();
        assert!(refused.contains("start a newer version"), "{refused}");
        let old = Versions { format_level_min: 1, format_level_max: FORMAT_LEVEL_MIN - 1, ..own.clone() };
        assert!(judge(&old, 1).is_err(), "it could not follow the raise");
    }

    #[test]
    fn a_sender_on_another_disk_or_removed_is_refused() {
        let me = me();
        let hello = hello(&me);
        let known = KnownSender { recorded: Some(hello.from_identity), ..KnownSender::default() };
        assert_eq!(judge(&me, &hello, &known), Ok(()));
        assert_eq!(judge(&me, &hello, &KnownSender { removed: true, ..known }), Err(Refusal::Removed));
        let other = DiskIdentity::random();
        let refused = judge(&me, &hello, &KnownSender { recorded: Some(other), ..known });
        assert_eq!(refused, Err(Refusal::OtherSender(other)));
    }

    #[test]
    fn a_copied_or_set_back_directory_is_refused() {
        let me = me();
        let mut starts = Starts::default();
        starts.begin();
        let copy = Hello { starts: starts.clone(), ..hello(&me) };
        starts.begin();
        let newest = starts.last();
        let seen = KnownSender { seen: Some(newest), ..KnownSender::default() };
        let real = Hello { starts, ..copy.clone() };
        assert_eq!(judge(&me, &real, &seen), Ok(()));
        assert_eq!(judge(&me, &copy, &seen), Err(Refusal::SetBack(newest.number)));
    }
}
