//! Reloads certificates when their files change.

use crate::error::TlsError;
use crate::files::expiry;
use parking_lot::{Mutex, RwLock};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, MissedTickBehavior, interval};

const CHECK_EVERY: Duration = Duration::from_secs(5);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const WARN_BEFORE: Duration = Duration::from_secs(30 * 24 * 60 * 60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reread {
    /// Reread the files only if they have changed, or if the last attempt failed.
    IfChanged,
    Always,
}

pub trait Reload: Send + Sync {
    /// Rereads the files. If they are unusable, logs why and keeps the old certificates. Blocks on disk IO.
    fn reload(&self, when: Reread);

    /// Returns the current certificate's file, and its expiry if known.
    fn expiry(&self) -> (&Path, Option<SystemTime>);
}

/// Returns how often [`keep_fresh`] checks the files. Tests shorten it with `HOLDFAST_TEST_RELOAD_MS`.
pub fn reload_interval() -> Duration {
    let given = std::env::var("HOLDFAST_TEST_RELOAD_MS").ok().and_then(|ms| ms.parse::<u64>().ok());
    given.map_or(CHECK_EVERY, |ms| Duration::from_millis(ms.max(1)).min(CHECK_EVERY))
}

/// Reads certificates again on SIGHUP and when their files have changed. Never returns.
pub async fn keep_fresh(certificates: Vec<Arc<dyn Reload>>) {
    let mut hang_ups = signal(SignalKind::hangup())
        .inspect_err(|error| tracing::warn!(%error, "SIGHUP can't be received: certificates are read again only when their files change"))
        .ok();
    let mut checks = interval(reload_interval());
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut warned: Option<Instant> = None;
    loop {
        let when = tokio::select! {
            _ = checks.tick() => Reread::IfChanged,
            Some(()) = async { hang_ups.as_mut()?.recv().await } => Reread::Always,
        };
        let reloaded = certificates.clone();
        let reloading = move || reloaded.iter().for_each(|certificates| certificates.reload(when));
        if let Err(error) = tokio::task::spawn_blocking(reloading).await {
            tracing::error!(%error, "certificates can't be read again");
        }
        if warned.is_none_or(|at| at.elapsed() >= DAY) {
            warned = Some(Instant::now());
            for warning in certificates.iter().filter_map(|of| warning(of.expiry(), SystemTime::now())) {
                tracing::warn!("{warning}");
            }
        }
    }
}

fn warning((file, expiry): (&Path, Option<SystemTime>), now: SystemTime) -> Option<String> {
    let file = file.display();
    match expiry?.duration_since(now) {
        Err(_) => Some(format!(
            "the certificate {file} has expired, so peers reject it: replace the file; no restart is needed"
        )),
        Ok(left) if left > WARN_BEFORE => None,
        Ok(left) => {
            let days = left.as_secs() / DAY.as_secs();
            Some(format!(
                "the certificate {file} expires in {days} days: replace the file; no restart is needed"
            ))
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Version {
    inode: u64,
    bytes: u64,
    modified: (i64, i64),
}

fn version(path: &PathBuf) -> Option<Version> {
    let file = std::fs::metadata(path).ok()?;
    Some(Version { inode: file.ino(), bytes: file.size(), modified: (file.mtime(), file.mtime_nsec()) })
}

type Make<T> = Box<dyn Fn() -> Result<T, TlsError> + Send + Sync>;
/// Decides whether a reloaded value (the second argument) may replace the current one (the first).
type Vet<T> = Box<dyn Fn(&T, &T) -> Result<(), TlsError> + Send + Sync>;

/// A value that is built from files, and rebuilt when they change.
pub(crate) struct Reloading<T> {
    /// The watched files. The first identifies the whole set in log lines.
    files: Vec<PathBuf>,
    make: Make<T>,
    pub(crate) vet: Option<Vet<T>>,
    current: RwLock<Arc<T>>,
    expiry: RwLock<Option<SystemTime>>,
    /// Why the last reload was rejected. It has its own lock, so that readers never wait for disk IO.
    pub(crate) refusal: RwLock<Option<String>>,
    last: Mutex<Attempt>,
}

#[derive(Debug, PartialEq, Eq)]
struct Attempt {
    versions: Vec<Option<Version>>,
    /// The error, if the read failed. It is retried even for an unchanged file, since it may be transient.
    error: Option<String>,
}

impl<T> Reloading<T> {
    pub(crate) fn new(files: Vec<PathBuf>, make: Make<T>) -> Result<Self, TlsError> {
        // Record the files' metadata before reading, so that a concurrent change is detected later.
        let last = Mutex::new(Attempt { versions: files.iter().map(version).collect(), error: None });
        let current = RwLock::new(Arc::new(make()?));
        let expiry = RwLock::new(files.first().and_then(|file| expiry(file)));
        Ok(Self { files, make, vet: None, current, expiry, refusal: RwLock::default(), last })
    }

    pub(crate) fn current(&self) -> Arc<T> {
        self.current.read().clone()
    }

    pub(crate) fn name(&self) -> &Path {
        self.files.first().map_or(Path::new(""), PathBuf::as_path)
    }

    /// Implements [`Reload::reload`]. Returns the outcome to log, or `None` if nothing has changed.
    fn try_reload(&self, when: Reread) -> Option<Result<(), String>> {
        let mut last = self.last.lock();
        let versions: Vec<_> = self.files.iter().map(version).collect();
        if last.versions == versions && last.error.is_none() && when == Reread::IfChanged {
            return None;
        }
        let vetted = |new: T| self.vet.iter().try_for_each(|vet| vet(&self.current(), &new)).map(|()| new);
        let outcome = (self.make)().and_then(vetted).map_err(|error| error.to_string()).map(|new| {
            *self.current.write() = Arc::new(new);
            *self.expiry.write() = expiry(self.name());
        });
        let attempt = Attempt { versions, error: outcome.clone().err() };
        self.refusal.write().clone_from(&attempt.error);
        let is_news = when == Reread::Always || attempt != *last;
        *last = attempt;
        is_news.then_some(outcome)
    }
}

impl<T: Send + Sync> Reload for Reloading<T> {
    fn reload(&self, when: Reread) {
        let certificate = self.name().display();
        match self.try_reload(when) {
            None => {}
            Some(Ok(())) => {
                tracing::info!(%certificate, "certificates were read again; connections from now on use them");
            }
            Some(Err(error)) => {
                tracing::error!(%certificate, %error, "the old certificates stay in use: the new ones can't be used");
            }
        }
    }

    fn expiry(&self) -> (&Path, Option<SystemTime>) {
        (self.name(), *self.expiry.read())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn number(path: &Path) -> Result<u32, TlsError> {
        let text = std::fs::read_to_string(path).map_err(|error| TlsError::unusable(path, &error))?;
        text.parse().map_err(|error| TlsError::unusable(path, &error))
    }

    #[test]
    fn changed_files_are_read_again_and_unusable_ones_are_not_taken() {
        let dir = tempfile::tempdir().unwrap();
        let (first, second) = (dir.path().join("a"), dir.path().join("b"));
        let write = |value: &str| std::fs::write(&second, value).unwrap();
        std::fs::write(&first, "1").unwrap();
        write("1");
        let make = {
            let (first, second) = (first.clone(), second.clone());
            move || Ok(number(&first)? + number(&second)?)
        };
        let sum = Reloading::new(vec![first.clone(), second.clone()], Box::new(make)).unwrap();
        let reloaded = |when| {
            let before = sum.current();
            sum.reload(when);
            (*sum.current(), !Arc::ptr_eq(&before, &sum.current()))
        };
        assert_eq!(reloaded(Reread::IfChanged), (2, false), "nothing has changed");
        assert_eq!(reloaded(Reread::Always), (2, true));
        write("10");
        assert_eq!(reloaded(Reread::IfChanged), (11, true));
        write("none");
        assert_eq!(reloaded(Reread::IfChanged), (11, false));
        std::fs::remove_file(&second).unwrap();
        assert_eq!(reloaded(Reread::IfChanged), (11, false));
        write("10");
        assert_eq!(reloaded(Reread::IfChanged), (11, true), "it is usable again");
        let missing = dir.path().join("missing");
        let error = Reloading::new(vec![missing.clone()], Box::new(move || number(&missing))).err().unwrap();
        assert!(error.to_string().contains("missing"), "{error}");
    }

    #[test]
    fn a_failed_read_is_repeated_without_a_new_version_and_each_cause_is_logged_once() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("a");
        std::fs::write(&file, "1").unwrap();
        // Injected, since permissions do not stop root.
        let obstacle = Arc::new(Mutex::new(None::<&'static str>));
        let make = {
            let (file, obstacle) = (file.clone(), obstacle.clone());
            move || {
                let obstacle = *obstacle.lock();
                obstacle.map_or_else(|| number(&file), |why| Err(TlsError::unusable(&file, &why)))
            }
        };
        let value = Reloading::new(vec![file.clone()], Box::new(make)).unwrap();
        std::fs::write(&file, "20").unwrap();
        for why in ["permission denied", "too many open files"] {
            *obstacle.lock() = Some(why);
            assert!(value.try_reload(Reread::IfChanged).unwrap().unwrap_err().contains(why));
            assert_eq!((value.try_reload(Reread::IfChanged), *value.current()), (None, 1));
            assert!(
                value.try_reload(Reread::Always).unwrap().is_err(),
                "SIGHUP always gets a line in the log"
            );
        }
        *obstacle.lock() = None;
        assert_eq!((value.try_reload(Reread::IfChanged), *value.current()), (Some(Ok(())), 20));
        assert_eq!(value.try_reload(Reread::IfChanged), None);
    }

    #[test]
    fn the_end_of_a_certificate_is_known_and_warned_of_for_a_month() {
        let dir = tempfile::tempdir().unwrap();
        let (first, second) = (dir.path().join("cert.pem"), dir.path().join("key.pem"));
        let ends = SystemTime::UNIX_EPOCH + Duration::from_secs(4_000_000_000);
        let (authority, _) = crate::authority::Authority::create(ends).unwrap();
        let write = |until: SystemTime| {
            let issued = authority.issue(&["a"], until).unwrap();
            std::fs::write(&first, issued.certificate).unwrap();
            std::fs::write(&second, issued.key).unwrap();
        };
        write(ends);
        let certificates = Reloading::new(vec![first.clone(), second.clone()], Box::new(|| Ok(()))).unwrap();
        assert_eq!(certificates.expiry(), (first.as_path(), Some(ends)));
        write(ends + DAY);
        certificates.reload(Reread::Always);
        let now = certificates.expiry();
        assert_eq!(now.1, Some(ends + DAY));

        let said = |before: Duration| warning(now, ends + DAY - before).unwrap_or_default();
        assert_eq!(said(WARN_BEFORE + DAY), "");
        assert!(said(DAY * 3).contains("cert.pem expires in 3 days"), "{}", said(DAY * 3));
        assert!(warning(now, ends + DAY * 2).unwrap().contains("has expired"));
        assert_eq!(warning((&first, None), ends), None);
    }
}
