//! `holdfast join`: adds this machine to a cluster. [`holdfast_joining`] describes the protocol.

use crate::commands::cluster;
use crate::common::format::clean;
use crate::common::{CliError, Out, every, failed, progress};
use crate::machine;
use crate::machine::args::MachineArgs;
use crate::machine::checks::{self, refused, verdict};
use crate::machine::install;
use crate::machine::isolation;
use crate::machine::layout::{CA, Layout, RECORD, delete};
use crate::machine::record::Machine;
use crate::machine::renew;
use crate::machine::services::{self, Service, has_systemd};
use crate::machine::settings_files::{Entry, Plan};
use crate::machine::shared::write_authority;
use crate::machine::store::{StoreAccess, StoreProbe};
use backon::Retryable;
use clap::Args;
use futures::future::{join_all, select_ok};
use holdfast_api::ApiErrorKind;
use holdfast_api::files_record::is_cluster_store;
use holdfast_api::http::SetMember;
use holdfast_api::machine::{MachineRole, ProgramToken};
use holdfast_api::machines::{
    API_PORT, ControllerAddresses, JoinCheck, JoinRequest, JoinTerms, JoinTokenInfo, Joined, PEER_PORT,
    SharedSettings,
};
use holdfast_api::written::read_text;
use holdfast_client::{Client, ClientError, RequestOptions};
use holdfast_joining::{AuthorityDir, JoinToken, program_token, random_hex};
use nix::unistd::Uid;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;
use tokio::time::{Instant, timeout};

const CONNECT_DEADLINE: Duration = Duration::from_secs(5);
/// How long to retry a failing member, since a newly added member needs a moment before it serves.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a new controller may take to catch up.
const VOTE_DEADLINE: Duration = Duration::from_secs(10 * 60);
const BACKEND_PORTS: RangeInclusive<u16> = 20_000..=29_999;
const TOKEN_BYTES_MAX: u64 = 64 * 1024;

#[derive(Debug, Args)]
pub(crate) struct JoinArgs {
    /// Join token from `holdfast init` or `holdfast join-tokens create`; - reads it from standard input, which hides it from other
    /// users of this machine
    #[arg(id = "join_token", value_name = "TOKEN")]
    token: String,
    #[command(flatten)]
    machine: MachineArgs,
}

pub(crate) async fn run(args: JoinArgs, options: RequestOptions, out: &Out) -> Result<(), CliError> {
    let token = match args.token.as_str() {
        "-" => read_text(std::io::stdin(), TOKEN_BYTES_MAX)
            .map_err(|error| CliError::io("reading the token", error))?,
        token => token.to_owned(),
    };
    let token = JoinToken::parse(&token)?;
    let layout = Layout::new(&args.machine.place)?;
    let _lock = layout.lock()?;
    let earlier = checks::interrupted(&layout)?;

    let (ca, source) = progress::until("looking for the cluster", find_cluster(&token)).await?;
    if earlier.as_ref().is_some_and(|(_, unfinished)| unfinished.joins_ca.as_ref() != Some(&ca)) {
        return Err(refused(
            "an init, or a join to another cluster, was interrupted here; repeat it, or run \
             `holdfast leave --force`",
        ));
    }
    let ca_file = tempfile::NamedTempFile::new().and_then(|file| std::fs::write(&file, &ca).map(|()| file));
    let ca_file = ca_file.map_err(|error| CliError::io("writing a temporary file", error))?;
    let client_of = |urls: &[String]| machine::client(urls, ca_file.path(), &token.secret(), &options);
    let named: Vec<_> = token.addresses.iter().map(|address| format!("https://{address}")).collect();
    let terms = client_of(&named)?.join_terms().await.map_err(unchanged)?;
    let mut controllers: Vec<_> = terms.controllers.iter().map(|controller| controller.url.clone()).collect();
    let joiner = client_of(&controllers)?;

    let given = &args.machine;
    let is_resumed = earlier.is_some();
    let (earlier, unfinished) = earlier.unzip();
    let name = given.name.clone().or(earlier.as_ref().map(|it| it.name.clone()));
    let request = JoinRequest {
        seed: unfinished.map_or_else(random_hex, |unfinished| unfinished.seed),
        name: name.map_or_else(checks::default_name, Ok)?,
        address: given.address.or(earlier.as_ref().map(|it| it.address)).unwrap_or(source),
        roles: match earlier {
            _ if !given.roles.is_empty() => given.roles.iter().copied().collect(),
            Some(earlier) => earlier.roles,
            None => default_roles(&terms.token),
        },
    };
    let machine = Machine::new(&request, Some(ca.clone()));
    let mut problems = checks::local_problems(&layout, given, &machine, is_resumed).await;
    problems.extend(checks::loopback_problem(machine.address, source));
    if machine.has(MachineRole::Drone) {
        problems.extend(terms.files_store.as_deref().and_then(|url| checks::store_problem(&layout, url)));
        if given.isolate_backends.unwrap_or(terms.isolates_backends) {
            problems.extend(isolation::problem().await);
        }
    }
    if terms.orders_certificates && !is_resumed {
        checks::warn_of_challenge_ports(given, &machine, out);
    }
    let mut own_store = StoreAccess::default();
    if terms.files_store.as_deref().is_some_and(is_remote) && machine.has(MachineRole::Drone) {
        own_store = StoreAccess::of_environment().map_err(|found| problems.extend(found)).unwrap_or_default();
    }
    let reached = check_network(&joiner, &terms, &request, &machine, is_resumed, out);
    problems.extend(progress::until("checking the network", reached).await);
    verdict(&problems)?;

    machine.write(&layout)?;
    let joined = match joiner.join(&request).await {
        // The join token expired or was used up during the checks above, so delete the machine's record.
        Err(error) if !is_resumed && is_final(&error) => {
            delete(&layout.path(RECORD))?;
            return Err(unchanged(error));
        }
        joined => joined.map_err(|error| install::unfinished(error.into()))?,
    };
    let shared = with_own_store(&joined.settings, &machine, &own_store).await.map_err(install::unfinished)?;
    let ca = joined.api_ca.clone().unwrap_or(ca);
    let others = controllers.clone();
    if machine.has(MachineRole::Controller) && !controllers.contains(&machine.url()) {
        controllers.push(machine.url());
    }
    let plan = Plan {
        layout: &layout,
        args: given,
        machine: &machine,
        seed: &request.seed,
        shared: &shared,
        controllers: &controllers,
        is_root: Uid::effective().is_root(),
    };
    set_up(&plan, &joined, &ca, &others, &options, out).await.map_err(install::unfinished)?;
    install::finish(&plan, None, None, out)
}

fn is_remote(store: &str) -> bool {
    !is_cluster_store(store) && !store.starts_with("file:")
}

/// Tests that this machine can use the files store. Returns `shared` with this machine's own endpoint and
/// CAs. This runs after the other checks, because a machine gets the credentials only when it is admitted.
async fn with_own_store(
    shared: &SharedSettings,
    machine: &Machine,
    own: &StoreAccess,
) -> Result<SharedSettings, CliError> {
    let Some(url) =
        shared.files_store.as_deref().filter(|url| is_remote(url) && machine.has(MachineRole::Drone))
    else {
        return Ok(shared.clone());
    };
    let access =
        StoreAccess { variables: shared.store_variables.clone(), ca: shared.store_ca.clone() }.at(own);
    access.try_store(url, StoreProbe::List).await.map_err(|why| {
        failed!(
            "the store {url} cannot be used from this machine: {why}\nIf this machine reaches it in another way, set AWS_ENDPOINT or \
             SSL_CERT_FILE."
        )
    })?;
    Ok(SharedSettings { store_variables: access.variables, store_ca: access.ca, ..shared.clone() })
}

fn is_final(error: &ClientError) -> bool {
    matches!(error.kind(), Some(ApiErrorKind::Unauthorized | ApiErrorKind::Forbidden))
}

fn unchanged(error: ClientError) -> CliError {
    failed!("nothing was changed: {}", machine::plain(error.into()))
}

/// Returns the token's roles, or just one (drone if allowed, else proxy) if its controller slots are used up.
fn default_roles(token: &JoinTokenInfo) -> BTreeSet<MachineRole> {
    let is_used_up = token.roles.contains(&MachineRole::Controller) && token.controllers_left == 0;
    let other = [MachineRole::Drone, MachineRole::Proxy].into_iter().find(|role| token.roles.contains(role));
    match other {
        Some(role) if is_used_up => [role].into(),
        _ => token.roles.clone(),
    }
}

/// Returns the cluster's CA and the local address from which it was reached. Sends no secret.
async fn find_cluster(token: &JoinToken) -> Result<(String, IpAddr), CliError> {
    let problems = std::cell::RefCell::new(Vec::new());
    let ask = async |address: &str| {
        let stream = holdfast_resolver::connect(address).await.map_err(|error| error.to_string())?;
        let source = stream.local_addr().map_err(|error| error.to_string())?.ip().to_canonical();
        let chain = holdfast_tls::presented_chain(stream, None)
            .await
            .map_err(|error| format!("it does not speak TLS: {error}"))?;
        let other = "it is not the cluster that made this token, so the token was not sent to it";
        Ok::<_, String>((token.find_ca(&chain).ok_or(other)?, source))
    };
    let attempts = token.addresses.iter().map(|address| {
        Box::pin(async {
            let found = timeout(CONNECT_DEADLINE, ask(address))
                .await
                .unwrap_or_else(|_| Err("no response; is that port open to this machine?".to_owned()));
            found.map_err(|why| {
                problems.borrow_mut().push(format!("no controller was found at {}: {why}", address.as_str()))
            })
        })
    });
    let found = select_ok(attempts).await.map(|(found, _)| found);
    found.map_err(|()| checks::failure(&problems.borrow()))
}

/// Asks every member whether it would admit this machine, and to test a connection back to it.
async fn check_network(
    joiner: &Client,
    terms: &JoinTerms,
    request: &JoinRequest,
    machine: &Machine,
    is_resumed: bool,
    out: &Out,
) -> BTreeSet<String> {
    let greeting = random_hex();
    let is_controller = machine.has(MachineRole::Controller);
    let mut greeters = tokio::task::JoinSet::new();
    // Listens on `port` so that the members can test a connection to it. A port that cannot be bound is not
    // tested: the problem is local, or the controller of an earlier run holds it.
    let mut listen = async |port: u16| {
        let listener = TcpListener::bind(machine.at(port)).await.ok()?;
        let greeting = greeting.clone();
        greeters.spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                // Ignore write errors: the controller reports a greeting that does not arrive.
                let _ = stream.write_all(greeting.as_bytes()).await;
            }
        });
        Some(port)
    };
    let mut own_ports = Vec::new();
    if is_controller {
        own_ports.extend(listen(API_PORT).await);
        own_ports.extend(listen(PEER_PORT).await);
    }
    let mut backend_port = None;
    if machine.has(MachineRole::Drone) {
        for port in BACKEND_PORTS.rev() {
            backend_port = listen(port).await;
            if backend_port.is_some() {
                break;
            }
        }
    }

    let check = async |member: &ControllerAddresses| {
        let url = &member.url;
        let address = machine.address;
        if is_controller && member.peer_addr == machine.peer_addr() {
            let taken = format!(
                "a member of the cluster has the address {address}; remove its machine first: `holdfast machines list`"
            );
            return Vec::from_iter((!is_resumed).then_some(taken));
        }
        let proxied_port = if member.has_proxy { backend_port } else { None };
        let ports = own_ports.iter().copied().chain(proxied_port).collect();
        let check = JoinCheck { join: request.clone(), ports, greeting: greeting.clone() };
        let checked = (|| joiner.check_join_at(url, &check))
            .retry(every(install::POLL, MEMBER_TIMEOUT))
            .when(|error| is_controller && !matches!(error, ClientError::Refused(_, 400..500)))
            .await;
        let unreachable = match checked {
            Ok(checked) => checked.unreachable_ports,
            Err(ClientError::Refused(refusal, 400..500)) => return vec![clean(&refusal.message)],
            Err(error) if is_controller => {
                return vec![format!(
                    "a controller must reach all others, but {url} failed ({error}); run `holdfast cluster status` on a member, and remove any dead machine first"
                )];
            }
            Err(error) => {
                out.note(&format!("warning: {url} failed: {error}"));
                return Vec::new();
            }
        };
        let mut problems = Vec::from_iter(unreachable.into_iter().map(|port| {
            if Some(port) == backend_port {
                format!("the proxy beside {url} could not reach backends at {address}; open the ports {} to {} to it, or choose another --address", BACKEND_PORTS.start(), BACKEND_PORTS.end())
            } else {
                format!("{url} cannot reach {}; open that port to it, or choose another --address", machine.at(port))
            }
        }));
        if is_controller
            && !matches!(
                timeout(CONNECT_DEADLINE, holdfast_resolver::connect(&member.peer_addr)).await,
                Ok(Ok(_))
            )
        {
            problems.push(format!(
                "this machine cannot reach the peer address {}; open that port to it",
                member.peer_addr
            ));
        }
        problems
    };
    let problems = join_all(terms.controllers.iter().map(check)).await.into_iter().flatten().collect();
    greeters.shutdown().await;
    problems
}

async fn set_up(
    plan: &Plan<'_>,
    joined: &Joined,
    ca: &str,
    members: &[String],
    options: &RequestOptions,
    out: &Out,
) -> Result<(), CliError> {
    let Plan { layout, machine, shared, .. } = *plan;
    // Only warn if the backup store is unusable: failing now would leave an admitted controller half set up.
    if let Some(problem) =
        shared.files_backup.as_ref().and_then(|store| checks::backup_problem(layout, &store.url))
    {
        out.note(&format!("warning: this machine cannot write to the store for backups yet: {problem}"));
    }
    if let Some(cas) = joined.cas.clone() {
        write_authority(layout, &AuthorityDir { settings: joined.settings.clone(), cas })?;
    }
    let entry = if has_systemd(layout) { Entry::Added } else { Entry::Asks };
    install::write_settings(plan, entry, ca, &joined.proxy_ca)?;
    renew::certificates(layout, machine, options).await?;
    if machine.has(MachineRole::Controller) && has_systemd(layout) {
        services::enable(Service::Controller).await?;
        let token = program_token(plan.seed, ProgramToken::Admin);
        let admin = machine::client(members, &layout.path(CA), &token, options)?;
        let change = SetMember { id: None, peer_addr: machine.peer_addr() };
        let added = cluster::retry_if_changing(&admin, || admin.set_member(&change)).await?;
        cluster::wait_for_vote(&admin, &change, added.id, Instant::now() + VOTE_DEADLINE).await?;
    }
    install::start(layout, machine, &machine.client(layout, options)?, out).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use MachineRole::{Controller, Drone, Proxy};

    #[test]
    fn machines_join_as_drones_once_the_token_admits_no_more_controllers() {
        let roles = |roles: &[MachineRole], controllers_left| {
            let roles = roles.iter().copied().collect();
            Vec::from_iter(default_roles(&JoinTokenInfo {
                name: "t".into(),
                roles,
                controllers_left,
                expires_in_ms: 1,
            }))
        };
        assert_eq!(roles(&MachineRole::ALL, 1), MachineRole::ALL);
        assert_eq!(roles(&MachineRole::ALL, 0), [Drone]);
        assert_eq!(roles(&[Drone, Proxy], 0), [Drone, Proxy]);
        assert_eq!(roles(&[Controller, Proxy], 0), [Proxy]);
        assert_eq!(roles(&[Controller], 0), [Controller], "the cluster says why it refuses");
    }
}
