//! The course of one seed: rounds of faults under load, after each of which the replicas must converge.

use crate::clients;
use crate::controller::{SCRUB_EVERY, start};
use crate::faults::{self, Harm};
use crate::oracle::{self, Check, Exemptions};
use crate::take_over::lose_cluster_and_take_over;
use crate::world::{DAY, HOUR, SECOND, World, keys};
use futures::future::{join, join_all, join3};
use holdfast_state::entry::Outcome;
use holdfast_state::files::{FilesAction, FilesCommand};
use holdfast_state::log::Command;
use holdfast_tables::MemState;
use holdfast_types::files::CLUSTER_STORE;
use std::cell::Cell;
use std::sync::Arc;
use tokio::time::sleep;

const ROUNDS: u64 = 3;
/// Attempts, a second apart, until the store must work again.
const RECOVERY_ATTEMPTS: u32 = 120;

/// Starts a cluster that owns an empty store. Its members are numbered from 1.
pub async fn form(world: &Arc<World>, count: u64) {
    let members: Vec<u64> = (0..count).map(|_| world.new_member()).collect();
    world.log.lock().form(&MemState::default(), &members, world.now_ms());
    for member in members {
        start(world, member, world.last().index);
    }
    own(world, 1);
    converge(world).await;
}

pub async fn run(world: &Arc<World>) {
    form(world, world.pick(&[1, 2, 3, 3, 3, 3, 3, 5]).unwrap()).await;
    let fatal_round = world.below(ROUNDS + 1);
    for number in 0..ROUNDS {
        world.note(format!("round {number}"));
        // This is slow, so few seeds have it. A take-over would report the uploads as damaged saves.
        if world.seed % 8 == 5 && (fatal_round < number || fatal_round == ROUNDS) {
            prepare_early_collection(world).await;
        }
        round(world, number == fatal_round).await;
        converge(world).await;
    }
    finish(world).await;
}

/// Makes a busy key's collection fall into the next round.
async fn prepare_early_collection(world: &World) {
    let [key, ..] = &keys();
    eventually(world, async || clients::replace(world, key, clients::edit(world, key)).await).await;
    faults::make_busy(world, key).await;
    eventually(world, async || clients::replace(world, key, clients::edit(world, key)).await).await;
    sleep(40 * SECOND).await;
    converge(world).await;
}

pub fn own(world: &World, epoch: u64) {
    let own =
        FilesCommand { store: CLUSTER_STORE.into(), epoch, action: FilesAction::Own { awaited: Vec::new() } };
    assert_eq!(world.commit(Command::Files(Box::new(own))), Outcome::Updated(true));
}

pub async fn eventually(world: &World, mut attempt: impl AsyncFnMut() -> Result<(), String>) {
    for left in (0..RECOVERY_ATTEMPTS).rev() {
        match attempt().await {
            Ok(()) => return,
            Err(why) if left == 0 => world.fail(Check::Convergence, why),
            Err(_) => {}
        }
        sleep(SECOND).await;
    }
}

async fn round(world: &Arc<World>, is_fatal: bool) {
    let members = world.last().members.clone();
    let victim = world.pick(&members).unwrap();
    // A take-over cannot tell that a directory has lost data in place.
    let harms =
        if is_fatal { &[Harm::Replaced, Harm::ReplacedAndBack, Harm::HalfCopied][..] } else { &Harm::ALL };
    let harm = if members.len() == 1 || world.one_in(4) { None } else { world.pick(harms) };
    let harming = async {
        if let Some(harm) = harm {
            faults::harm(world, victim, harm).await;
        }
    };
    let changing = async {
        if members.len() < 5 && world.one_in(3) {
            faults::add_member(world).await;
        }
        // Removing any other member would be the loss of a second replica.
        if world.one_in(4) {
            faults::remove_member(world, victim).await;
        }
    };
    let is_over = Cell::new(false);
    let faults = async {
        join3(join_all((0..3 + world.below(6)).map(|_| faults::disturb(world))), harming, changing).await;
        sleep(world.up_to_ms(3_000)).await;
        is_over.set(true);
    };
    let load = load(world, || is_over.get());
    if is_fatal {
        tokio::select! {
            biased;
            () = faults => {}
            () = load => {}
        }
        let remains = |member| match world.below(3) {
            0 => None,
            1 if member == victim && harm.is_some() => Some(faults::earlier_directory(world, member)),
            _ => Some(world.directory(member)),
        };
        lose_cluster_and_take_over(world, remains).await;
    } else {
        join(faults, load).await;
    }
    world.outlast_all().await;
    if harm == Some(Harm::Damaged) {
        // A scrub that is under way may have passed the damage, and has to end first.
        sleep(60 * SECOND).await;
        world.skip(SCRUB_EVERY).await;
    }
}

async fn load(world: &World, is_over: impl Fn() -> bool + Copy) {
    let checking = async {
        while !is_over() {
            oracle::check_durability(world);
            let _ = oracle::checked_status(world).await;
            sleep(world.up_to_ms(1_000)).await;
        }
    };
    let writing = join_all(keys().map(|key| clients::write_until(world, key, is_over)));
    join3(writing, clients::read_until(world, is_over), checking).await;
}

pub async fn converge(world: &World) {
    // Late proposals arrive, and the directories record that they have caught up.
    sleep(8 * SECOND).await;
    eventually(world, async || oracle::converged(world).await).await;
    sleep(SECOND).await;
    if oracle::erased(world).is_err() {
        // What a broken-off request has written after a deletion stays for an hour.
        world.skip(HOUR).await;
        eventually(world, async || oracle::erased(world)).await;
    }
    world.note("converged");
    let mut exemptions = world.exemptions.lock();
    *exemptions = Exemptions { gone: std::mem::take(&mut exemptions.gone), ..Exemptions::default() };
}

/// Every key must work, all history must expire, and each directory must restore the rest alone.
async fn finish(world: &World) {
    for key in &keys() {
        eventually(world, async || clients::replace(world, key, clients::edit(world, key)).await).await;
        eventually(world, async || clients::read(world, key).await).await;
    }
    converge(world).await;
    eventually(world, async || {
        world.skip(DAY / 3).await;
        oracle::collected(world)
    })
    .await;
    oracle::check_durability(world);
    for (key, id) in oracle::kept_saves(world) {
        for &member in &world.last().members {
            if !world.reference.restores_from(&world.directory(member), &key, id) {
                world.fail(
                    Check::Durability,
                    format!("directory {member} does not restore {id} of {}", key.name),
                );
            }
        }
    }
}
