use super::change::{Change, POLL, SAVE_ARCHIVE, WILL_FOLLOW};
use crate::common::{CliError, Out, failed, sharing, wait_until};
use crate::machine::args::DirArgs;
use crate::machine::checks::verdict;
use crate::machine::isolation;
use crate::machine::record::Machine;
use clap::Args;
use holdfast_api::machine::{MachineRole, drone_name};
use holdfast_api::machines::MachineInfo;
use holdfast_client::Client;
use serde_json::json;
use std::time::Duration;

const REGISTER_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
#[command(after_help = "Run it once, on a controller's machine. Running backends stay as they are.")]
pub(crate) struct IsolateArgs {
    /// Networks that may connect to backends directly, without a proxy, or `none` to clear the list; by
    /// default the current list is kept
    #[arg(long, value_name = "CIDR,...", value_delimiter = ',')]
    allow_inbound: Vec<String>,
    /// Turn isolation off for new backends
    #[arg(long)]
    off: bool,
    #[command(flatten)]
    place: DirArgs,
}

/// Runs `machines isolate-backends`, without first waiting for all machines to apply earlier settings.
pub(super) async fn run(client: &Client, args: IsolateArgs, out: &Out) -> Result<(), CliError> {
    let networks = match args.allow_inbound.as_slice() {
        [] => None,
        [only] if only == "none" => Some(Vec::new()),
        named => Some(named.iter().map(|text| isolation::network(text)).collect::<Result<_, _>>()?),
    };
    let mut change = Change::begin(client, &args.place, out).await?;
    if !args.off && Machine::read_existing(&change.layout)?.has(MachineRole::Drone) {
        verdict(isolation::problem().await.as_slice())?;
    }

    let mut next = change.authority.clone();
    let chosen = next.settings.isolation.get_or_insert_default();
    chosen.is_on = !args.off;
    chosen.set_in = next.settings.version.number + 1;
    if let Some(networks) = networks {
        chosen.allow_inbound = networks;
    }
    let networks: String = chosen.allow_inbound.iter().map(|network| format!(" and {network}")).collect();
    change.publish(next).await?;
    change.ask_for_reloads();
    let machines = change.spread(&format!("{WILL_FOLLOW}\n{SAVE_ARCHIVE}")).await?;
    let text = if args.off {
        format!(
            "new backends are not isolated: {}.\nTemplates with `egress` cannot start.",
            sharing::WHAT_IS_SHARED
        )
    } else {
        check_drones(client, &machines, out).await?;
        format!(
            "new backends are isolated, and reached only from the proxies{networks}.\nRunning ones stay as they \
             are until their next start; `holdfast keys restart KEY` restarts one.\nDeploy templates that use a private \
             address now, with that address in `egress`: until then, their new backends cannot reach it."
        )
    };
    out.result(&json!({"updated": true}), &format!("{text}\n{SAVE_ARCHIVE}"))
}

/// Waits until every machine's drone isolates its backends, and warns of other drones that do not.
async fn check_drones(client: &Client, machines: &[MachineInfo], out: &Out) -> Result<(), CliError> {
    let check = async || {
        let drones = sharing::drones(client).await;
        let shares = |machine: &&MachineInfo| {
            let name = drone_name(&machine.name);
            machine.roles.contains(&MachineRole::Drone) && drones.iter().any(|drone| drone.name == name)
        };
        let Some(MachineInfo { name, .. }) = machines.iter().find(shares) else { return Ok(drones) };
        Err(failed!(
            "the drone of {name} does not isolate backends; check that it reads its drone.env, and reload it"
        ))
    };
    if let Some(warning) = sharing::warning(&wait_until(POLL, REGISTER_TIMEOUT, check).await?) {
        out.note(&format!("warning: {warning}"));
    }
    Ok(())
}
