//! Runs commands in this drone's backends for `holdfast keys exec`.
//!
//! The caller polls. Input has offsets and output has sequence numbers, so any query can be retried through
//! any controller and session. Responses use the session's low-priority queue, behind renewals.

mod output;
mod pace;
mod time_limit;

use crate::backend_socket::BackendSocket;
use crate::runtime::Runtime;
use crate::runtime::command::{CommandStreams, RunningCommand};
use holdfast_api::drone::MessageFromDrone;
use holdfast_api::exec::{
    ABANDONED_AFTER, CHUNK_BYTES_MAX, ExecAction, ExecExit, ExecFailure, ExecInput, ExecInputTaken,
    ExecQuery, ExecReply, ExecRequest, ExecResult, POLL_TIMEOUT, TerminalSize,
};
use holdfast_api::files_socket::Numbered;
use output::{OutputReader, output_buffer};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

const COMMANDS_MAX: usize = 64;
/// Capacity of the channel between a command and its output buffer.
const PIECES_MAX: usize = 4;
/// Timeout for starting a command's process. A start keeps saves from freezing the backend's processes.
const START_MAX: Duration = Duration::from_secs(6);
const SAVE_MAX: Duration = Duration::from_secs(600);
/// How often a running command marks its backend as in use, each time for [`AWAKE_MS`].
const AWAKE_INTERVAL: Duration = Duration::from_secs(1);
const AWAKE_MS: i64 = 3_000;
/// Ctrl-D. A terminal flushes the current line on it, or signals end of file if the line is empty.
const END_OF_FILE: u8 = 4;

/// The table of open commands, shared between clones.
#[derive(Clone)]
pub(crate) struct Commands {
    /// The runtime that starts commands, or `None` with `--no-exec`.
    runtime: Option<Arc<dyn Runtime>>,
    known: Arc<Mutex<HashMap<String, ById>>>,
}

/// One backend's commands by id. The value is `None` while the command is starting.
type ById = HashMap<String, Option<Arc<Command>>>;

struct Command {
    input: tokio::sync::Mutex<Input>,
    output: tokio::sync::Mutex<OutputReader>,
    sizes: watch::Sender<TerminalSize>,
    asked_at: Mutex<Instant>,
    closed: CancellationToken,
    kill: Mutex<Option<Box<dyn FnOnce() + Send + Sync>>>,
}

struct Input {
    /// The command's standard input, or `None` once it is closed.
    to: Option<Pin<Box<dyn AsyncWrite + Send>>>,
    offset: u64,
    is_terminal: bool,
    is_in_line: bool,
    /// When the last input request with data was answered.
    taken_at: Instant,
}

struct Responder {
    id: u64,
    session: mpsc::Sender<MessageFromDrone>,
}

impl Responder {
    async fn send(&self, body: ExecResult) {
        // Ignore a send error: it means that the session has ended, and the caller retries its query.
        let _ = self.session.send(MessageFromDrone::ExecReply(Numbered { id: self.id, body })).await;
    }
}

impl Input {
    /// Writes the part of the input that lies beyond `self.offset`. Cancel-safe.
    async fn write(&mut self, ExecInput { offset, data, end, .. }: &ExecInput) -> io::Result<()> {
        let Some(to) = &mut self.to else { return Ok(()) };
        let end_offset = offset.saturating_add(data.len() as u64);
        while self.offset < end_offset {
            match to.write(&data[(self.offset - offset) as usize..]).await? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                written => self.offset += written as u64,
            }
        }
        self.is_in_line = data.last().map_or(self.is_in_line, |last| !matches!(last, b'\n' | b'\r'));
        to.flush().await?;
        if *end {
            // A terminal cannot be half-closed, so send Ctrl-D instead.
            if self.is_terminal {
                to.write_all(&[END_OF_FILE; 2][..1 + usize::from(self.is_in_line)]).await?
            } else {
                to.shutdown().await?
            }
            self.to = None;
        }
        Ok(())
    }
}

impl Command {
    /// Writes input to the command. `share_bytes`, if given, caps the size of the caller's next payload.
    async fn take_input(&self, given: &ExecInput, share_bytes: Option<usize>) -> ExecResult {
        if let Some(size) = given.terminal {
            self.sizes.send_replace(size);
        }
        let until = Instant::now() + POLL_TIMEOUT;
        // Give a large request no time to wait for the input lock, so that large payloads do not pile up.
        let locked_by = if given.data.len() > CHUNK_BYTES_MAX { Instant::now() } else { until };
        let mut input = timeout_at(locked_by, self.input.lock()).await.map_err(|_| busy())?;
        let offset_before = input.offset;
        if given.offset > input.offset && !given.data.is_empty() && input.to.is_some() {
            return Err(ExecFailure::Refused(format!("the input has a gap: it goes on at {}", input.offset)));
        }
        if given.offset <= input.offset && matches!(timeout_at(until, input.write(given)).await, Ok(Err(_))) {
            input.to = None;
        }
        let taken_bytes = (input.offset - offset_before) as usize;
        let took = input.taken_at.elapsed();
        if !given.data.is_empty() {
            input.taken_at = Instant::now();
        }
        let bulk_bytes = share_bytes.map(|share| pace::next_bytes(taken_bytes, took, share));
        Ok(ExecReply::Input(ExecInputTaken { offset: input.offset, closed: input.to.is_none(), bulk_bytes }))
    }

    async fn give_output(&self, after: u64, share_bytes: usize, to: &Responder) -> Result<(), ExecFailure> {
        let until = Instant::now() + POLL_TIMEOUT;
        let mut output = timeout_at(until, self.output.lock()).await.map_err(|_| busy())?;
        let next = output.read(after, share_bytes, until).await?;
        // Keep `output` locked while sending, or each retry of this query would queue a copy of the response.
        to.send(Ok(ExecReply::Output(next))).await;
        Ok(())
    }

    async fn unless_closed<T>(
        &self,
        work: impl Future<Output = Result<T, ExecFailure>>,
    ) -> Result<T, ExecFailure> {
        tokio::select! {
            biased;
            () = self.closed.cancelled() => Err(cut_off()),
            done = work => done,
        }
    }

    fn kill(&self) {
        let kill = self.kill.lock().take();
        if let Some(kill) = kill {
            kill();
        }
    }

    /// Keeps the backend awake until the command has exited and its writes are saved.
    async fn run(backend: &BackendSocket, exit: impl Future<Output = ExecExit>) -> ExecExit {
        let keep_awake = async {
            loop {
                backend.note_use(AWAKE_MS).await;
                sleep(AWAKE_INTERVAL).await;
            }
        };
        let run = async {
            let mut ended = exit.await;
            if ended.code.is_some() {
                ended.problem = save(backend)
                    .await
                    .err()
                    .map(|why| format!("what it has written may not be saved: {why}"));
            }
            ended
        };
        tokio::select! {
            ended = run => ended,
            never = keep_awake => never,
        }
    }

    /// Drives `work`. Returns when the client closes the command or stops polling it, not when `work` ends.
    async fn attend(&self, work: impl Future<Output = ()>) {
        let run = async {
            work.await;
            std::future::pending::<()>().await
        };
        let abandoned = async {
            while self.asked_at.lock().elapsed() < ABANDONED_AFTER {
                sleep(AWAKE_INTERVAL).await;
            }
        };
        tokio::select! {
            () = run => {}
            () = abandoned => {}
            () = self.closed.cancelled() => {}
        }
    }
}

async fn save(backend: &BackendSocket) -> Result<(), String> {
    match timeout(SAVE_MAX, backend.save_any_files()).await {
        Ok(saved) => saved.map_err(|failure| failure.to_string()),
        Err(_) => Err(format!("the save takes longer than {SAVE_MAX:?}")),
    }
}

fn cut_off() -> ExecFailure {
    let why = "the command was closed or abandoned, its access token was revoked, or the drone has restarted";
    ExecFailure::NotFound(why.to_owned())
}

fn busy() -> ExecFailure {
    ExecFailure::Failed("another request about this command is in progress".to_owned())
}

impl Commands {
    /// Creates an empty table. If `runtime` is `None`, all commands are refused.
    pub fn new(runtime: Option<Arc<dyn Runtime>>) -> Self {
        Self { runtime, known: Arc::default() }
    }

    /// Serves a query in a new task. `backend` is `None` if the backend is not running.
    pub fn take(
        &self,
        Numbered { id, body: query }: Numbered<ExecQuery>,
        backend: Option<Arc<BackendSocket>>,
        session: mpsc::Sender<MessageFromDrone>,
    ) {
        let commands = self.clone();
        tokio::spawn(async move {
            let to = Responder { id, session };
            if let Err(failure) = commands.serve(query, backend, &to).await {
                to.send(Err(failure)).await;
            }
        });
    }

    /// Handles a query and sends its response. On an error it sends nothing, and the caller must respond.
    async fn serve(
        self,
        ExecQuery { backend, id, action, bulk, .. }: ExecQuery,
        running: Option<Arc<BackendSocket>>,
        to: &Responder,
    ) -> Result<(), ExecFailure> {
        let find = || {
            let command = self.known.lock().get(&backend).and_then(|all| all.get(&id).cloned().flatten());
            let command = command.ok_or_else(cut_off)?;
            *command.asked_at.lock() = Instant::now();
            Ok::<_, ExecFailure>(command)
        };
        let commands = self.known.lock().get(&backend).map_or(0, HashMap::len);
        let share_bytes = bulk.then(|| pace::share_bytes(commands));
        let reply = match action {
            ExecAction::Input(input) => {
                let command = find()?;
                command.unless_closed(command.take_input(&input, share_bytes)).await?
            }
            ExecAction::Output(after) => {
                let command = find()?;
                let giving = command.give_output(after, share_bytes.unwrap_or(CHUNK_BYTES_MAX), to);
                return command.unless_closed(giving).await;
            }
            ExecAction::Close => {
                find()?.closed.cancel();
                ExecReply::Done
            }
            ExecAction::Kill => {
                let command = find()?;
                command.kill();
                command.closed.cancel();
                ExecReply::Done
            }
            ExecAction::Start(request) => {
                self.start(backend, id, request, running).await?;
                ExecReply::Done
            }
        };
        to.send(Ok(reply)).await;
        Ok(())
    }

    async fn start(
        &self,
        backend: String,
        id: String,
        request: ExecRequest,
        running: Option<Arc<BackendSocket>>,
    ) -> Result<(), ExecFailure> {
        let refused = |why: &str| ExecFailure::Refused(why.to_owned());
        let runtime = self.runtime.as_ref().ok_or_else(|| refused("it runs with --no-exec"))?;
        let is_keys = |it: &Arc<BackendSocket>| {
            it.key().name == request.name && it.key().namespace == request.namespace
        };
        let running = running.filter(is_keys);
        let running =
            running.ok_or_else(|| ExecFailure::NotFound("the key's backend is not running".to_owned()))?;
        let entry = Entry::new(self, backend, id)
            .ok_or_else(|| refused(&format!("the backend has {COMMANDS_MAX} commands already")))?;
        let limit = request.timeout_ms.map_or(Duration::MAX, Duration::from_millis);
        let has_input = request.stdin;
        let is_terminal = request.terminal.is_some();
        let (output, pieces) = mpsc::channel(PIECES_MAX);
        let (sizes, changes) = watch::channel(request.terminal.unwrap_or_default());
        running.note_use(AWAKE_MS).await;
        let start = async {
            let _gate = running.between_stops().await;
            runtime.exec(&entry.backend, request, CommandStreams { output, sizes: changes }).await
        };
        let started = timeout(START_MAX, start).await;
        let started =
            started.map_err(|_| ExecFailure::Failed(format!("it has not started within {START_MAX:?}")))?;
        let RunningCommand { input, exit, has_exited, kill } = started.map_err(|e| match e.kind() {
            io::ErrorKind::NotFound => ExecFailure::NotFound(e.to_string()),
            _ => ExecFailure::Failed(e.to_string()),
        })?;
        let (writer, reader) = output_buffer();
        let to = has_input.then_some(input);
        let command = Arc::new(Command {
            input: Input { to, offset: 0, is_terminal, is_in_line: false, taken_at: Instant::now() }.into(),
            output: reader.into(),
            kill: Mutex::new(Some(kill)),
            sizes,
            asked_at: Mutex::new(Instant::now()),
            closed: CancellationToken::new(),
        });
        entry.set(Arc::clone(&command));
        tokio::spawn(async move {
            let work = async {
                let exit = time_limit::exit_within(limit, exit, has_exited, || command.kill());
                let (ended, ()) = tokio::join!(Command::run(&running, exit), writer.fill(pieces));
                writer.end(ended);
            };
            command.attend(work).await;
            drop(entry);
        });
        Ok(())
    }
}

/// A command's entry in its backend's table, which is removed on drop.
struct Entry {
    commands: Commands,
    backend: String,
    id: String,
}

impl Entry {
    fn new(commands: &Commands, backend: String, id: String) -> Option<Self> {
        let mut known = commands.known.lock();
        let of_backend = known.entry(backend.clone()).or_default();
        if of_backend.len() >= COMMANDS_MAX {
            return None;
        }
        of_backend.insert(id.clone(), None);
        Some(Self { commands: commands.clone(), backend, id })
    }

    fn set(&self, command: Arc<Command>) {
        self.commands
            .known
            .lock()
            .entry(self.backend.clone())
            .or_default()
            .insert(self.id.clone(), Some(command));
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        let mut known = self.commands.known.lock();
        if known.get_mut(&self.backend).is_some_and(|all| all.remove(&self.id).is_some() && all.is_empty()) {
            known.remove(&self.backend);
        }
    }
}
