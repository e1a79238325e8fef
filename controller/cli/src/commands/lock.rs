//! `holdfast lock`: keys held by scripts.

use crate::commands::run;
use crate::commands::run::signals::{catch_forwarded, reraise_signal};
use crate::commands::run::wait::KeyWaitArgs;
use crate::common::format::{clean, duration, key};
use crate::common::{CliError, KeyArgs, Out, failed};
use clap::{Args, Subcommand};
use holdfast_api::lock::{AcquireLock, HeldLock};
use holdfast_client::{Client, ClientError};
use holdfast_settings::duration_ms;
use nix::unistd::getppid;
use serde_json::json;
use std::process::ExitCode;

#[derive(Debug, Subcommand)]
#[command(after_help = "\
Example:
  token=$(holdfast lock acquire nightly --wait 1m) && backup --fencing-token \"$token\"
  holdfast lock release nightly --token \"$token\"

A script that runs longer than the lease must renew it in time. Prefer `holdfast run`, which renews the lease and terminates the
script if the key is lost. `holdfast keys list` lists the locks, and `holdfast keys show` shows one.")]
pub(crate) enum LockCommand {
    /// Acquire a free key, and print its fencing token
    #[command(after_help = "\
Examples:
  token=$(holdfast lock acquire nightly --ttl 60s)    # fails if the key is held
  token=$(holdfast lock acquire nightly --wait)       # waits for its turn")]
    Acquire(AcquireArgs),
    /// Renew the lease of a key, starting from now
    #[command(after_help = "\
Example:
  holdfast lock renew nightly --token \"$token\"")]
    Renew(HeldArgs),
    /// Release a key that a script has acquired
    #[command(after_help = "\
Example:
  holdfast lock release nightly --token \"$token\"")]
    Release {
        #[command(flatten)]
        held: HeldArgs,
        /// Release the key even if `holdfast run` or a client library holds it. That program's work may then
        /// overlap with the next holder's
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct AcquireArgs {
    #[command(flatten)]
    key: KeyArgs,
    /// Tag of the key, shown in listings
    #[arg(long, default_value = "", hide_default_value = true)]
    tag: String,
    /// Holder name shown in listings; by default this host and the parent process
    #[arg(long)]
    holder: Option<String>,
    /// How long the key stays held without a renewal, at most the cluster's --max-ttl; by default 60s, unless
    /// the cluster's --lease sets another expiry
    #[arg(long = "ttl", value_name = "DURATION", value_parser = duration_ms("ttl", 1..=u64::MAX))]
    ttl_ms: Option<u64>,
    #[command(flatten)]
    wait: KeyWaitArgs,
}

#[derive(Debug, Args)]
pub(crate) struct HeldArgs {
    #[command(flatten)]
    key: KeyArgs,
    /// The fencing token that `acquire` printed
    #[arg(long)]
    token: u64,
}

/// Acquires a key and prints its token. Releases the key if the token cannot be printed.
async fn acquire(
    client: &Client,
    request: AcquireLock,
    wait: &KeyWaitArgs,
    out: &Out,
) -> Result<ExitCode, CliError> {
    let mut signals = catch_forwarded()?;
    let acquired = tokio::select! {
        biased;
        signal = signals.next() => Err(signal),
        lease = client.acquire_lock(&request) => Ok(lease?),
        never = wait.report(client, &request.namespace, &request.name, out) => match never {},
    };
    let lease = match acquired {
        Ok(lease) => lease,
        Err(signal) => {
            client.finish_withdrawals().await;
            return Ok(reraise_signal(signal));
        }
    };
    if let Err(error) = out.result(&lease, &lease.token.to_string()) {
        let AcquireLock { name, namespace, .. } = request;
        client.release_lock(&HeldLock { name, namespace, token: lease.token }).await?;
        return Err(failed!("the key was released, because its token could not be printed: {error}"));
    }
    Ok(ExitCode::SUCCESS)
}

/// Fails if the token belongs to a backend, or to a program that would keep working after the release.
async fn refuse_managed(client: &Client, held: &HeldLock) -> Result<(), CliError> {
    match client.get_key(&held.name, &held.namespace).await {
        Ok(info) if info.holder.is_none() && info.token == held.token => Err(failed!(
            "{} is held by the backend {}. End it with `holdfast keys stop`",
            key(&held.namespace, &held.name),
            info.backend,
        )),
        Ok(info) if info.managed && info.token == held.token => Err(failed!(
            "{} is held by {}, a program that would keep working beside the next holder. End it with `holdfast keys stop`, \
             or give --force if you know that it is dead",
            key(&held.namespace, &held.name),
            clean(&info.holder.unwrap_or_default()),
        )),
        // Allow the release if the key is free, or if a gateway forbids this script to read keys.
        Ok(_) | Err(ClientError::Refused(_, 401..=405)) => Ok(()),
        Err(ClientError::BadResponse { detail, .. })
            if (401..=405).any(|status| detail.starts_with(&format!("status {status}"))) =>
        {
            Ok(())
        }
        Err(error) => Err(error.into()),
    }
}

pub(crate) async fn run(client: &Client, command: LockCommand, out: &Out) -> Result<ExitCode, CliError> {
    match command {
        LockCommand::Acquire(AcquireArgs { key: KeyArgs { name, namespace }, tag, holder, ttl_ms, wait }) => {
            let holder = holder.unwrap_or_else(|| run::holder(getppid()));
            let request = AcquireLock { name, namespace, tag, holder, ttl_ms, wait_ms: Some(wait.ms()) };
            return acquire(client, request, &wait, out).await;
        }
        LockCommand::Renew(HeldArgs { key: KeyArgs { name, namespace }, token }) => {
            let named = key(&namespace, &name);
            let lease = client.renew_lock(&HeldLock { name, namespace, token }).await?;
            out.result(&lease, &format!("{named} is held for another {}", duration(lease.soft_in_ms)))
        }
        LockCommand::Release { held: HeldArgs { key: KeyArgs { name, namespace }, token }, force } => {
            let text = key(&namespace, &name);
            let held = HeldLock { name, namespace, token };
            if !force {
                refuse_managed(client, &held).await?;
            }
            match client.release_lock(&held).await? {
                true => out.result(&json!({ "updated": true }), &format!("{text} is free")),
                false => Err(failed!("{text} is no longer held with this token")),
            }
        }
    }?;
    Ok(ExitCode::SUCCESS)
}
