//! Keys with alarms: a caller who wakes them, and their backends, which work for a while and then exit, crash or change the alarm.
//!
//! A backend's request does not pass through its drone and session here. It is proposed at any controller, sometimes very late.

use super::registration::DRONE_CLUSTER;
use super::{MS, SECOND, World};
use crate::controller::ALARM_FILES_KEY;
use crate::invariants::observe;
use crate::runtime::now_ns;
use holdfast_api::KeyConfig;
use holdfast_state::alarms::AlarmCommand;
use holdfast_state::backends::{BackendReads, Launch};
use holdfast_state::log::Command;
use holdfast_state::templates::Template;
use holdfast_types::FencingToken;

/// The last is used only in runs with files.
pub const ALARM_KEYS: [&str; 3] = ["alarm-0", "alarm-1", ALARM_FILES_KEY];
/// The name and the executable of the template for keys without files, and of the one for
/// [`ALARM_FILES_KEY`].
const JOB: (&str, &str) = ("job", r#"{"command":["backend"]}"#);
const JOB_WITH_FILES: (&str, &str) =
    ("job-with-files", r#"{"command":["backend"],"run_options":{"files":{"every_seconds":60}}}"#);
/// Longest pause between two actions of the caller.
const PAUSE_NS_MAX: u64 = 4 * SECOND;
/// An alarm is set at most this far ahead.
const AHEAD_MS_MAX: u64 = 10_000;
/// Longest time that a backend works.
const WORK_NS_MAX: u64 = 10 * SECOND;
/// How long a backend runs on after it has asked for a change, at most.
const LINGER_NS_MAX: u64 = 3 * SECOND;
/// A late request is proposed at most this long after it was made.
const LATE_NS_MAX: u64 = 15 * SECOND;

/// The wall clock of a host. Those of two hosts differ by seconds, so a change of leader makes it jump in either direction.
pub fn wall_ms(host: usize) -> u64 {
    1_700_000_000_000 + now_ns() / MS + host as u64 * 2_000
}

impl World {
    /// No new alarms are set while everything heals, which waits until all are done.
    pub(super) fn use_alarms(&mut self) {
        let host = self.dice.index(self.hosts.len());
        let name = ALARM_KEYS[self.dice.index(ALARM_KEYS.len() - usize::from(!self.options.has_files))];
        let (job, executable) = if name == ALARM_FILES_KEY { JOB_WITH_FILES } else { JOB };
        let is_wanted = observe(|it| it.alarms_are_done.time_of(name)).is_none() || self.dice.chance(100);
        if !observe(|it| it.starts_are_allowed.rules.templates.contains_key(job)) {
            let template = Box::new(Template {
                cluster: DRONE_CLUSTER.to_owned(),
                launch: Launch::from_json(executable.to_owned()),
                ..Template::default()
            });
            self.order(host, Command::PutTemplate { name: job.to_owned(), template });
        } else if is_wanted && self.heals_since.is_none() {
            let key = KeyConfig { name: name.to_owned(), ..KeyConfig::default() };
            let at_ms = self.draw_alarm_time(host, name);
            self.order(host, Command::Alarm(AlarmCommand::Wake { key, template: job.to_owned(), at_ms }));
        }
        let pause_ns = self.dice.below(PAUSE_NS_MAX);
        self.after(pause_ns, Self::use_alarms);
    }

    /// Sometimes it is the time that the key's alarm has already.
    fn draw_alarm_time(&mut self, host: usize, key: &str) -> u64 {
        match observe(|it| it.alarms_are_done.time_of(key)) {
            Some(same_ms) if self.dice.chance(300) => same_ms,
            _ => wall_ms(host) + self.dice.below(AHEAD_MS_MAX),
        }
    }

    /// Writes a backend's result to its files, and returns the number of that write.
    fn write_result(&mut self, machine: usize, backend: &str, key: &str) -> u64 {
        let write = self.number();
        if let Some(copy) =
            self.machines[machine].copies.get_mut(key).filter(|copy| copy.note.backend == backend)
        {
            copy.writes.insert(write);
        }
        observe(|it| it.files_follow_their_key.written(key, write));
        write
    }

    /// A backend of one of the [`ALARM_KEYS`] has begun to run.
    pub(crate) fn begin_alarms_work(&mut self, machine: usize, backend: &str, key: &'static str, token: u64) {
        let work_ns = self.dice.below(WORK_NS_MAX);
        let backend = backend.to_owned();
        self.after(work_ns, move |world| {
            if !observe(|it| it.exclusion.running(key) == Some(backend.as_str())) {
                return;
            }
            let is_healing = world.heals_since.is_some();
            if !is_healing && world.dice.chance(200) {
                return world.backend_exits(machine, &backend, Some(1));
            }
            let write = (key == ALARM_FILES_KEY).then(|| world.write_result(machine, &backend, key));
            observe(|it| it.alarms_are_done.finished(key, token, write));
            let mut exits_ns = 0;
            if !is_healing && world.dice.chance(500) {
                world.change_alarm(&backend, key, token);
                exits_ns = world.dice.below(LINGER_NS_MAX);
            }
            world.after(exits_ns, move |world| world.backend_exits(machine, &backend, Some(0)));
        });
    }

    fn change_alarm(&mut self, backend: &str, key: &str, token: u64) {
        let host = self.dice.index(self.hosts.len());
        let Some(controller) = self.hosts[host].controller() else { return };
        let record = controller.state.read(|view| view.backend(backend)).expect("the state can be read");
        let Some(drone_id) = record.map(|record| record.drone.id) else { return };
        let at_ms = self.dice.chance(700).then(|| self.draw_alarm_time(host, key));
        let backend_id = backend.to_owned();
        let command = Command::Alarm(AlarmCommand::ByHolder {
            drone_id,
            backend_id,
            token: FencingToken(token),
            sequence: 1,
            at_ms,
        });
        self.repeat_late(&command);
        let late_ns = if self.dice.chance(400) { self.dice.below(LATE_NS_MAX) } else { 0 };
        self.after(late_ns, move |world| world.propose_and_forget(host, command));
    }
}
