//! The commands that run in this drone's backends for `holdfast keys exec`.
//!
//! A caller polls. Input has offsets and output has sequence numbers, so any query can be repeated, through any controller and session.
//! Responses take the session's lane for output, in which they wait for renewals and heartbeats.

use crate::backend_socket::BackendSocket;
use crate::runtime::Runtime;
use crate::runtime::command::{CommandStreams, OutputPiece, PIECE_BYTES_MAX, RunningCommand};
use futures::future::BoxFuture;
use holdfast_api::drone::MessageFromDrone;
use holdfast_api::exec::{
    ABANDONED_AFTER, CHUNK_BYTES_MAX, ExecAction, ExecExit, ExecInput, ExecInputTaken, ExecOutput, ExecQuery,
    ExecReply, ExecRequest, ExecResult, POLL_TIMEOUT, TerminalSize,
};
use holdfast_api::files_socket::{FilesFailure, Numbered};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

/// Most commands of one backend that are not closed.
const COMMANDS_MAX: usize = 64;
/// Pieces of output that wait for the caller.
const PIECES_MAX: usize = 4;
/// Longest wait for a command's process. Saves of its backend wait as long.
const START_MAX: Duration = Duration::from_secs(6);
/// Longest wait for the save after its exit.
const SAVE_MAX: Duration = Duration::from_secs(600);
/// A running command keeps its backend awake for [`AWAKE_MS`], again and again at this interval.
const AWAKE_INTERVAL: Duration = Duration::from_secs(1);
const AWAKE_MS: i64 = 3_000;
/// Ctrl-D, which ends a line of input at a terminal, and at the beginning of a line the input.
const END_OF_FILE: u8 = 4;

/// See the module. Clones share the commands.
#[derive(Clone)]
pub(crate) struct Commands {
    /// Absent with `--no-exec`.
    runtime: Option<Arc<dyn Runtime>>,
    /// By backend.
    known: Arc<Mutex<HashMap<String, ById>>>,
}

/// One that is being started is `None`.
type ById = HashMap<String, Option<Arc<Command>>>;

struct Command {
    input: tokio::sync::Mutex<Input>,
    output: tokio::sync::Mutex<Output>,
    sizes: watch::Sender<TerminalSize>,
    asked_at: Mutex<Instant>,
    closed: CancellationToken,
}

struct Input {
    /// Absent once it is closed.
    to: Option<Pin<Box<dyn AsyncWrite + Send>>>,
    offset: u64,
    is_terminal: bool,
    is_in_line: bool,
}

struct Output {
    /// Ends when the command has exited.
    pieces: mpsc::Receiver<OutputPiece>,
    exit: Option<oneshot::Receiver<ExecExit>>,
    /// The last response, which may be asked for again.
    last: ExecOutput,
}

impl Input {
    /// It may be dropped at any time.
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
            // A terminal cannot be closed in one direction.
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

impl Output {
    /// It may be dropped at any time, until it has got anything.
    async fn next(&mut self) -> ExecOutput {
        let mut next = ExecOutput { sequence: self.last.sequence + 1, ..ExecOutput::default() };
        let mut piece = self.pieces.recv().await;
        if let (None, Some(exit)) = (&piece, &mut self.exit) {
            next.exit = exit.await.ok();
            self.exit = None;
        }
        while let Some(got) = piece {
            match got {
                OutputPiece::Stdout(bytes) => next.stdout.extend(bytes),
                OutputPiece::Stderr(bytes) => next.stderr.extend(bytes),
            }
            let has_room = next.stdout.len() + next.stderr.len() + PIECE_BYTES_MAX <= CHUNK_BYTES_MAX;
            piece = if has_room { self.pieces.try_recv().ok() } else { None };
        }
        next
    }
}

impl Command {
    async fn take_input(&self, given: &ExecInput) -> ExecResult {
        if let Some(size) = given.terminal {
            self.sizes.send_replace(size);
        }
        let until = Instant::now() + POLL_TIMEOUT;
        let mut input = timeout_at(until, self.input.lock()).await.map_err(|_| busy())?;
        if given.offset > input.offset && !given.data.is_empty() && input.to.is_some() {
            return Err(FilesFailure::Refused(format!(
                "the input has a gap: it goes on at {}",
                input.offset
            )));
        }
        if given.offset <= input.offset && matches!(timeout_at(until, input.write(given)).await, Ok(Err(_))) {
            input.to = None;
        }
        Ok(ExecReply::Input(ExecInputTaken { offset: input.offset, closed: input.to.is_none() }))
    }

    async fn give_output(&self, after: u64) -> ExecResult {
        let until = Instant::now() + POLL_TIMEOUT;
        let mut output = timeout_at(until, self.output.lock()).await.map_err(|_| busy())?;
        let sequence = output.last.sequence;
        if after == sequence && output.last.exit.is_none() {
            match timeout_at(until, output.next()).await {
                Ok(next) => output.last = next,
                // The number stays, so that a repetition that has waited for the lock finds no gap.
                Err(_) => return Ok(ExecReply::Output(ExecOutput { sequence, ..ExecOutput::default() })),
            }
        } else if after != sequence && Some(after) != sequence.checked_sub(1) {
            return Err(FilesFailure::Refused(format!("the last output has the sequence number {sequence}")));
        }
        Ok(ExecReply::Output(output.last.clone()))
    }

    /// Ends when it is closed or abandoned.
    async fn attend(
        &self,
        backend: &BackendSocket,
        exit: BoxFuture<'_, io::Result<i32>>,
        to: oneshot::Sender<ExecExit>,
    ) {
        let keep_awake = async {
            loop {
                backend.note_use(AWAKE_MS).await;
                sleep(AWAKE_INTERVAL).await;
            }
        };
        let run = async {
            tokio::select! {
                exit = exit_after_save(backend, exit) => drop(to.send(exit)),
                never = keep_awake => never,
            }
            std::future::pending().await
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

async fn exit_after_save(backend: &BackendSocket, exit: BoxFuture<'_, io::Result<i32>>) -> ExecExit {
    let code = match exit.await {
        Ok(code) => code,
        Err(e) => return ExecExit { code: None, problem: Some(format!("its exit code is unknown: {e}")) },
    };
    let problem = match timeout(SAVE_MAX, backend.save_any_files()).await {
        Ok(saved) => saved.err().map(|failure| failure.to_string()),
        Err(_) => Some(format!("the save takes longer than {SAVE_MAX:?}")),
    };
    ExecExit {
        code: Some(code),
        problem: problem.map(|why| format!("what it has written may not be saved: {why}")),
    }
}

fn busy() -> FilesFailure {
    FilesFailure::Failed("another request about this command is in progress".to_owned())
}

impl Commands {
    /// Without a runtime it refuses all.
    pub fn new(runtime: Option<Arc<dyn Runtime>>) -> Self {
        Self { runtime, known: Arc::default() }
    }

    /// Serves a query in a task of its own. `backend` is absent unless it may be running.
    pub fn take(
        &self,
        Numbered { id, body: query }: Numbered<ExecQuery>,
        backend: Option<Arc<BackendSocket>>,
        session: mpsc::Sender<MessageFromDrone>,
    ) {
        let commands = self.clone();
        tokio::spawn(async move {
            let body = commands.serve(query, backend).await;
            let _ = session.send(MessageFromDrone::ExecReply(Numbered { id, body })).await;
        });
    }

    async fn serve(
        self,
        ExecQuery { backend, id, action }: ExecQuery,
        running: Option<Arc<BackendSocket>>,
    ) -> ExecResult {
        let find = || {
            let command = self.known.lock().get(&backend).and_then(|all| all.get(&id).cloned().flatten());
            let unknown =
                "the command was closed or abandoned, or the drone has been restarted since its start";
            let command = command.ok_or_else(|| FilesFailure::NotFound(unknown.to_owned()))?;
            *command.asked_at.lock() = Instant::now();
            Ok::<_, FilesFailure>(command)
        };
        match action {
            ExecAction::Input(input) => return find()?.take_input(&input).await,
            ExecAction::Output(after) => return find()?.give_output(after).await,
            ExecAction::Close => find()?.closed.cancel(),
            ExecAction::Start(request) => self.start(backend, id, request, running).await?,
        }
        Ok(ExecReply::Done)
    }

    async fn start(
        &self,
        backend: String,
        id: String,
        request: ExecRequest,
        running: Option<Arc<BackendSocket>>,
    ) -> Result<(), FilesFailure> {
        let refused = |why: &str| FilesFailure::Refused(why.to_owned());
        let runtime = self.runtime.as_ref().ok_or_else(|| refused("it runs with --no-exec"))?;
        let is_keys = |it: &Arc<BackendSocket>| {
            it.key().name == request.name && it.key().namespace == request.namespace
        };
        let running = running.filter(is_keys);
        let running =
            running.ok_or_else(|| FilesFailure::NotFound("the key's backend is not running".to_owned()))?;
        let entry = Entry::new(self, backend, id)
            .ok_or_else(|| refused(&format!("the backend has {COMMANDS_MAX} commands already")))?;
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
            started.map_err(|_| FilesFailure::Failed(format!("it has not started within {START_MAX:?}")))?;
        let RunningCommand { input, exit } = started.map_err(|e| FilesFailure::NotFound(e.to_string()))?;
        let (exited, awaited_exit) = oneshot::channel();
        let command = Arc::new(Command {
            input: Input { to: Some(input).filter(|_| has_input), offset: 0, is_terminal, is_in_line: false }
                .into(),
            output: Output { pieces, exit: Some(awaited_exit), last: ExecOutput::default() }.into(),
            sizes,
            asked_at: Mutex::new(Instant::now()),
            closed: CancellationToken::new(),
        });
        entry.set(Arc::clone(&command));
        tokio::spawn(async move {
            command.attend(&running, exit, exited).await;
            drop(entry);
        });
        Ok(())
    }
}

/// A command's place among those of its backend, until it is dropped.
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
