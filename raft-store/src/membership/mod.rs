//! Forms the cluster and changes its membership.
//!
//! ```text
//!   waiting process ──Add: committed──▶ learner ──caught up──▶ joint ──▶ voter ──Remove──▶ joint ──▶ removed,
//!   (no member id)         disk gets its id   │  (the leader promotes it)  ▲            (id never reused)
//!                                             └──────────Remove────────────┴── Move: another address, the same disk
//! ```
//!
//! *Ids belong to disks.* The membership records each member's disk identity, which never changes. A new
//! member gets an unused id: the next, unless the operator chooses one. A retry with the same disk gives the
//! same id. The new member is told its id only once the entry that adds it is committed
//! ([`crate::transport::client`]), because an uncommitted entry may be truncated and its id reassigned.
//!
//! *Changes survive a change of leader*, because their whole state is in the log's membership entries. Every
//! leader promotes each learner that has caught up, provided that enough voters respond without it, and
//! completes a joint membership that its predecessor left (`duties::DutyStep`).
//!
//! *Saved files.* Promoting or removing a voter also waits until saves are replicated (`changes::objection`).
//!
//! *Used ids.* Applying a membership entry records its ids ([`holdfast_tables::MemberIdsRecord`]). A recorded
//! id that is not in the membership was removed. openraft appends a change only if the membership is still
//! the one that the leader has applied, so no id is missed.
//!
//! *A removed member* cannot disturb the others: with pre-vote it never raises its term while a quorum has a
//! leader, its log is behind, and its peers refuse its hello
//! ([`crate::cluster_view::membership::MembershipView::is_gone`]). It stops serving on that refusal, or when
//! it applies its own removal ([`crate::cluster_view::membership::MembershipView::dismissed`]). Only an
//! *applied* removal counts, because an uncommitted one may be truncated and the member's vote needed again.

pub mod changes;
pub mod duties;
pub mod hand_over;
pub mod init;
mod loopback;
pub mod reachability;
pub mod waiting;
