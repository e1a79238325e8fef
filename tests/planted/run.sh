#!/usr/bin/env bash
# `make test-planted`: bugs in code that the simulation does not reach, or has its own copy of. The test beside
# each bug must pass without it and fail with it.
#
#   tests/planted/run.sh CARGO_TEST_COMMAND...
#
# The state machine's random runs catch bugs in `apply` that the simulation seldom reaches. To try one:
#
#   cargo test -p holdfast-core --features holdfast-types/planted --test state_machine --no-run
#   PLANTED_BUG=RenewalIgnoresHolder target/debug/deps/state_machine-HASH the_invariants_hold_whatever_happens
set -euo pipefail

failed=0
echo "| bug | noticed by |"
echo "| --- | --- |"
while read -r bug test; do
    if ! without=$("$@" -- "$test" 2>&1 </dev/null) || ! grep -q "$test ... ok" <<<"$without"; then
        echo "$test does not pass without a bug: $without" >&2
        failed=1
    elif with=$(PLANTED_BUG=$bug "$@" -- "$test" 2>&1 </dev/null) || ! grep -q "$test ... FAILED" <<<"$with"; then
        echo "| \`$bug\` | **nothing** |"
        failed=1
    else
        echo "| \`$bug\` | \`$test\` |"
    fi
done <<'BUGS'
NoQuarantineAfterRestore a_restored_cluster_acquires_nothing_for_one_full_expiry
QuarantineIgnoresCeiling a_restore_with_a_shorter_lease_waits_for_the_backups_ceiling
UnknownOutageIsShort after_a_long_outage_heartbeats_of_earlier_terms_are_not_trusted
PlaneSpawnResentUnrecorded a_spawn_is_sent_once_per_session_to_a_plane_drone
LogNotSynced every_write_of_the_log_is_synced
VoteNotSynced a_vote_that_cannot_be_written_is_an_error
RefusalCountsAsAcknowledgement a_refused_append_arrives_as_a_conflict
ReadsAskNoMajority a_leader_without_followers_confirms_no_read_and_no_write
TimeoutCalledNotDone a_leader_without_followers_confirms_no_read_and_no_write
SnapshotWithoutATable a_replaced_state_has_every_table_of_its_source
AlarmIgnoresHolder alarms_ring_change_and_end_only_for_their_reasons
AnyExitEndsAnAlarm alarms_ring_change_and_end_only_for_their_reasons
RunEndsANewerAlarm alarms_ring_change_and_end_only_for_their_reasons
AlarmEndsUnsaved alarms_ring_change_and_end_only_for_their_reasons
StartIgnoresNamespaces no_key_starts_outside_its_namespaces_and_no_issuer_revokes_for_another
RevocationIgnoresIssuer no_key_starts_outside_its_namespaces_and_no_issuer_revokes_for_another
RoundKeepsUnnamedKeys a_round_renews_exactly_the_keys_that_are_granted
RoundIgnoresChangedMembers a_round_renews_exactly_the_keys_that_are_granted
LeavingKeyLosesItsRenewals a_round_renews_exactly_the_keys_that_are_granted
LockIgnoresHolder a_drill_lets_each_voter_lead_and_passes
OpenIsNoEvent a_write_through_a_new_mapping_is_found_by_its_open
WatchWithoutLease a_file_stays_a_candidate_while_it_is_open_for_writing
TrustWithoutWriteback a_second_write_to_a_mapped_page_is_saved
TrustWithoutWriteback a_write_through_a_mapping_that_was_not_listed_is_saved
TrustFreshStamp a_second_write_within_one_tick_is_saved
TrustDuringDirectIo a_direct_write_that_lands_after_a_save_is_in_the_next
TrustDuringDirectIo a_save_waits_for_an_asynchronous_write_on_a_slow_disk
StampWithoutCtime a_write_whose_modification_time_is_set_back_is_saved
OverflowIsIgnored changes_whose_events_a_full_queue_has_dropped_are_saved
FailedWatchCounts a_write_to_a_file_for_which_no_watch_is_left_is_saved
NoDrainInStop changes_just_before_the_stop_are_in_its_save
RenameKeepsExclusions anchored_patterns_apply_anew_below_a_renamed_directory
BUGS
exit $failed
