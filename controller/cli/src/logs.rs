//! `holdfast backends logs`.

use crate::args::LogsArgs;
use crate::error::CliError;
use crate::output::Out;
use holdfast_client::Client;

/// The most lines that a controller gives.
const TAIL_MAX: usize = 10_000;

pub(crate) async fn run(client: &Client, args: LogsArgs, out: &Out) -> Result<(), CliError> {
    let tail = if args.data_dir.is_empty() { args.tail } else { TAIL_MAX };
    let mut output = client.logs(&args.id, tail, args.follow).await?;
    while let Some(bytes) = output.next().await? {
        out.bytes(&bytes)?;
    }
    Ok(())
}
