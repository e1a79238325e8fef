//! Inputs that have made a decoder panic. What `make test-fuzz` finds is added here.

use holdfast_raft_store::fuzzed::{Append, WireLogId, WireVote};

#[test]
fn an_append_beyond_the_last_possible_index_is_refused() {
    let vote = WireVote { term: 3, node: 1, committed: true };
    for (index, entries) in [(u64::MAX, vec![]), (u64::MAX - 1, vec![(u64::MAX, vec![])])] {
        let append = Append { vote, prev: Some(WireLogId { term: 3, index }), commit: None, entries };
        assert!(append.into_request().is_err());
    }
}
