//! Loses the cluster, and lets a new one take over some of its directories.

use crate::controller::{kill, start};
use crate::faults::disturb;
use crate::oracle::{self, Check, Sabotage};
use crate::scenario::{eventually, own};
use crate::world::{SECOND, World, keys};
use futures::future::{join, join_all};
use holdfast_copies::TakeOverError;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::time::sleep;

/// `remains` says which directory of each member the new cluster gets.
pub async fn lose_cluster_and_take_over(world: &Arc<World>, remains: impl Fn(u64) -> Option<PathBuf>) {
    for &member in &world.last().members {
        kill(world, member);
    }
    sleep(SECOND).await;
    let lost = world.last();
    let first_index = world.log.lock().first_index;
    let backup = world.log.lock().at(first_index + world.below(lost.index - first_index));
    let (members, has_majority) = move_directories(world, remains);
    let survives = |key: &_, id| members.iter().any(|member| oracle::has(world, *member, key, id));
    let surviving_heads = keys().map(|key| {
        world.exemptions.lock().gone.extend(
            backup
                .named(&key)
                .into_iter()
                .filter(|id| !lost.named(&key).contains(id) || !survives(&key, *id)),
        );
        let heads = world.log.lock().heads_since(first_index, &key);
        heads.into_iter().map(|save| save.id).rfind(|id| survives(&key, *id))
    });

    world.log.lock().form(&backup.state, &members, world.now_ms());
    for &member in &members {
        start(world, member, world.last().index);
    }
    sleep(3 * SECOND).await;
    let mut has_consent = false;
    let forges_consent = world.sabotage == Some(Sabotage::ForgeConsent);
    let faults = join_all((0..world.below(8)).map(|_| disturb(world)));
    let first_attempt = async {
        sleep(world.up_to_ms(8_000)).await;
        attempt(world, forges_consent).await
    };
    if join(first_attempt, faults).await.0 != Ok(true) {
        world.outlast_all().await;
        // A lost frame holds its connection for half a minute.
        sleep(40 * SECOND).await;
        eventually(world, async || {
            if attempt(world, has_consent || forges_consent).await? {
                return Ok(());
            }
            has_consent = true;
            Err("the take-over is refused".into())
        })
        .await;
    }

    if has_consent && has_majority {
        world.fail(
            Check::TakeOver,
            "it asks for consent although it has a majority of the directories".into(),
        );
    }
    for (key, surviving) in keys().iter().zip(surviving_heads) {
        let least = if has_consent { surviving } else { lost.head(key).map(|head| head.id) };
        let adopted = world.last().head(key).map(|head| head.id);
        if adopted < least {
            world.fail(Check::TakeOver, format!("{} goes back from {least:?} to {adopted:?}", key.name));
        }
    }
}

/// Returns the new members, and whether they certainly have a majority of the last voters' directories.
fn move_directories(world: &World, remains: impl Fn(u64) -> Option<PathBuf>) -> (Vec<u64>, bool) {
    let mut exemptions = world.exemptions.lock();
    let harmed = exemptions.harmed.take();
    let mut members = Vec::new();
    let mut intact = 0;
    for &old in &world.last().members {
        let member = world.new_member();
        members.push(member);
        if let Some(dir) = remains(old)
            && fs::rename(&dir, world.directory(member)).is_ok()
        {
            world.note(format!("controller {member} gets {}", dir.file_name().unwrap().display()));
            intact += usize::from(harmed != Some(old));
        }
    }
    let has_majority = 2 * intact > members.len() && !exemptions.voters_changed;
    (members, has_majority)
}

/// Returns false if the take-over needs consent to a loss.
async fn attempt(world: &World, accepts_loss: bool) -> Result<bool, String> {
    let via = world.any_controller().await;
    let claimed = async {
        let claimed = via.copies.take_over(accepts_loss, Arc::default()).await;
        world.note(format!("take-over, accepts_loss={accepts_loss}: {claimed:?}"));
        match claimed {
            Err(TakeOverError::WouldLose(_)) => Ok(None),
            claimed => claimed.map(Some),
        }
    };
    let Some(epoch) = via.request(claimed).await? else { return Ok(false) };
    own(world, epoch);
    Ok(true)
}
