//! The simulated clock and watch channel.

use futures::FutureExt;
use holdfast_simulation::parts::{Clock, EXACT_PPM, SimWatch};
use openraft::async_runtime::watch::{RecvError, Watch, WatchReceiver, WatchSender};

#[test]
fn a_clock_that_changes_its_speed_does_not_jump() {
    let clock = Clock { offset_ns: -5_000, speed_ppm: 1_049_000 };
    let slow = clock.at_speed(951_000, 7_000_000);
    assert_eq!(slow.shows(7_000_000), clock.shows(7_000_000));
    assert_eq!(slow.shows(8_000_000) - slow.shows(7_000_000), 951_000);
}

#[test]
fn a_deadline_is_met_at_the_first_moment_that_shows_it() {
    for speed_ppm in [950_000, EXACT_PPM, 1_049_999] {
        let clock = Clock { offset_ns: 77, speed_ppm };
        for clock_ns in [0, 78, 1_000_000_007, 3_600_000_000_000] {
            let real_ns = clock.real_ns(clock_ns);
            assert!(clock.shows(real_ns) >= clock_ns);
            assert!(real_ns == 0 || clock.shows(real_ns - 1) < clock_ns);
        }
    }
}

#[test]
fn a_receiver_sees_the_last_value_and_then_that_all_senders_are_gone() {
    let (sender, mut receiver) = SimWatch::channel(1_u64);
    drop(sender.clone());
    assert_eq!(receiver.changed().now_or_never(), None);
    sender.send(2).unwrap();
    drop(sender);
    assert_eq!(receiver.changed().now_or_never(), Some(Ok(())));
    assert_eq!(*receiver.borrow_watched(), 2);
    assert_eq!(receiver.changed().now_or_never(), Some(Err(RecvError(()))));
}

#[test]
fn a_value_is_sent_only_while_there_is_a_receiver() {
    let sender = SimWatch::channel(1_u64).0;
    assert!(sender.clone().send(2).is_err());
    let mut receiver = sender.subscribe();
    assert_eq!(*receiver.borrow_watched(), 1);
    sender.send(3).unwrap();
    assert_eq!(*receiver.borrow_and_update(), 3);
    assert_eq!(receiver.changed().now_or_never(), None);
}
