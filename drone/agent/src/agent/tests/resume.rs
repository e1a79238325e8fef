//! Sessions that begin without a list.

use super::script::Script;
use super::*;

#[test]
fn only_a_session_that_is_not_resumed_gets_a_list() {
    let mut script = Script::new(&[]);
    for (session, is_resumed) in [(2, true), (3, false)] {
        let handshake = ControllerHandshake { resumed: is_resumed, ..handshake("c-1") };
        script.step(Input::Connected { session, handshake });
        let lists = script.messages().any(|message| matches!(message, MessageFromDrone::Backends(_)));
        assert_eq!(lists, !is_resumed);
    }
}

#[test]
fn a_drone_that_takes_no_spawns_does_not_offer_to_resume() {
    for input in [Input::Stop, Input::Connected { session: 2, handshake: handshake("c-2") }] {
        let mut script = Script::new(&[]);
        assert!(script.agent.backends_digest().is_some());
        script.step(input);
        assert_eq!(script.agent.backends_digest(), None);
    }
}
