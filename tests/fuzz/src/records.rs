//! Keys and values of the state, and what a replica stores for itself.

use crate::fixtures::pinned;
use crate::round_trip::binary;
use crate::{Seeds, peers};
use holdfast_keys::{KeyEventRecord, KeyRecord, LeasePage, Rounds};
use holdfast_raft_store::DiskIdentity;
use holdfast_raft_store::fuzzed::{WireLogId, WireStoredMembership, WireVote};
use holdfast_raft_store::simulated::{Naming, Starts, StoredMembership};
use holdfast_state::access::{AccessTokenRecord, KeyRevocation};
use holdfast_state::alarms::{AlarmCounts, AlarmRecord, UnsavedAlarm};
use holdfast_state::backends::{ActionRecord, BackendRecord, DroneRecord, LostDroneRecord, SubdomainRecord};
use holdfast_state::certificates::{TlsDue, TlsName, TlsPems, TlsSettings};
use holdfast_state::entry::IdempotencyRecord;
use holdfast_state::files::{FilesStoreRecord, ReplicasRecord, RequiredSave, Undo};
use holdfast_state::hosts::HostRecord;
use holdfast_state::kept::KeyRules;
use holdfast_state::key_settings::KeySettings;
use holdfast_state::machines::{JoinTokenRecord, MachineRecord};
use holdfast_state::proxies::{AddressesRecord, CertificateRecord, ProxiesRecord};
use holdfast_state::templates::{KeyVersions, TemplateCounts, TemplateRecord, TemplateVersion, Trial};
use holdfast_tables::codec::encode;
use holdfast_tables::{
    ChecksumSplit, ChecksumsRecord, ClusterRecord, MemberIdsRecord, ProgressRecord, RestoreOrigin,
    RestoredRecord, SuccessorsRecord, WallClockRecord, format_level, row_keys,
};
use holdfast_types::files::FilesRecord;

pub fn run(input: &[u8]) -> bool {
    let _ = (
        row_keys::split_pair(input),
        row_keys::split_timed(input),
        row_keys::split_action(input),
        row_keys::split_token(input),
    );
    let _ =
        (row_keys::split_drone(input), row_keys::split_drone_backend(input), row_keys::split_number(input));
    let _ = format_level(Some(input));
    binary::<ClusterRecord>(input).map(|cluster| cluster.lease.check()).is_some()
        | binary::<BackendRecord>(input).map(|backend| backend.state().status()).is_some()
        | binary::<DroneRecord>(input).map(|drone| drone.heard_at_ms()).is_some()
        | binary::<WireStoredMembership>(input).map(StoredMembership::try_from).is_some()
        | binary::<ProgressRecord>(input).is_some()
        | binary::<ChecksumsRecord>(input).is_some()
        | binary::<ChecksumSplit>(input).is_some()
        | binary::<MemberIdsRecord>(input).is_some()
        | binary::<KeyRecord>(input).is_some()
        | binary::<LeasePage>(input).map(|page| page.due_at_ms()).is_some()
        | binary::<Rounds>(input).is_some()
        | binary::<ActionRecord>(input).is_some()
        | binary::<IdempotencyRecord>(input).is_some()
        | binary::<RestoredRecord>(input).is_some()
        | binary::<SuccessorsRecord>(input).is_some()
        | binary::<RestoreOrigin>(input).is_some()
        | binary::<ProxiesRecord>(input).is_some()
        | binary::<AddressesRecord>(input).is_some()
        | binary::<CertificateRecord>(input).is_some()
        | binary::<LostDroneRecord>(input).is_some()
        | binary::<AccessTokenRecord>(input).is_some()
        | binary::<KeyEventRecord>(input).is_some()
        | binary::<TemplateVersion>(input).is_some()
        | binary::<Trial>(input).is_some()
        | binary::<Undo>(input).is_some()
        | binary::<KeyVersions>(input).is_some()
        | binary::<KeyRules>(input).is_some()
        | binary::<AlarmRecord>(input).is_some()
        | binary::<AlarmCounts>(input).is_some()
        | binary::<UnsavedAlarm>(input).is_some()
        | binary::<TemplateRecord>(input).is_some()
        | binary::<TemplateCounts>(input).is_some()
        | binary::<KeyRevocation>(input).is_some()
        | binary::<SubdomainRecord>(input).is_some()
        | binary::<FilesRecord>(input).is_some()
        | binary::<FilesStoreRecord>(input).is_some()
        | binary::<ReplicasRecord>(input).is_some()
        | binary::<RequiredSave>(input).is_some()
        | binary::<HostRecord>(input).is_some()
        | binary::<TlsSettings>(input).is_some()
        | binary::<TlsName>(input).is_some()
        | binary::<TlsPems>(input).is_some()
        | binary::<TlsDue>(input).is_some()
        | binary::<KeySettings>(input).is_some()
        | binary::<JoinTokenRecord>(input).is_some()
        | binary::<MachineRecord>(input).is_some()
        | binary::<WallClockRecord>(input).is_some()
        | binary::<DiskIdentity>(input).is_some()
        | binary::<Starts>(input).is_some()
        | binary::<Naming>(input).is_some()
        | binary::<WireLogId>(input).is_some()
        | binary::<WireVote>(input).is_some()
}

pub fn seeds() -> Seeds {
    [pinned("record"), vec![encode(&peers::VOTE), encode(&peers::naming()), encode(&peers::membership())]]
        .concat()
}
