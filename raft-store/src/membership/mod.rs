//! Which members the cluster has, and how that changes.
//!
//! ```text
//!   waiting process ──Add: committed──▶ learner ──caught up──▶ joint ──▶ voter ──Remove──▶ joint ──▶ removed,
//!   (waiting, naming)      its disk named     │  (by the leader's look)    ▲                          its id used forever
//!                                             └──────────Remove────────────┴── Move: another address, the same disk
//! ```
//!
//! *Ids belong to disks.* The membership records the disk identity of each member, which never changes. A new member gets
//! an id that was never used: the next, unless the operator chooses one. Asking again with the same disk gives the same id.
//! Its disk is named only once the entry that adds it is committed ([`crate::transport::client`]): before that the entry may
//! be removed from the logs, and the id given to another.
//!
//! *What survives a change of leader.* All of it is in the membership entries of the log: a learner exists
//! only to be promoted, so each leader promotes every learner that has caught up
//! (`duties::DutyStep::Promote`), while so many voters answer that its vote is not needed; a joint membership
//! whose leader was lost is completed by the next one (`duties::DutyStep::Flatten`).
//!
//! *Saved files.* A promotion and a voter's removal also wait for the replicas of the built-in store
//! (`changes::objection`).
//!
//! *Used ids.* Applying a membership entry records the ids in it ([`holdfast_tables::MemberIdsRecord`]); the
//! record is part of every snapshot. An id that is recorded and not in the membership was removed. A change is
//! proposed only on top of the membership that was looked at (a precondition that openraft checks at append), which
//! is applied here by then, so no id is missed.
//!
//! *A removed member* can't disturb the others: with pre-vote it never raises its term while a quorum hears
//! of a leader, its log is behind, and its peers refuse its hello and say why
//! ([`crate::cluster_view::membership::MembershipView::is_gone`]). Then, or when it applies the entry that
//! removes it, it stops serving: [`crate::cluster_view::membership::MembershipView::dismissed`]. Removal is
//! judged by the *applied* membership: an uncommitted one may yet be removed from the log, and then the
//! member's vote may be needed.

pub mod changes;
pub mod duties;
pub mod hand_over;
pub mod init;
mod loopback;
pub mod reachability;
pub mod waiting;
