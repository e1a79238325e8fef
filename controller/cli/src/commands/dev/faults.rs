//! The server side of `holdfast dev kill`, which runs in the `holdfast dev` process.

use super::children::Running;
use super::control::{ControlConnection, Killed, Victim, Welcome};
use super::plan::Plan;
use crate::common::{CliError, Out};
use std::path::Path;

/// Serves one `dev kill` command: kills the chosen process, and restarts it when the command hangs up.
///
/// `children` are in the plan's order. Write errors are ignored, since they mean that the command exited.
pub(super) async fn serve(mut command: ControlConnection, plan: &Plan, children: &mut [Running], out: &Out) {
    let welcome = if command.is_trusted() {
        Ok(welcome(plan, children))
    } else {
        Err("this `holdfast dev` belongs to another user".to_owned())
    };
    if command.send(&welcome).await.is_err() || welcome.is_err() {
        return;
    }
    let Some(victim) = command.receive::<Victim>().await else { return };
    let found = find(&victim, plan).and_then(|(index, dir)| Some((children.get_mut(index)?, dir)));
    let Some((child, data_dir)) = found else {
        let refusal =
            format!("{} was not started by `holdfast dev`, so nothing was killed", describe(&victim));
        let _ = command.send(&Err::<Killed, _>(refusal)).await;
        return;
    };
    let wipe = matches!(victim, Victim::Drone { wipe: true, .. });
    let killed = kill(child, data_dir, wipe).await.map_err(|error| error.to_string());
    let _ = command.send(&killed).await;
    command.receive::<()>().await;
    let restarted = child.restart().map_err(|error| error.to_string());
    restarted.as_ref().err().into_iter().for_each(|error| out.note(error));
    let _ = command.send(&restarted).await;
}

fn welcome(plan: &Plan, children: &[Running]) -> Welcome {
    let live_controllers = children.iter().take(plan.controllers.len()).filter(|it| it.is_alive()).count();
    Welcome { controller_urls: plan.urls(), live_controllers }
}

/// Returns the child index of the process to kill and, if that process is a drone, its data directory.
fn find<'a>(victim: &Victim, plan: &'a Plan) -> Option<(usize, Option<&'a Path>)> {
    match victim {
        Victim::Controller { url } => Some((plan.controllers.iter().position(|it| it.url == *url)?, None)),
        Victim::Drone { cluster, name, .. } => {
            let index = plan.drones.iter().position(|it| it.name == *name && plan.cluster == *cluster)?;
            Some((plan.controllers.len() + index, Some(&plan.drones[index].data_dir)))
        }
    }
}

fn describe(victim: &Victim) -> String {
    match victim {
        Victim::Controller { url } => format!("the controller at {url}"),
        Victim::Drone { name, .. } => format!("drone {name}"),
    }
}

async fn kill(child: &mut Running, data_dir: Option<&Path>, wipe: bool) -> Result<Killed, CliError> {
    let label = child.process.label.clone();
    child.kill_tree(data_dir).await.map_err(|error| CliError::io(format!("killing {label}"), error))?;
    if wipe && let Some(dir) = data_dir {
        holdfast_files::remove_tree(dir)
            .map_err(|error| CliError::io(format!("removing {}", dir.display()), error))?;
    }
    Ok(Killed { label, pid: child.pid })
}
