//! The commands of scripts for join tokens and machines.
//!
//! `create_join_token NAME HASH ROLE… [controllers= expires=]` · `revoke_join_token NAME` · `join NAME HASH
//! ROLE… [seed= address=]` (HASH is the join token's) · `remove_machine SEED` · `retire_machine SEED` ·
//! `revoke_key_urls NAME`.
//!
//! SEED, by default the machine's name, is the digest of its own token. Those of its access tokens are `SEED-drone` and so on.

use crate::scripts::{Result, next};
use goldenscript::ArgumentConsumer;
use holdfast_state::log::Command;
use holdfast_state::machines::{Join, MachineCommand};
use holdfast_types::machine::{MachineRole, ProgramToken};
use std::collections::BTreeSet;

pub const NAMES: [&str; 6] =
    ["create_join_token", "revoke_join_token", "join", "remove_machine", "retire_machine", "revoke_key_urls"];

fn roles(args: &mut ArgumentConsumer<'_>) -> Result<BTreeSet<MachineRole>> {
    std::iter::from_fn(|| args.next_pos()).map(|role| Ok(role.parse::<MachineRole>()?)).collect()
}

fn join(args: &mut ArgumentConsumer<'_>) -> Result<Join> {
    let name = next(args, "the name")?;
    let seed: String = args.take_key("seed").map(str::parse).transpose()?.unwrap_or_else(|| name.clone());
    Ok(Join {
        join_token: next(args, "the hash")?,
        address: args
            .take_key("address")
            .map(str::parse)
            .transpose()?
            .unwrap_or_else(|| "10.0.0.1".to_owned()),
        cluster: "c".to_owned(),
        roles: roles(args)?,
        tokens: ProgramToken::ALL.map(|kind| (kind, format!("{seed}-{}", kind.as_str()))).into(),
        digest: seed,
        name,
    })
}

pub fn command(name: &str, args: &mut ArgumentConsumer<'_>) -> Result<Command> {
    Ok(Command::Machine(Box::new(match name {
        "create_join_token" => MachineCommand::CreateJoinToken {
            name: next(args, "the name")?,
            digest: next(args, "the hash")?,
            roles: roles(args)?,
            controllers: args.take_key("controllers").map(str::parse).transpose()?.unwrap_or(0),
            expires_in_ms: args.take_key("expires").map(str::parse::<u64>).transpose()?.unwrap_or(3_600)
                * 1_000,
        },
        "revoke_join_token" => MachineCommand::RevokeJoinToken { name: next(args, "the name")? },
        "join" => MachineCommand::Join(join(args)?),
        "remove_machine" => MachineCommand::Remove { digest: next(args, "the seed")? },
        "retire_machine" => MachineCommand::Retire { digest: next(args, "the seed")? },
        "revoke_key_urls" => MachineCommand::RevokeKeyUrls { name: next(args, "the name")? },
        other => return Err(format!("there is no command {other}").into()),
    })))
}
