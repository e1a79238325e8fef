//! Golden scripts: each file in `scripts/` is a rule of the state machine, named as a sentence. After a deliberate
//! change run with `UPDATE_GOLDENFILES=1` and read the difference. Each entry is also applied in both layouts to a copy of the state
//! at the newest format level. `form` takes that level too, unless an old one is the script's subject.
//!
//! Entries (each takes `idem=KEY digest=N` and `at=TIME`, an own stamp): `form [renew= soft= hard= expiry=
//! keep= history= admin=HASH level=]` · `drone NAME INCARNATION SESSION [take_over=true pool= data= from=
//! labels="NAME:VALUE" max_backends=]` (a Plane drone unless it gives a data id) · `list DRONE
//! [BACKEND[:STATUS]…]` (the whole list of its session) · `listed DRONE SESSION BACKEND@TOKEN…` (one entry of
//! a list) · `heartbeat DRONE SESSION LOCAL_TIME` · `acquire KEY [BACKEND DRONE…] [ns= tag= supplied=
//! cluster= pool= labels= lifetime= max_idle= subdomain= confined=]` · `renew DRONE BACKEND… [token=]` ·
//! `allow_renewal KEY` · `prevent_renewal KEY` · `revoke KEY` · `report DRONE BACKEND STATUS|lost|failed|expired…
//! [token= data=]` · `ack DRONE ACTION…` · `terminate BACKEND [kind=]` · `drain NAME [deadline=]` · `undrain
//! NAME` · `lost NAME INCARNATION` · `undo_lost NAME` · `stopping DRONE SESSION` · `enforce_time_limits` ·
//! `revoke_tokens BACKEND USER` · `activity DRONE INCARNATION NUMBER BACKEND busy|IDLE_FOR [token=]` · `sweep
//! [KEY INDEXED_AT TOKEN]` · `sweep_records` · `lock KEY PROGRAM [expiry= claim= attempt= managed=]` ·
//! `renew_lock KEY TOKEN` · `unlock KEY TOKEN` · `give_back KEY TOKEN` · `stop_lock KEY TOKEN` ·
//! `withdraw KEY claim=|attempt= [record= ns=]` · `create_token NAME HASH role=
//! [ns= drone= expires=]` · `revoke_token NAME` · `keep_alive BACKEND…` · `proxies CONTROLLER NAME…` ·
//! `certificate CLUSTER PROXY lease ID|txt VALUE|release` · `put TEMPLATE [pool= labels= lifetime= max_idle=
//! domain= env=]` · `delete TEMPLATE` · `keep KEY TEMPLATE [tag= ns=]` · `unkeep KEY` · `start KEY TEMPLATE
//! BACKEND DRONE… [tag= ns= leader=true]`, by a key URL with `issued=INDEX [user= issuer=HASH expires=]` ·
//! `revoke_key_tokens KEY [user=]` · `create_restricted_token NAME HASH TEMPLATE…` · `tick` · `raise LEVEL
//! MEMBER…` · `raise_max_ttl TIME` · `blank` · `members ID…` (a membership entry). DRONE is an id.
//! [`files_commands`] has those for keys' files. For them `drone` takes `store=` and `reads_v2=false`, and
//! `acquire` and `put` take `files=resume|wait|exclude`. For code, `drone` takes `mounts_code=`, and `put`
//! takes `code=SAVE` of `t`. For isolation, `drone` takes `isolates=`, `put` takes `egress=`, and there is
//! `addresses CONTROLLER PROXY_IP… [own=IP token=HASH]`, whose effect `known_addresses` shows.
//! [`machine_commands`] has those for join tokens and machines, and [`alarm_commands`] those for alarms.
//! [`crate::tls_commands`] has those for certificates.
//!
//! The rest: `advance TIME` (the leader's clock), `clock TIME`, `leader TERM [own_term_only=]`, `skip ENTRIES`,
//! `due DRONE [after=ACTION session=]`, `due_keys` (what the leader would start), `published`, `dump TABLE`,
//! `disown_stores` (as a restore does). TIME is in seconds.

use crate::alarm_commands;
use crate::common;
use crate::common::old_layouts::launch_at;
use crate::common::templates;
use crate::common::{Replica, form, from_drone, idempotent, plain, register, state_of};
use crate::dump::dump;
use crate::files_commands;
use crate::format_level::assert_layouts_agree;
use crate::machine_commands;
use crate::show::{seconds, show_action, show_outcome, show_wakeup, show_writes};
use goldenscript::{ArgumentConsumer, Command as ScriptCommand};
use holdfast_keys::{KeyReads, Lock, LockToken, RenewKey, SweepKey, Withdrawal};
use holdfast_state::backends::{ActionReads, DroneReads, Launch};
use holdfast_state::drones::{ActivityReport, FromDrone, Listed, Renew, ReportStates, StateReport};
use holdfast_state::kept::{KeptReads, StartQueue};
use holdfast_state::log::{Command, Proposal, Sweep};
use holdfast_state::proxies::{CertificateRequest, ProxyAddresses, ProxyReads};
use holdfast_state::starts::Starter;
use holdfast_state::templates::{Template, TemplateReads};
use holdfast_tables::clock::Stamp;
use holdfast_tables::row_keys;
use holdfast_types::{
    AccessGrant, AccessRole, BackendState, BackendStatus, DroneId, FencingToken, KeyConfig, Labels,
    LeaseConfig, Offer, TerminationKind, TerminationReason,
};
use std::error::Error;
use std::fmt::Write as _;

pub type Result<T> = std::result::Result<T, Box<dyn Error>>;

struct World {
    replica: Replica,
    /// What the last list said that holds no key.
    not_held: String,
    term: u64,
    clock_ms: u64,
    own_term_only: bool,
}

fn ms(text: &str) -> Result<u64> {
    let seconds: f64 = text.trim_end_matches('s').parse()?;
    Ok((seconds * 1000.0).round() as u64)
}

fn time_arg(args: &mut ArgumentConsumer<'_>, name: &str) -> Result<Option<u64>> {
    args.take_key(name).map(ms).transpose()
}

pub fn next(args: &mut ArgumentConsumer<'_>, what: &str) -> Result<String> {
    Ok(args.next_pos().ok_or_else(|| format!("{what} is missing"))?.to_owned())
}

fn rest(args: &mut ArgumentConsumer<'_>) -> Vec<String> {
    std::iter::from_fn(|| args.next_pos()).map(str::to_owned).collect()
}

fn text_arg(args: &mut ArgumentConsumer<'_>, name: &str) -> String {
    args.take_key(name).map_or_else(String::new, str::to_owned)
}

fn lease(args: &mut ArgumentConsumer<'_>) -> Result<LeaseConfig> {
    let mut lease = common::LEASE;
    for (name, part) in [
        ("renew", &mut lease.renew_ms),
        ("soft", &mut lease.soft_terminate_ms),
        ("hard", &mut lease.hard_terminate_ms),
        ("expiry", &mut lease.expiry_ms),
    ] {
        if let Some(ms) = time_arg(args, name)? {
            *part = ms;
        }
    }
    Ok(lease)
}

/// `NAME:VALUE`, if given.
fn labels_arg(args: &mut ArgumentConsumer<'_>) -> Labels {
    let text = text_arg(args, "labels");
    text.split_once(':').map(|(name, value)| (name.to_owned(), value.to_owned())).into_iter().collect()
}

fn executable_arg(args: &mut ArgumentConsumer<'_>, level: u32) -> Launch {
    if let Some(id) = args.take_key("code") {
        return common::code::launch(id.parse().unwrap());
    }
    let launch = args.take_key("files").map_or_else(Launch::default, |arg| match arg {
        "exclude" => common::files::excluding(),
        on_loss => common::files::executable(on_loss),
    });
    if let Some(name) = args.take_key("env") {
        return Launch::new(serde_json::json!({"env": {name: "secret"}}), launch.options().clone());
    }
    args.take_key("egress")
        .map_or_else(|| launch_at(&launch, level), |arg| templates::with_egress(&launch, arg))
}

fn data_arg(args: &mut ArgumentConsumer<'_>) -> Option<String> {
    args.take_key("data").map(str::to_owned)
}

/// What a Plane drone reports of a backend that it does not know.
fn lost() -> BackendState {
    BackendState::lost(BackendStatus::Scheduled)
}

/// The end of a backend that its drone has terminated because its key was not renewed.
fn expired() -> BackendState {
    BackendState::Terminated {
        last_status: BackendStatus::Ready,
        termination: Some(TerminationKind::Soft),
        reason: Some(TerminationReason::KeyExpired),
        exit_code: None,
        signal: Some(15),
        message: None,
    }
}

/// The end of a backend with an error.
fn failed() -> BackendState {
    BackendState::Terminated {
        last_status: BackendStatus::Starting,
        termination: None,
        reason: None,
        exit_code: Some(1),
        signal: None,
        message: None,
    }
}

fn status(text: &str) -> Result<BackendStatus> {
    common::STATUSES
        .into_iter()
        .find(|status| status.as_str() == text)
        .ok_or_else(|| format!("{text} is no status").into())
}

fn key_arg(args: &mut ArgumentConsumer<'_>) -> Result<KeyConfig> {
    Ok(KeyConfig {
        name: next(args, "the key")?,
        namespace: text_arg(args, "ns"),
        tag: text_arg(args, "tag"),
    })
}

fn starter_arg(args: &mut ArgumentConsumer<'_>) -> Result<Starter> {
    Ok(match args.take_key("issued").map(str::parse).transpose()? {
        Some(issued_index) => Starter::Url {
            user: args.take_key("user").map(str::parse).transpose()?,
            issuer: args.take_key("issuer").map(str::parse).transpose()?,
            issued_index,
            expires_at_ms: time_arg(args, "expires")?.unwrap_or(u64::MAX),
        },
        None if args.take_key("leader").map(str::parse).transpose()?.unwrap_or(false) => Starter::Leader,
        None => templates::CONNECT,
    })
}

fn addresses_command(args: &mut ArgumentConsumer<'_>) -> Result<Command> {
    let own: Option<std::net::IpAddr> = args.take_key("own").map(str::parse).transpose()?;
    let token: Option<String> = args.take_key("token").map(str::parse).transpose()?;
    let controller = next(args, "the controller")?.parse()?;
    let proxy = |ip: &String| -> Result<_> {
        Ok(ProxyAddresses {
            token: token.clone(),
            machine: [ip.parse()?].into(),
            ..ProxyAddresses::default()
        })
    };
    let proxies = rest(args).iter().map(proxy).collect::<Result<_>>()?;
    Ok(Command::Addresses { controller, own: own.into_iter().collect(), proxies })
}

fn template_command(name: &str, args: &mut ArgumentConsumer<'_>, level: u32) -> Result<Command> {
    Ok(match name {
        "put" => {
            let template = Template {
                pool: text_arg(args, "pool"),
                labels: labels_arg(args),
                lifetime_limit_seconds: args.take_key("lifetime").map(str::parse).transpose()?,
                max_idle_seconds: args.take_key("max_idle").map(str::parse).transpose()?,
                key_domain: args.take_key("domain").map(str::parse).transpose()?,
                launch: executable_arg(args, level),
                ..templates::template()
            };
            templates::put(&next(args, "the template")?, template)
        }
        "delete" => Command::DeleteTemplate { name: next(args, "the template")? },
        "start" => {
            let key = key_arg(args)?;
            let template = next(args, "the template")?;
            let id = next(args, "the backend")?;
            let drones =
                rest(args).iter().map(|id| id.parse()).collect::<std::result::Result<Vec<_>, _>>()?;
            templates::start(key, &template, starter_arg(args)?, &id, &drones)
        }
        "keep" => Command::Keep { key: key_arg(args)?, template: Some(next(args, "the template")?) },
        "unkeep" => Command::Keep { key: key_arg(args)?, template: None },
        "revoke_key_tokens" => {
            let user: Option<String> = args.take_key("user").map(str::parse).transpose()?;
            templates::revoke_key_tokens(&next(args, "the key")?, user.as_deref())
        }
        "create_restricted_token" => Command::CreateAccessToken {
            name: next(args, "the name")?,
            digest: next(args, "the hash")?,
            grant: AccessGrant { role: AccessRole::Connect, drone: None, namespace: None },
            expires_in_ms: None,
            templates: Some(rest(args)),
        },
        other => return Err(format!("there is no command {other}").into()),
    })
}

impl World {
    fn new() -> Self {
        Self {
            replica: Replica::default(),
            not_held: String::new(),
            term: 1,
            clock_ms: 0,
            own_term_only: false,
        }
    }

    /// The session that was named, or else the drone's present one.
    fn session_arg(&self, args: &mut ArgumentConsumer<'_>, drone_id: i32) -> Result<String> {
        match args.take_key("session") {
            Some(arg) => Ok(arg.to_owned()),
            None => Ok(self
                .replica
                .view()
                .drone(DroneId(drone_id))?
                .map_or_else(String::new, |drone| drone.session.id)),
        }
    }

    fn command(&mut self, name: &str, args: &mut ArgumentConsumer<'_>) -> Result<Command> {
        let level = self.replica.view().format_level()?;
        Ok(match name {
            "form" => {
                let keep_ms = time_arg(args, "keep")?.unwrap_or(3_600_000);
                let mut command = form(lease(args)?, keep_ms);
                if let Command::FormCluster(form) = &mut command {
                    form.key_events_kept =
                        args.take_key("history").map(str::parse).transpose()?.unwrap_or(form.key_events_kept);
                    form.format_level =
                        args.take_key("level").map(str::parse).transpose()?.unwrap_or(form.format_level);
                    form.admin_digest = args.take_key("admin").map(str::to_owned);
                }
                command
            }
            "drone" => {
                let take_over = args.take_key("take_over").map(str::parse).transpose()?.unwrap_or(false);
                let pool = text_arg(args, "pool");
                let offer = Offer {
                    labels: labels_arg(args),
                    max_backends: args.take_key("max_backends").map(str::parse).transpose()?,
                };
                let data = data_arg(args);
                let from = text_arg(args, "from");
                let reads_v2 = args.take_key("reads_v2").map(str::parse).transpose()?.unwrap_or(true);
                let condition = args.take_key("store").map(|arg| match reads_v2 {
                    true => common::files::newer_condition(arg),
                    false => common::files::condition(arg, None),
                });
                let name = next(args, "the name")?;
                let incarnation = next(args, "the incarnation")?;
                let mut command = register(&name, &incarnation, &next(args, "the session")?, take_over);
                if let Command::RegisterDrone(register) = &mut command {
                    register.pool = pool;
                    register.offer = offer;
                    register.data_id = data;
                    register.address = from;
                    register.condition = condition.unwrap_or_default();
                    register.condition.isolates_backends =
                        args.take_key("isolates").map(str::parse).transpose()?.unwrap_or(false);
                    register.condition.mounts_code =
                        args.take_key("mounts_code").map(str::parse).transpose()?.unwrap_or(false);
                }
                command
            }
            "heartbeat" => {
                let drone_id = next(args, "the drone")?.parse()?;
                let session = next(args, "the session")?;
                let local_time_ms = i64::try_from(ms(&next(args, "the local time")?)?)?;
                Command::Heartbeats(vec![common::heartbeat(drone_id, &session, local_time_ms)])
            }
            "acquire" => {
                let key = key_arg(args)?;
                let id_supplied = args.take_key("supplied").map(str::parse).transpose()?.unwrap_or(false);
                let pool = text_arg(args, "pool");
                let labels = labels_arg(args);
                let cluster = args.take_key("cluster").unwrap_or("c").to_owned();
                let lifetime_limit_seconds = args.take_key("lifetime").map(str::parse).transpose()?;
                let max_idle_seconds = args.take_key("max_idle").map(str::parse).transpose()?;
                let subdomain = args.take_key("subdomain").map(str::to_owned);
                let is_confined = args.take_key("confined").map(str::parse).transpose()?.unwrap_or(false);
                let launch = executable_arg(args, level);
                let spawn = match args.next_pos() {
                    None => None,
                    Some(id) => {
                        let drones = rest(args)
                            .iter()
                            .map(|d| d.parse())
                            .collect::<std::result::Result<Vec<_>, _>>()?;
                        let mut spawn = common::spawn(id, &drones);
                        spawn.id_supplied = id_supplied;
                        spawn.pool = pool;
                        spawn.labels = labels;
                        spawn.cluster = cluster;
                        spawn.lifetime_limit_seconds = lifetime_limit_seconds;
                        spawn.max_idle_seconds = max_idle_seconds;
                        spawn.subdomain = subdomain;
                        spawn.launch = launch;
                        Some(spawn)
                    }
                };
                let command = common::acquire(key, spawn);
                if is_confined { common::confined(command) } else { command }
            }
            "renew" => {
                let drone_id = DroneId(next(args, "the drone")?.parse()?);
                let token = args.take_key("token").map(str::parse).transpose()?.map(FencingToken);
                let keys =
                    rest(args).into_iter().map(|backend_id| RenewKey { id: backend_id, token }).collect();
                from_drone(FromDrone::Renew(Renew { drone_id, keys }))
            }
            "allow_renewal" | "prevent_renewal" => Command::SetAllowRenew {
                namespace: text_arg(args, "ns"),
                name: next(args, "the key")?,
                allow: name == "allow_renewal",
            },
            "revoke" => Command::RevokeKey { namespace: text_arg(args, "ns"), name: next(args, "the key")? },
            "report" => {
                let drone_id = next(args, "the drone")?.parse()?;
                let backend_id = next(args, "the backend")?;
                let token = args.take_key("token").map(str::parse).transpose()?.map(FencingToken);
                let session = self.session_arg(args, drone_id)?;
                let reports = rest(args)
                    .iter()
                    .map(|text| {
                        let state = match text.as_str() {
                            "lost" => lost(),
                            "failed" => failed(),
                            "expired" => expired(),
                            other => state_of(status(other)?),
                        };
                        Ok(StateReport { backend_id: backend_id.clone(), state, token })
                    })
                    .collect::<Result<_>>()?;
                from_drone(FromDrone::ReportStates(ReportStates {
                    drone_id: DroneId(drone_id),
                    session,
                    reports,
                }))
            }
            "ack" => {
                let drone_id = next(args, "the drone")?.parse()?;
                let session = self.session_arg(args, drone_id)?;
                from_drone(FromDrone::AckActions {
                    drone_id: DroneId(drone_id),
                    session,
                    action_ids: rest(args),
                })
            }
            "terminate" => Command::Terminate {
                kind: match text_arg(args, "kind").as_str() {
                    "hard" => TerminationKind::Hard,
                    _ => TerminationKind::Soft,
                },
                reason: TerminationReason::External,
                backend_id: next(args, "the backend")?,
            },
            "drain" | "undrain" => Command::Drain {
                cluster: "c".to_owned(),
                draining: name == "drain",
                deadline_in_ms: time_arg(args, "deadline")?,
                drone: next(args, "the drone")?,
            },
            "lost" => Command::DeclareDroneLost {
                cluster: "c".to_owned(),
                drone: next(args, "the drone")?,
                incarnation: next(args, "the incarnation")?,
            },
            "undo_lost" => {
                Command::UndoDroneLost { cluster: "c".to_owned(), drone: next(args, "the drone")? }
            }
            "stopping" => from_drone(FromDrone::Stopping {
                drone_id: DroneId(next(args, "the drone")?.parse()?),
                session: next(args, "the session")?,
            }),
            "activity" => {
                let token = args.take_key("token").map(str::parse).transpose()?.map(FencingToken);
                let drone_id = DroneId(next(args, "the drone")?.parse()?);
                let incarnation = next(args, "the incarnation")?;
                let activity_id = next(args, "the number")?.parse()?;
                let backend_id = next(args, "the backend")?;
                let idle_ms = match next(args, "busy or the idle time")?.as_str() {
                    "busy" => None,
                    idle => Some(ms(idle)?),
                };
                let items = vec![ActivityReport { backend_id, token, idle_ms }];
                from_drone(FromDrone::Activity { drone_id, incarnation, activity_id, items })
            }
            "list" => {
                let drone_id = next(args, "the drone")?.parse()?;
                let backends = rest(args)
                    .iter()
                    .map(|text| {
                        let (id, state) = text.split_once(':').unwrap_or((text, "ready"));
                        Ok(common::listed_backend(id, Some(status(state)?)))
                    })
                    .collect::<Result<Vec<_>>>()?;
                let differences = common::list(&self.replica.view(), drone_id, &backends);
                self.not_held = differences.not_held.join(" ");
                common::listed(&differences)
            }
            // One entry of a list, as it may arrive late.
            "listed" => {
                let drone_id = DroneId(next(args, "the drone")?.parse()?);
                let session = next(args, "the session")?;
                let absent = rest(args)
                    .iter()
                    .map(|text| {
                        let (id, token) = text.split_once('@').ok_or("BACKEND@TOKEN")?;
                        Ok((id.to_owned(), FencingToken(token.parse()?)))
                    })
                    .collect::<Result<Vec<_>>>()?;
                let listed = Listed {
                    drone_id,
                    session,
                    absent,
                    ending: Vec::new(),
                    received: Vec::new(),
                    last: false,
                };
                from_drone(FromDrone::Listed(listed))
            }
            "enforce_time_limits" => Command::EnforceTimeLimits,
            "keep_alive" => Command::KeepAlives(rest(args)),
            "proxies" => Command::Proxies {
                controller: next(args, "the controller")?.parse()?,
                proxies: rest(args).iter().map(|name| common::proxy(name)).collect(),
            },
            "addresses" => addresses_command(args)?,
            "certificate" => Command::Certificate {
                cluster: next(args, "the cluster")?,
                proxy: next(args, "the proxy")?,
                request: match (next(args, "lease, txt or release")?.as_str(), args.next_pos()) {
                    ("lease", Some(id)) => CertificateRequest::Lease { id: id.to_owned() },
                    ("txt", Some(value)) => CertificateRequest::SetTxtRecord { txt_value: value.to_owned() },
                    ("release", None) => CertificateRequest::Release,
                    other => return Err(format!("{other:?} is no request").into()),
                },
            },
            "lock" => {
                let namespace = text_arg(args, "ns");
                let tag = text_arg(args, "tag");
                let expiry_ms = time_arg(args, "expiry")?;
                let claim = args.take_key("claim").map(str::parse).transpose()?;
                let attempt = args.take_key("attempt").map(str::parse).transpose()?;
                let is_managed = args.take_key("managed").map(str::parse).transpose()?.unwrap_or(false);
                let key = KeyConfig { name: next(args, "the key")?, namespace, tag };
                let lock = Lock { key, holder: next(args, "the program")?, expiry_ms };
                match claim.zip(attempt) {
                    Some((claim, attempt)) if is_managed => Command::ClaimManaged { lock, claim, attempt },
                    Some((claim, attempt)) => Command::Claim { lock, claim, attempt },
                    None => Command::Lock(lock),
                }
            }
            "withdraw" => {
                let what = match args.take_key("claim").map(str::parse).transpose()? {
                    Some(claim) => Withdrawal::Claim(claim),
                    None => Withdrawal::Attempt {
                        attempt: args
                            .take_key("attempt")
                            .map(str::parse)
                            .transpose()?
                            .ok_or("give claim= or attempt=")?,
                        recorded_as: args.take_key("record").map(str::parse).transpose()?,
                    },
                };
                Command::Withdraw { namespace: text_arg(args, "ns"), name: next(args, "the key")?, what }
            }
            "renew_lock" | "unlock" | "give_back" | "stop_lock" => {
                let namespace = text_arg(args, "ns");
                let held = LockToken {
                    namespace,
                    name: next(args, "the key")?,
                    token: FencingToken(next(args, "the token")?.parse()?),
                };
                match name {
                    "unlock" => Command::Unlock(held),
                    "give_back" => Command::GiveBackLock(held),
                    "stop_lock" => Command::StopLock(held),
                    _ => Command::RenewLock(held),
                }
            }
            "create_token" => Command::CreateAccessToken {
                grant: AccessGrant {
                    role: text_arg(args, "role").parse()?,
                    drone: args.take_key("drone").map(str::parse).transpose()?,
                    namespace: args.take_key("ns").map(str::to_owned),
                },
                expires_in_ms: time_arg(args, "expires")?,
                name: next(args, "the name")?,
                digest: next(args, "the hash")?,
                templates: None,
            },
            "revoke_token" => Command::RevokeAccessToken { name: next(args, "the name")? },
            "revoke_tokens" => Command::RevokeTokens {
                backend_id: next(args, "the backend")?,
                user: next(args, "the user")?,
            },
            "sweep" => Command::Sweep(match args.next_pos() {
                None => Sweep {
                    keys: self.replica.view().expired_candidates(self.clock_ms, 100)?,
                    records: false,
                },
                Some(key) => Sweep {
                    keys: vec![SweepKey {
                        name: key.to_owned(),
                        namespace: text_arg(args, "ns"),
                        indexed_at_ms: ms(&next(args, "the time in the index")?)?,
                        token: FencingToken(next(args, "the token")?.parse()?),
                    }],
                    records: false,
                },
            }),
            "sweep_records" => Command::Sweep(Sweep { keys: Vec::new(), records: true }),
            "tls" => crate::tls_commands::command(&rest(args))?,
            "tick" => Command::Tick,
            "raise_max_ttl" => Command::RaiseMaxTtl { max_ttl_ms: ms(&next(args, "the ttl")?)? },
            "raise" => {
                let level = next(args, "the level")?.parse()?;
                let members =
                    rest(args).iter().map(|id| id.parse()).collect::<std::result::Result<_, _>>()?;
                Command::RaiseFormatLevel { level, members }
            }
            name if files_commands::NAMES.contains(&name) => {
                files_commands::command(&self.replica, name, args)?
            }
            name if alarm_commands::NAMES.contains(&name) => {
                alarm_commands::command(&self.replica, name, args)?
            }
            name if machine_commands::NAMES.contains(&name) => machine_commands::command(name, args)?,
            other => template_command(other, args, level)?,
        })
    }

    fn entry(&mut self, name: &str, args: &mut ArgumentConsumer<'_>) -> Result<String> {
        let idem = text_arg(args, "idem");
        let digest = args.take_key("digest").map(str::parse).transpose()?.unwrap_or(1);
        let cluster_time_ms = time_arg(args, "at")?.unwrap_or(self.clock_ms);
        let command = self.command(name, args)?;
        args.reject_next()?;
        let proposal: Proposal =
            if idem.is_empty() { plain(command) } else { idempotent(command, &idem, digest) };
        let before = self.replica.state.clone();
        let stamp = Stamp { cluster_time_ms, own_term_only: self.own_term_only };
        assert_layouts_agree(&self.replica, self.term, stamp, &proposal);
        let (applied, writes) = self.replica.apply(self.term, stamp, &proposal);
        common::tables_agree(&self.replica.state);

        let mut out = String::new();
        let now = seconds(self.replica.progress().cluster_time_ms);
        let replayed = if applied.replayed { " (replayed)" } else { "" };
        writeln!(out, "#{} {now}: {}{replayed}", self.replica.index, show_outcome(&applied.outcome))?;
        writeln!(out, "    wrote: {}", show_writes(&before, &writes)?)?;
        if !applied.wakeups.is_empty() {
            let wakeups: Vec<String> = applied.wakeups.iter().map(show_wakeup).collect();
            writeln!(out, "    wakes: {}", wakeups.join(", "))?;
        }
        if !self.not_held.is_empty() {
            writeln!(out, "    to end at once: {}", std::mem::take(&mut self.not_held))?;
        }
        Ok(out)
    }

    fn due_keys(&self) -> Result<String> {
        let view = self.replica.view();
        let mut due = Vec::new();
        for template in view.queued_templates(StartQueue::Kept)? {
            let version = view.template(&template)?.ok_or("no such template")?.version;
            let keys = view.due_keys(StartQueue::Kept, &template, version, self.clock_ms, 100)?;
            due.extend(keys.iter().map(|key| format!("{} from {template}", key.name)));
        }
        Ok(format!("to start: [{}]", due.join(", ")))
    }

    fn due(&self, args: &mut ArgumentConsumer<'_>) -> Result<String> {
        let drone_id = DroneId(next(args, "the drone")?.parse()?);
        let after = args.take_key("after").map(|arg| row_keys::split_action_id(arg).ok_or("an action id"));
        let limit = args.take_key("limit").map(str::parse).transpose()?.unwrap_or(100);
        let session = args.take_key("session").map(str::to_owned);
        args.reject_next()?;
        let drone = self.replica.view().drone(drone_id)?.ok_or("no such drone")?;
        let session = session.unwrap_or(drone.session.id);
        let view = self.replica.view();
        let due = view.due_actions(drone_id, &session, after.transpose()?, self.clock_ms, limit)?;
        let mut out = String::new();
        for action in due {
            writeln!(out, "{} {}", action.action_id, show_action(&action.record, action.lease_from_ms))?;
        }
        if out.is_empty() {
            out.push_str("nothing is due\n");
        }
        Ok(out)
    }
}

impl goldenscript::Runner for World {
    type Command = ScriptCommand;

    fn run(&mut self, command: &ScriptCommand, _: &goldenscript::Context) -> Result<String> {
        let mut args = command.consume_args();
        match command.name.as_str() {
            "advance" => self.clock_ms += ms(&next(&mut args, "how long")?)?,
            "clock" => self.clock_ms = ms(&next(&mut args, "the time")?)?,
            "leader" => {
                self.own_term_only =
                    args.take_key("own_term_only").map(str::parse).transpose()?.unwrap_or(false);
                self.term = next(&mut args, "the term")?.parse()?;
            }
            "known_addresses" => {
                let known = self.replica.view().addresses(self.clock_ms)?;
                let proxies: Vec<_> = known.proxies.keys().flat_map(|proxy| &proxy.machine).collect();
                return Ok(format!("controllers={:?} proxies={proxies:?}", known.controllers));
            }
            "disown_stores" => files_commands::disown_stores(&mut self.replica)?,
            "skip" => {
                for _ in 0..next(&mut args, "how many")?.parse()? {
                    self.replica.blank(self.term);
                }
            }
            "blank" => {
                self.replica.blank(self.term);
                let p = self.replica.progress();
                return Ok(format!("#{} {}: blank", self.replica.index, seconds(p.cluster_time_ms)));
            }
            "members" => {
                let ids = rest(&mut args)
                    .iter()
                    .map(|id| id.parse())
                    .collect::<std::result::Result<Vec<_>, _>>()?;
                let before = self.replica.state.clone();
                let writes = self.replica.members(self.term, &ids);
                let now = seconds(self.replica.progress().cluster_time_ms);
                let wrote = show_writes(&before, &writes)?;
                return Ok(format!("#{} {now}: membership\n    wrote: {wrote}", self.replica.index));
            }
            "published" => {
                let published: Vec<u64> = self.replica.progress().published.iter().map(|p| p.0).collect();
                return Ok(format!(
                    "{} from {:?} to {:?}",
                    published.len(),
                    published.first(),
                    published.last()
                ));
            }
            "alarm" => return alarm_commands::show(&self.replica, &next(&mut args, "the key")?),
            "due" => return self.due(&mut args),
            "due_keys" => return self.due_keys(),
            "dump" => return dump(&self.replica, &next(&mut args, "the table")?),
            name => return self.entry(name, &mut args),
        }
        args.reject_next()?;
        Ok(String::new())
    }
}

#[test]
fn every_script_gives_what_it_says() {
    let folder = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/scripts")).unwrap();
    let mut scripts: Vec<_> = folder.map(|entry| entry.unwrap().path()).collect();
    scripts.sort();
    assert!(scripts.len() >= 30, "only {} scripts were found", scripts.len());
    let mut failed = Vec::new();
    for path in scripts {
        let run = || goldenscript::run(&mut World::new(), &path);
        match std::panic::catch_unwind(run) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => failed.push(format!("{}: {error}", path.display())),
            Err(_) => failed.push(format!("{}: differs, see above", path.display())),
        }
    }
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}
