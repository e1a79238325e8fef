//! `holdfast init`: creates the CAs, forms a one-member cluster, then admits this machine like any other.

use crate::commands::cluster::retry_until_done;
use crate::common::certificates::acme_request;
use crate::common::{CliError, Out, every, if_found, usage};
use crate::machine;
use crate::machine::args::{MachineArgs, domain};
use crate::machine::checks::{self, refused, verdict};
use crate::machine::install::{self, POLL};
use crate::machine::isolation;
use crate::machine::layout::{AUTHORITY, BOOTSTRAP_TOKEN, CA, Layout, delete};
use crate::machine::record::Machine;
use crate::machine::renew;
use crate::machine::services::{self, Service, TemporaryController, has_systemd};
use crate::machine::settings_files::{Entry, Plan};
use crate::machine::shared::write_authority;
use crate::machine::store::{StoreAccess, StoreProbe};
use crate::machine::variables::can_hold;
use backon::Retryable;
use clap::Args;
use holdfast_api::certificates::{AcmeStatus, EnableAcme};
use holdfast_api::files_record::{CLUSTER_STORE, is_cluster_store};
use holdfast_api::http::InitCluster;
use holdfast_api::machine::{MachineRole, ProgramToken};
use holdfast_api::machines::{
    BackupStore, CreateJoinToken, IsolationSettings, JoinRequest, PLACEHOLDER_DOMAIN, SharedSettings,
};
use holdfast_api::{ApiErrorKind, LeaseConfig};
use holdfast_client::{Client, RequestOptions};
use holdfast_joining::{AuthorityDir, JoinToken, SETTINGS_FILE, program_token, random_hex};
use holdfast_settings::duration_ms;
use nix::unistd::Uid;
use std::ops::RangeInclusive;
use std::time::Duration;

/// 30 s to ten years. The minimum allows for the five seconds that programs take to reload a certificate.
const CERTIFICATE_LIFETIME_MS: RangeInclusive<u64> = 30_000..=315_360_000_000;
/// Name of the join token that `init` prints for the next machines.
const FIRST_TOKEN: &str = "first";
const FIRST_TOKEN_MS: u64 = 60 * 60 * 1000;
const FIRST_TOKEN_CONTROLLERS: u32 = 2;
const OWN_TOKEN: &str = "init";
/// Name under which the cluster stores the bootstrap token as an access token.
const BOOTSTRAP_NAME: &str = "bootstrap";

#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  holdfast init --domain example.net --acme you@example.net\n  \
                  holdfast init --domain example.net --files-backup s3://BUCKET/holdfast\n  \
                  holdfast init --roles controller    # only the key store, for locks and watches")]
pub(crate) struct InitArgs {
    /// Domain of the cluster's URLs; point *.DOMAIN at the proxies. Required, except with --roles controller
    #[arg(long, value_parser = domain)]
    domain: Option<String>,
    /// Order and renew public certificates, with this contact address. This accepts the CA's terms of service
    #[arg(long, value_name = "EMAIL")]
    acme: Option<String>,
    /// Directory of the CA for --acme; by default that of Let's Encrypt
    #[arg(long, value_name = "URL")]
    acme_directory: Option<String>,
    /// Networks that may connect to isolated backends directly, without a proxy
    #[arg(long, value_name = "CIDR,...", value_delimiter = ',', value_parser = isolation::network)]
    allow_inbound: Vec<String>,
    /// Store for keys' files: cluster:// for the controllers' own disks, s3://BUCKET/PREFIX with the AWS_*
    /// variables, or file:///PATH on storage that all drones share. Drones that join get the URL and the
    /// variables
    #[arg(long, value_name = "URL", default_value = CLUSTER_STORE)]
    files_store: String,
    /// Back up the files of cluster:// and the controllers' state to this URL every hour: s3://BUCKET/PREFIX
    /// with the AWS_* variables, or file:///PATH on storage that all controllers share. Only controllers get
    /// the URL and the variables
    #[arg(long, value_name = "URL")]
    files_backup: Option<String>,
    /// How long the machines' certificates are valid; they are renewed after a third of that
    #[arg(
        long = "certificate-lifetime",
        value_name = "DURATION",
        default_value = "90d",
        value_parser = duration_ms("certificate-lifetime", CERTIFICATE_LIFETIME_MS)
    )]
    certificate_lifetime_ms: u64,
    /// Lease of keys without a --ttl: time from a renewal to the next (renew), SIGTERM (soft), SIGKILL (hard)
    /// and freeing the key (expiry). The defaults are shown, but a value without renew= gets renew=30s
    #[arg(long, value_name = LeaseConfig::default().to_string(), value_parser = holdfast_settings::lease)]
    lease: Option<LeaseConfig>,
    /// Longest lease that a key may request with --ttl; by default 60s, or the expiry= given in --lease.
    /// `holdfast cluster max-ttl` raises it later
    #[arg(long = "max-ttl", value_name = "DURATION", value_parser = duration_ms("max-ttl", 0..=u64::MAX))]
    max_ttl_ms: Option<u64>,
    #[command(flatten)]
    machine: MachineArgs,
}

pub(crate) async fn run(args: InitArgs, options: RequestOptions, out: &Out) -> Result<(), CliError> {
    let roles = &args.machine.roles;
    if args.domain.is_none() && (roles.is_empty() || roles.iter().any(|it| *it != MachineRole::Controller)) {
        return Err(usage!(
            "--domain is required for the URLs of backends. For locks and watches alone, pass --roles \
             controller instead"
        ));
    }
    let acme = acme_request(args.acme.as_deref(), args.acme_directory.as_deref())?;
    if acme.is_some() && args.domain.is_none() {
        return Err(usage!("acme needs --domain"));
    }
    let layout = Layout::new(&args.machine.place)?;
    let _lock = layout.lock()?;
    let (request, is_resumed) = decide(&layout, &args)?;
    let machine = Machine::new(&request, None);
    let mut problems = checks::local_problems(&layout, &args.machine, &machine, is_resumed).await;
    let shared = shared_settings(&layout, &args, &machine, &mut problems).await;
    let authority_dir = layout.path(AUTHORITY);
    let authority = if authority_dir.join(SETTINGS_FILE).exists() {
        let earlier = AuthorityDir::read(&authority_dir).map_err(CliError::Failed)?;
        let domain = &earlier.settings.domain;
        problems.extend((*domain != shared.domain).then(|| repeat(&format!("--domain {domain}"))));
        // An earlier `init` may have started the controller, so a rerun must keep the kind of store.
        if earlier.settings.has_built_in_store() != shared.has_built_in_store() {
            let store = earlier.settings.files_store.as_deref().unwrap_or("URL");
            problems.push(repeat(&format!("--files-store {store}")));
        }
        // The earlier `init` may have started the drone too, so the isolation flags must not change.
        let flags = isolation_flags(&earlier.settings);
        problems.extend((flags != isolation_flags(&shared)).then(|| repeat(&flags)));
        AuthorityDir { settings: shared, ..earlier }
    } else {
        AuthorityDir::create(shared).map_err(CliError::Failed)?
    };
    verdict(&problems)?;
    if acme.is_some() && !is_resumed {
        checks::warn_of_challenge_ports(&args.machine, &machine, out);
    }

    let plan = Plan {
        layout: &layout,
        args: &args.machine,
        machine: &machine,
        seed: &request.seed,
        shared: &authority.settings,
        controllers: &[machine.url()],
        is_root: Uid::effective().is_root(),
    };
    let formed = set_up(&plan, &args, acme.as_ref(), &request, &authority, &options, out).await;
    let (token, acme) = formed.map_err(install::unfinished)?;
    install::finish(&plan, Some(&token), acme.enabled.then_some(&acme), out)
}

fn repeat(flags: &str) -> String {
    format!("an interrupted init had {flags}; repeat that, or give it up with `holdfast leave --force`")
}

fn isolation_flags(shared: &SharedSettings) -> String {
    let IsolationSettings { is_on, allow_inbound, .. } = shared.isolation.clone().unwrap_or_default();
    let inbound = if allow_inbound.is_empty() { "" } else { " --allow-inbound " };
    format!("--isolate-backends={is_on}{inbound}{}", allow_inbound.join(","))
}

/// Returns this machine's name, address and roles, and true if they come from an interrupted run.
fn decide(layout: &Layout, args: &InitArgs) -> Result<(JoinRequest, bool), CliError> {
    if let Some(ms) = args.max_ttl_ms {
        args.lease.unwrap_or_default().check_max_ttl("max-ttl", ms)?;
    }
    if args.files_backup.is_some() && !is_cluster_store(&args.files_store) {
        return Err(usage!(
            "files-backup is for the files of {CLUSTER_STORE}, and cannot be combined with another --files-store"
        ));
    }
    let given = &args.machine;
    let roles = (!given.roles.is_empty()).then(|| given.roles.iter().copied().collect());
    let Some((earlier, unfinished)) = checks::interrupted(layout)? else {
        let request = JoinRequest {
            seed: random_hex(),
            name: given.name.clone().map_or_else(checks::default_name, Ok)?,
            address: given.address.map_or_else(checks::default_address, Ok)?,
            roles: roles.unwrap_or(MachineRole::ALL.into()),
        };
        if !request.roles.contains(&MachineRole::Controller) {
            return Err(usage!("roles must include controller: this machine is the cluster's first"));
        }
        return Ok((request, false));
    };
    let Machine { name, address, .. } = earlier.clone();
    if unfinished.joins_ca.is_some() {
        return Err(refused(
            "this machine has begun to join a cluster; repeat `holdfast join`, or run \
             `holdfast leave --force`",
        ));
    }
    if given.name.as_ref().is_some_and(|given| *given != name)
        || given.address.is_some_and(|given| given != address)
        || roles.is_some_and(|given| given != earlier.roles)
    {
        let roles = holdfast_api::machine::roles_text(&earlier.roles);
        return Err(refused(repeat(&format!("--name {name} --address {address} --roles {roles}"))));
    }
    Ok((JoinRequest { seed: unfinished.seed, name, address, roles: earlier.roles }, true))
}

async fn shared_settings(
    layout: &Layout,
    args: &InitArgs,
    machine: &Machine,
    problems: &mut Vec<String>,
) -> SharedSettings {
    let mut shared = SharedSettings {
        domain: args.domain.as_deref().unwrap_or(PLACEHOLDER_DOMAIN).to_owned(),
        certificate_lifetime_ms: args.certificate_lifetime_ms,
        files_store: Some(CLUSTER_STORE.to_owned()),
        ..SharedSettings::default()
    };
    let url = &args.files_store;
    if !is_cluster_store(url) {
        if machine.has(MachineRole::Drone) {
            problems.extend(checks::store_problem(layout, url));
        }
        let access = check_store("--files-store", url, problems).await;
        shared.store_variables = access.variables;
        shared.store_ca = access.ca;
        shared.files_store = Some(url.clone());
    }
    if let Some(url) = &args.files_backup {
        problems.extend(checks::backup_problem(layout, url));
        let StoreAccess { variables, ca } = check_store("--files-backup", url, problems).await;
        shared.files_backup = Some(BackupStore { url: url.clone(), variables, ca, rotated_in: 0 });
    }
    let is_on = args.machine.isolate_backends.unwrap_or(true);
    shared.isolation =
        Some(IsolationSettings { is_on, allow_inbound: args.allow_inbound.clone(), set_in: 0 });
    if is_on && machine.has(MachineRole::Drone) {
        problems.extend(isolation::problem().await);
    }
    shared
}

/// Checks read access to the store that `flag` names, and returns its settings from the environment. Write
/// access is tested later, by the drones or the first backup.
async fn check_store(flag: &str, url: &str, problems: &mut Vec<String>) -> StoreAccess {
    let mut access = StoreAccess::default();
    if !url.starts_with("file:") {
        access = StoreAccess::of_environment().map_err(|found| problems.extend(found)).unwrap_or_default();
    }
    if !can_hold(url) {
        problems.push(format!("{flag} has a single quote or a control character, such as a line break"));
    }
    problems.extend(access.expiry_problem(flag));
    if problems.is_empty() {
        let failure = access.try_store(url, StoreProbe::List).await.err();
        problems.extend(failure.map(|why| format!("the store of {flag} cannot be used: {why}")));
    }
    access
}

/// Forms the cluster. Returns the join token for the next machines, and the ACME settings in force.
async fn set_up(
    plan: &Plan<'_>,
    args: &InitArgs,
    acme: Option<&EnableAcme>,
    request: &JoinRequest,
    authority: &AuthorityDir,
    options: &RequestOptions,
    out: &Out,
) -> Result<(String, AcmeStatus), CliError> {
    let Plan { layout, machine, .. } = *plan;
    let api_ca = &authority.cas.api.certificate;
    let proxy_ca = &authority.cas.proxy.certificate;
    machine.write(layout)?;
    write_authority(layout, authority)?;
    let bootstrap = layout.read(BOOTSTRAP_TOKEN)?.unwrap_or_else(random_hex);
    layout.write(BOOTSTRAP_TOKEN, &bootstrap)?;
    install::write_settings(plan, Entry::FormsCluster, api_ca, proxy_ca)?;
    renew::certificates(layout, machine, options).await?;

    // The controller is still starting, so retry failed connections for the whole timeout.
    let options = &RequestOptions { all_unreachable_ms: options.deadline_ms, ..options.clone() };
    let client = |token: &str| machine::client(plan.controllers, &layout.path(CA), token, options);
    let own = machine.client(layout, options)?;
    let admin = client(&program_token(plan.seed, ProgramToken::Admin))?;
    let form = async {
        let first = client(&bootstrap)?;
        if form_cluster(&first, args, machine).await? {
            let token =
                replace_token(&first, CreateJoinToken::new(OWN_TOKEN, machine.roles.clone(), FIRST_TOKEN_MS))
                    .await?;
            client(&JoinToken::parse(&token)?.secret())?.join(request).await?;
        }
        if_found(admin.revoke_join_token(OWN_TOKEN).await)?;
        if_found(admin.revoke_access_token(BOOTSTRAP_NAME).await)?;
        install::write_settings(plan, Entry::Added, api_ca, proxy_ca)?;
        delete(&layout.path(BOOTSTRAP_TOKEN))?;
        install::start(layout, machine, &own, out).await?;
        if args.files_backup.is_some() && !machine.has(MachineRole::Drone) {
            // Make this cluster the built-in store's owner, which backups require. A drone would do that, but
            // none runs here. `accept_loss` is safe, because the store is new and has no saves to lose.
            let accept_loss = true;
            retry_until_done(|| admin.take_over_files_with(Some(CLUSTER_STORE), accept_loss)).await?;
        }
        let acme = match acme {
            Some(acme) => admin.enable_acme(acme).await?,
            // Read the ACME settings even without `--acme`, since an interrupted run may have enabled it.
            None => admin.acme().await.unwrap_or_default(),
        };
        install::first_backup(layout, out).await;
        let roles = if args.domain.is_some() { MachineRole::ALL.into() } else { machine.roles.clone() };
        let mut token = CreateJoinToken::new(FIRST_TOKEN, roles, FIRST_TOKEN_MS);
        token.controllers = Some(FIRST_TOKEN_CONTROLLERS);
        replace_token(&admin, token).await.map(|token| (token, acme))
    };
    if has_systemd(layout) {
        services::enable(Service::Controller).await?;
        return form.await;
    }
    let mut controller = TemporaryController::start(layout)?;
    let formed = tokio::select! {
        formed = form => formed?,
        failure = controller.failure() => return Err(failure),
    };
    controller.stop().await?;
    Ok(formed)
}

/// Forms the one-member cluster. Returns false if an earlier run has already revoked the bootstrap token.
async fn form_cluster(first: &Client, args: &InitArgs, machine: &Machine) -> Result<bool, CliError> {
    let mut request = InitCluster::new(vec![machine.peer_addr()]);
    (request.lease, request.max_ttl_ms) = (args.lease, args.max_ttl_ms);
    let url = machine.url();
    let formed = (|| first.init_cluster_at(&url, &request))
        .retry(every(POLL, Duration::from_millis(first.options().deadline_ms)))
        .when(|error| {
            matches!(error.kind(), None | Some(ApiErrorKind::NoLeader | ApiErrorKind::ChangeInProgress))
        });
    let Err(error) = formed.await else { return Ok(true) };
    match error.kind() {
        Some(ApiErrorKind::AlreadyInitialised) => Ok(true),
        Some(ApiErrorKind::Unauthorized) => Ok(false),
        _ => Err(error.into()),
    }
}

/// Creates a join token, first revoking any of that name that an interrupted run left behind.
async fn replace_token(admin: &Client, token: CreateJoinToken) -> Result<String, CliError> {
    if_found(admin.revoke_join_token(&token.name).await)?;
    Ok(admin.create_join_token(&token).await?.token)
}
