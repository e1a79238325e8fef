//! Reads an object from any replica that has an intact copy, with hedged requests.

use crate::error::{ReplicaError, Result, reasons};
use crate::peers::Replied;
use crate::wire::{Integrity, Reply, SizeClass};
use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::timeout;

/// How long to wait for one replica before also asking the next.
const SMALL_HEAD_START: Duration = Duration::from_millis(50);
const BULK_HEAD_START: Duration = Duration::from_secs(1);
/// How long to wait for silent replicas once the other replies allow a result.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(1);

/// How many replicas must report an object absent before it counts as missing. No response is not a report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MissingOn {
    All,
    /// For an object that the caller can do without: one of an older save, or one a drone can upload again.
    Majority,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    pub bytes: Bytes,
    /// The size of the whole object.
    pub size: u64,
    pub(crate) integrity: Integrity,
    pub(crate) member: u64,
}

/// A member, and a request to it that is sent when it is first polled.
pub(crate) type Attempt<'a> = (u64, BoxFuture<'a, Result<Replied>>);

/// Returns the best copy of an object that any replica has. A damaged copy is returned only if there is no
/// other. `lacking` counts the replicas outside `attempts` that are known to lack the object.
pub(crate) async fn search(
    attempts: Vec<Attempt<'_>>,
    mut lacking: usize,
    missing_on: MissingOn,
    class: SizeClass,
) -> Result<Option<Found>> {
    let all = attempts.len() + lacking;
    let mut errors: BTreeMap<u64, ReplicaError> =
        attempts.iter().map(|(member, _)| (*member, ReplicaError::silent())).collect();
    let mut best: Option<Found> = None;
    let mut unsent = attempts.into_iter();
    let mut pending = FuturesUnordered::new();
    loop {
        pending.extend(unsent.next().map(|(member, reply)| async move { (member, reply.await) }));
        let has_result = best.as_ref().is_some_and(|it| it.integrity == Integrity::Unknown)
            || lacking == all
            || (missing_on == MissingOn::Majority && 2 * lacking > all);
        let wait = match unsent.len() {
            0 if has_result => STRAGGLER_TIMEOUT,
            0 => Duration::MAX,
            _ if class == SizeClass::Bulk => BULK_HEAD_START,
            _ => SMALL_HEAD_START,
        };
        let (member, reply) = match timeout(wait, pending.next()).await {
            Ok(Some(replied)) => replied,
            Err(_) if unsent.len() > 0 => continue,
            _ if has_result => return Ok(best),
            _ => {
                return Err(ReplicaError::Failed(format!(
                    "no copy that responds has the object: {}",
                    reasons(&errors)
                )));
            }
        };
        match reply {
            Ok((Reply::Object(size, integrity), bytes)) => {
                let found = Found { bytes, size, integrity, member };
                if integrity == Integrity::Good {
                    return Ok(Some(found));
                }
                errors.remove(&member);
                lacking += usize::from(integrity == Integrity::Damaged);
                best = best.into_iter().chain([found]).max_by_key(|it| it.integrity);
            }
            Ok((Reply::Lacks(_), _)) => {
                errors.remove(&member);
                lacking += 1;
            }
            Ok(_) => {}
            Err(error) => drop(errors.insert(member, error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    /// One replica for each letter: good, unknown, damaged, missing, failing or silent.
    async fn read(copies: &str, missing_on: MissingOn) -> Result<Option<u64>> {
        let reply = |letter| {
            let object = |integrity| Ok((Reply::Object(1, integrity), Bytes::new()));
            let reply = match letter {
                'g' => object(Integrity::Good),
                'u' => object(Integrity::Unknown),
                'd' => object(Integrity::Damaged),
                'm' => Ok((Reply::Lacks(1), Bytes::new())),
                'f' => Err(ReplicaError::Failed("broken".into())),
                _ => return std::future::pending().boxed(),
            };
            std::future::ready(reply).boxed()
        };
        let attempts = (1..).zip(copies.chars().map(reply)).collect();
        Ok(search(attempts, 0, missing_on, SizeClass::Small).await?.map(|found| found.member))
    }

    #[tokio::test]
    async fn the_best_copy_serves_and_a_failure_is_never_taken_for_a_missing_object() {
        for (copies, member) in
            [("sdg", Some(3)), ("umg", Some(3)), ("duf", Some(2)), ("mdm", Some(2)), ("mmm", None)]
        {
            assert_eq!(read(copies, MissingOn::All).await, Ok(member), "{copies}");
        }
        for copies in ["mmf", "mdf"] {
            assert!(
                read(copies, MissingOn::All).await.unwrap_err().to_string().ends_with("controller 3: broken")
            );
        }
        assert_eq!(read("mmf", MissingOn::Majority).await, Ok(None));
        assert_eq!(read("mmg", MissingOn::Majority).await, Ok(Some(3)));
        assert!(read("mff", MissingOn::Majority).await.is_err());
    }
}
