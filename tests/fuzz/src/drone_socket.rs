//! Both directions of a drone's socket.

use crate::Seeds;
use crate::fixtures::lines;
use holdfast_agent::{Agent, DroneClock, Effect, Input, Observation, Start};
use holdfast_api::drone::ControllerHandshake;
use holdfast_api::message::read;
use holdfast_controller::fuzzed::{Frame, check_drone_handshake, read_frame, read_handshake};
use holdfast_guard::Update;
use std::collections::VecDeque;

/// Drone time at the start.
const START_MS: i64 = 1_000_000;
/// Longest sleep of a drone.
const SLEEP_MS_MAX: i64 = 35_000;

/// An agent whose disk and runtime succeed at once.
pub struct Drone {
    agent: Agent,
    now_ms: i64,
}

impl Drone {
    pub fn start(boot_id: String, found: Vec<String>) -> Self {
        let (clock, cluster_id) = (DroneClock::with_offset(START_MS), Some("c".to_owned()));
        let start = Start {
            clock,
            incarnation: "i1".into(),
            boot_id,
            cluster_id,
            found,
            guarded: Default::default(),
            seed: 1,
        };
        let (agent, _) = Agent::new(start, START_MS);
        Self { agent, now_ms: START_MS }
    }

    pub fn step(&mut self, input: Input) {
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            inputs.extend(self.agent.step(input, self.now_ms).into_iter().flat_map(carry_out));
        }
    }

    /// Lets time pass until the agent has something to do.
    pub fn wake(&mut self) {
        self.now_ms =
            self.agent.next_wake().unwrap_or(i64::MAX).clamp(self.now_ms, self.now_ms + SLEEP_MS_MAX);
        self.step(Input::Tick);
    }
}

fn carry_out(effect: Effect) -> Vec<Input> {
    match effect {
        Effect::Create(spawn) => {
            vec![Input::Created { backend: spawn.backend, result: Ok(([127, 0, 0, 1], 1).into()) }]
        }
        Effect::Start { spawn, .. } => [Observation::Starting, Observation::Started, Observation::Ready]
            .map(|observation| Input::Observed { backend: spawn.backend.clone(), observation })
            .into(),
        Effect::Connect { backend, .. } => {
            vec![Input::Greeted {
                backend,
                told: Update { soft_boot_ms: 40_000, hard_boot_ms: 50_000, ..Update::default() },
            }]
        }
        Effect::NoteEnd { backend, note } => vec![Input::EndNoted { backend, kind: Some(note.kind) }],
        Effect::KeepClusterId(_) => vec![Input::ClusterIdKept { durable: true }],
        _ => Vec::new(),
    }
}

pub fn from_drone(input: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(input) else { return false };
    matches!(read_frame(text), Frame::Message(_)) | read_handshake(text, check_drone_handshake).is_ok()
}

pub fn of_drones() -> Seeds {
    lines(include_str!("../seeds/from-drone.jsonl"))
}

/// A session: the controller's handshake, and then a message in each line. Time passes at an empty line.
pub fn to_drone(input: &[u8]) -> bool {
    let mut lines = std::str::from_utf8(input).unwrap_or_default().lines();
    let Some(Ok(handshake)) = lines.next().map(read::<ControllerHandshake>) else { return false };
    let mut drone = Drone::start("boot".into(), Vec::new());
    drone.step(Input::Connected { session: 1, handshake });
    for line in lines {
        match read(line) {
            Ok(message) => drone.step(Input::Message { session: 1, message }),
            Err(_) if line.is_empty() => drone.wake(),
            Err(_) => return false,
        }
    }
    drone.wake();
    true
}

/// The lines before the empty one start a backend. Each of the others follows them in a session of its own.
pub fn sessions() -> Seeds {
    let (start, rest) = include_str!("../seeds/to-drone.jsonl").split_once("\n\n").unwrap();
    rest.lines().map(|line| format!("{start}\n\n{line}").into_bytes()).collect()
}
