//! A controller that is newer than the drone says what the drone does not know.

use crate::common::*;
use holdfast_api::TerminationKind;
use holdfast_api::drone::MessageFromDrone;

#[tokio::test]
async fn what_a_newer_controller_says_is_ignored_and_the_session_goes_on() {
    let (_fake, _dir, _drone, mut conn) = connected(long_lease()).await;
    for unknown in [
        r#"{"FromTheFuture":{"x":1}}"#,
        r#""Tomorrow""#,
        // A kind that is known, with content that is not.
        r#"{"Action":{"action_id":"ak-1-1","backend_id":"ba-x","drone_id":1,"action":{"Hibernate":{}}}}"#,
        r#"{"RenewKeysResponse":{"keys":[{"backend":"ba-x","refused":"of_a_new_kind"}]}}"#,
        // Known, with more in it.
        r#"{"AckEvent":{"event_id":7,"new":1},"#,
        r#"{"AckEvent":{"event_id":7,"new":1}}"#,
        r#"{"AckDraining":{"new":1}}"#,
        r#"{"AckActivity":{"activity_id":7,"new":1}}"#,
        r#"{"AckBackends":{"new":1}}"#,
    ] {
        conn.send_raw(unknown);
    }
    conn.act("marker", "ba-unknown-skew", terminate(TerminationKind::Soft));
    let first = conn
        .until("an acknowledgement on the same session", |message| match message {
            MessageFromDrone::AckAction { action_id } => Some(action_id),
            _ => None,
        })
        .await;
    assert_eq!(first, "marker", "what is not understood is not acknowledged");
}
