//! The rows of a table, as scripts show them.

use crate::common::Replica;
use crate::show::{
    seconds, show_action, show_backend, show_drone, show_files, show_key, show_key_event, show_outcome,
    show_pair, show_rules,
};
use holdfast_keys::{KeyReads, LeasePage, Renewable, Round, Rounds};
use holdfast_state::access::{AccessTokenRecord, KeyRevocation};
use holdfast_state::alarms::{AlarmReads, AlarmRecord, UnsavedAlarm};
use holdfast_state::backends::{LostDroneRecord, SubdomainRecord};
use holdfast_state::entry::IdempotencyRecord;
use holdfast_state::files::{CopyReads, FilesStoreRecord, RequiredSave, Undo};
use holdfast_state::machines::{JoinTokenRecord, MachineRecord};
use holdfast_state::proxies::{CertificateRecord, ProxiesRecord};
use holdfast_state::templates::{KeyVersions, TemplateReads, TemplateRecord, TemplateVersion, Trial};
use holdfast_tables::codec::decode;
use holdfast_tables::{MemberIdsRecord, ReadState, Table, row_keys};
use holdfast_types::KeyName;
use holdfast_types::machine::roles_text;
use std::error::Error;
use std::fmt::Write as _;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

fn show_page(row_key: &[u8]) -> Result<String> {
    Ok(format!("drone={} page={}", row_keys::split_drone(&row_key[..4]).ok_or("a drone")?, row_key[4]))
}

pub fn dump(replica: &Replica, table: &str) -> Result<String> {
    let mut out = String::new();
    let table = Table::ALL.into_iter().find(|t| t.name() == table).ok_or("no such table")?;
    for (key, value) in replica.state.scan(table, &[], None, usize::MAX)? {
        let line = match table {
            Table::Meta if key == row_keys::PROGRESS => {
                let p = replica.progress();
                format!(
                    "time={} keys={} idempotency={} supplied={} last_drone={}",
                    seconds(p.cluster_time_ms),
                    p.keys_held,
                    p.idempotency_records,
                    p.supplied_ids,
                    p.last_drone_id
                )
            }
            Table::Meta if key == row_keys::MEMBER_IDS => {
                let used: MemberIdsRecord = decode(&value)?;
                format!("members={:?} used ids={:?}", used.members(), used.ranges())
            }
            Table::Meta if key == row_keys::FORMAT => {
                format!("format level={}", replica.view().format_level()?)
            }
            Table::Meta if key == row_keys::FORMAT_SINCE => {
                format!("format level since entry {}", replica.view().format_since()?)
            }
            Table::Meta if key == row_keys::TEMPLATE_COUNTS => {
                format!("{:?}", replica.view().template_counts()?)
            }
            Table::Meta if key == row_keys::ALARM_COUNTS => format!("{:?}", replica.view().alarm_counts()?),
            Table::Meta if key == row_keys::COPIES => format!("{:?}", replica.view().copies()?),
            Table::Meta if key == row_keys::ACCESS_TOKEN_COUNT => {
                format!("access tokens={}", u64::from_be_bytes(value.as_slice().try_into()?))
            }
            Table::Meta => {
                let c = replica.view().cluster()?.ok_or("no cluster")?;
                format!("cluster={} lease={} keep={}", c.cluster_id, c.lease, seconds(c.terminated_keep_ms))
            }
            Table::Keys => {
                let (namespace, name) = row_keys::split_pair(&key).ok_or("a name")?;
                show_key(&key, &replica.view().key(KeyName { namespace, name })?.ok_or("a key")?)
            }
            Table::LeasePages => {
                let leases = decode::<LeasePage>(&value)?.leases.into_iter().map(|lease| {
                    let note = match lease.renewable {
                        Renewable::NeedsCheck => " not renewable",
                        Renewable::InRound(_) => " in a round",
                        Renewable::Yes | Renewable::For(_) => "",
                    };
                    format!(
                        " {} token={} expires={}{note};",
                        lease.id.as_str(),
                        lease.token,
                        seconds(lease.expires_at_ms)
                    )
                });
                format!("{}:{}", show_page(&key)?, leases.collect::<String>())
            }
            Table::PageExpiry => {
                let (at, row_key) = row_keys::split_timed(&key).ok_or("an entry")?;
                format!("{} {}", seconds(at), show_page(row_key)?)
            }
            Table::Rounds => {
                let rounds = decode::<Rounds>(&value)?.rounds.into_iter().map(|round| {
                    let Round { own_ttl_ms, expires_at_ms, members, serial } = round;
                    let ttl = own_ttl_ms.map_or_else(String::new, |ms| format!(" ttl={}", seconds(ms)));
                    format!("{ttl} members={members} serial={serial} expires={};", seconds(expires_at_ms))
                });
                format!(
                    "drone={}:{}",
                    row_keys::split_drone(&key).ok_or("a drone")?,
                    rounds.collect::<String>()
                )
            }
            Table::KeyExpiry => {
                let (at, pair) = row_keys::split_timed(&key).ok_or("an entry")?;
                let token = u64::from_be_bytes(value.as_slice().try_into()?);
                format!("{} {} token={token}", seconds(at), show_pair(pair))
            }
            Table::Backends => show_backend(&key, &decode(&value)?),
            Table::Terminated
            | Table::IdempotencyExpiry
            | Table::BackendEnds
            | Table::SuppliedEnds
            | Table::KeyRevocationEnds
            | Table::AccessTokenEnds => {
                let (at, name) = row_keys::split_timed(&key).ok_or("an entry")?;
                format!("{} {}", seconds(at), String::from_utf8_lossy(name).replace('\0', "/"))
            }
            Table::DroneBackends => {
                let drone = row_keys::split_drone(&key[..4]).ok_or("a drone")?;
                let token = u64::from_be_bytes(value.as_slice().try_into()?);
                let id = row_keys::split_drone_backend(&key).ok_or("a backend")?;
                format!("drone={drone} {id} token={token}")
            }
            Table::DronesHeard | Table::RoundExpiry => {
                let (at, drone) = row_keys::split_timed(&key).ok_or("an entry")?;
                format!("{} drone={}", seconds(at), row_keys::split_drone(drone).ok_or("a drone")?)
            }
            Table::DrainEnds => {
                let (at, drone) = row_keys::split_timed(&key).ok_or("an entry")?;
                let drone = row_keys::split_drone(drone).ok_or("a drone")?;
                format!("{} drone={drone} looked up to {:?}", seconds(at), String::from_utf8_lossy(&value))
            }
            Table::SuppliedIds if value.is_empty() => String::from_utf8_lossy(&key).into_owned(),
            Table::SuppliedIds => {
                let SubdomainRecord { namespace, is_confined, backends, .. } = decode(&value)?;
                format!(
                    "{} of {namespace} confined={is_confined} backends={backends}",
                    String::from_utf8_lossy(&key)
                )
            }
            Table::NamespaceBackends => show_pair(&key),
            Table::Drones => show_drone(&key, &decode(&value)?),
            Table::DroneNames => {
                format!("{} id={}", show_pair(&key), row_keys::split_drone(&value).ok_or("an id")?)
            }
            Table::Actions => {
                let (index, sub) = row_keys::split_action(&key).ok_or("an action")?;
                let drone = row_keys::split_drone(&key[..4]).ok_or("a drone")?;
                format!("drone={drone} ak-{index}-{sub} {}", show_action(&decode(&value)?, None))
            }
            Table::Idempotency => {
                let record: IdempotencyRecord = decode(&value)?;
                format!(
                    "{} until={} index={} {}",
                    String::from_utf8_lossy(&key).replace('\0', "/"),
                    seconds(record.expires_at_ms),
                    record.index,
                    show_outcome(&record.outcome)
                )
            }
            Table::Proxies => {
                let record: ProxiesRecord = decode(&value)?;
                let names: Vec<String> = record.proxies.into_iter().map(|proxy| proxy.name).collect();
                let controller = row_keys::split_number(&key).ok_or("a controller")?;
                format!("controller={controller} {} at {}", names.join(" "), seconds(record.at_ms))
            }
            Table::Certificates => {
                let record: CertificateRecord = decode(&value)?;
                let cluster = String::from_utf8_lossy(&key);
                let txt = record.txt_value.map_or_else(String::new, |value| format!(" txt={value}"));
                format!("{cluster} {} leased at {}{txt}", record.proxy, seconds(record.leased_at_ms))
            }
            Table::LostDrones => {
                let lost: LostDroneRecord = decode(&value)?;
                let plane = if lost.refuses_plane { " and Plane's drones" } else { "" };
                let incarnations = lost.incarnations.join(" ");
                format!("{} refuses {incarnations}{plane} since {}", show_pair(&key), seconds(lost.at_ms))
            }
            Table::AccessTokens => {
                let AccessTokenRecord { name, grant, expires_at_ms, templates, .. } = decode(&value)?;
                let digest = String::from_utf8_lossy(&key);
                let only = grant.namespace.map_or_else(String::new, |namespace| format!(" of {namespace}"));
                let until = expires_at_ms.map_or_else(String::new, |at| format!(" until {}", seconds(at)));
                let templates = templates.map_or_else(String::new, |names| format!(" for {names:?}"));
                let drone = grant.drone.map_or_else(String::new, |drone| format!(" {drone}"));
                format!("{digest} {name}: {}{drone}{only}{until}{templates}", grant.role.as_str())
            }
            Table::AccessTokenNames => {
                format!("{} {}", String::from_utf8_lossy(&key), String::from_utf8_lossy(&value))
            }
            Table::JoinTokens => {
                let JoinTokenRecord { name, roles, controllers_left, expires_at_ms } = decode(&value)?;
                format!(
                    "{} {name}: {} controllers={controllers_left} until {}",
                    String::from_utf8_lossy(&key),
                    roles_text(&roles),
                    seconds(expires_at_ms)
                )
            }
            Table::Machines => {
                let MachineRecord { name, address, cluster, roles, join_token, joined_at_ms } =
                    decode(&value)?;
                format!(
                    "{} {name}: {} address={address} cluster={cluster} joined by {join_token} at {}",
                    String::from_utf8_lossy(&key),
                    roles_text(&roles),
                    seconds(joined_at_ms)
                )
            }
            Table::FailedStarts => {
                format!("{} last={}", show_pair(&key), String::from_utf8_lossy(&value))
            }
            Table::Templates => {
                let TemplateRecord { version, first_version, kept_keys, .. } = decode(&value)?;
                format!("{}@{version} first={first_version} kept={kept_keys}", String::from_utf8_lossy(&key))
            }
            Table::TemplateVersions => {
                let (name, number) = key.split_last_chunk::<8>().ok_or("a version")?;
                let name = String::from_utf8_lossy(name).replace('\0', "@");
                format!(
                    "{name}{} {:?}",
                    u64::from_be_bytes(*number),
                    decode::<TemplateVersion>(&value)?.state
                )
            }
            Table::KeyVersions => format!("{} {:?}", show_pair(&key), decode::<KeyVersions>(&value)?),
            Table::VersionKeys => key.escape_ascii().to_string(),
            Table::Undos => format!("{} {:?}", show_pair(&key), decode::<Undo>(&value)?),
            Table::Trials => format!("{} {:?}", String::from_utf8_lossy(&key), decode::<Trial>(&value)?),
            Table::KeyRules => show_rules(&key, &decode(&value)?),
            Table::DueStarts | Table::DueAlarms | Table::AlarmTimes => {
                let (template, name) = row_keys::split_due_start(&key).ok_or("an entry")?;
                format!("{template} {}", show_pair(&row_keys::key(name)))
            }
            Table::Alarms => format!("{} {:?}", show_pair(&key), decode::<AlarmRecord>(&value)?),
            Table::UnsavedAlarms => format!("{} {:?}", show_pair(&key), decode::<UnsavedAlarm>(&value)?),
            Table::AlarmCursors => {
                let (template, name) = row_keys::split_due_start(&value).ok_or("a cursor")?;
                format!("{template} {}", show_pair(&row_keys::key(name)))
            }
            Table::NamespaceAlarms => {
                format!("{} alarms={}", show_pair(&key), u64::from_be_bytes(value.as_slice().try_into()?))
            }
            Table::IssuerRevocations => {
                let count = u64::from_be_bytes(value.as_slice().try_into()?);
                format!("{} revocations={count}", String::from_utf8_lossy(&key))
            }
            Table::KeyRevocations => {
                let KeyRevocation { index, forget_at_ms, .. } = decode(&value)?;
                let of = show_pair(&key).replace('\0', " user=");
                format!("{of} before #{index} until {}", seconds(forget_at_ms))
            }
            Table::KeyEvents => show_key_event(&decode(&value)?),
            Table::Files => format!("{} {}", show_pair(&key), show_files(&decode(&value)?)),
            Table::RequiredSaves => format!("{} {:?}", show_pair(&key), decode::<RequiredSave>(&value)?),
            Table::KeySettings => {
                format!(
                    "{} {:?}",
                    show_pair(&key),
                    decode::<holdfast_state::key_settings::KeySettings>(&value)?
                )
            }
            Table::Hosts => {
                format!("{} {:?}", key.escape_ascii(), decode::<holdfast_state::hosts::HostRecord>(&value)?)
            }
            Table::TlsNames | Table::TlsPems | Table::TlsDue | Table::TlsOrders => {
                crate::tls_commands::show_row(table, &key, &value)?
            }
            Table::RetiredIssuers => format!("{} of {}", key.escape_ascii(), value.escape_ascii()),
            Table::CodeBackends => format!("{} {:?}", show_pair(&key), row_keys::split_number(&value)),
            Table::SettingsBytes => format!("{} {:?}", key.escape_ascii(), row_keys::split_number(&value)),
            Table::RequiredSaveLog => {
                let (index, pair) = row_keys::split_timed(&key).ok_or("an entry")?;
                format!("#{index} {}", show_pair(pair))
            }
            Table::FilesHomes => {
                let (data_id, pair) = row_keys::split_pair(&key).ok_or("an entry")?;
                format!("{data_id} {}", show_pair(pair.as_bytes()))
            }
            Table::FilesCollections => {
                let (store, timed) = key.split_at(key.iter().position(|byte| *byte == 0).ok_or("a store")?);
                let (at, pair) = row_keys::split_timed(&timed[1..]).ok_or("an entry")?;
                format!("{} {} {}", String::from_utf8_lossy(store), seconds(at), show_pair(pair))
            }
            Table::FilesStores => {
                let FilesStoreRecord {
                    cluster_id,
                    epoch,
                    awaited,
                    awaited_until_ms,
                    keys,
                    bytes,
                    losses,
                    given_up_by,
                    late_index,
                } = decode(&value)?;
                format!(
                    "{} of {cluster_id} epoch={epoch} awaits {awaited:?} until {} keys={keys} bytes={bytes} losses={losses}{}{}",
                    String::from_utf8_lossy(&key),
                    seconds(awaited_until_ms),
                    given_up_by.map(|cluster_id| format!(" given up by {cluster_id}")).unwrap_or_default(),
                    if late_index > 0 { format!(" late at #{late_index}") } else { String::new() }
                )
            }
        };
        writeln!(out, "{line}")?;
    }
    if out.is_empty() {
        out.push_str("empty\n");
    }
    Ok(out)
}
