//! The directory of a backend's `mount`, below the drone's `--mount-base`.
//!
//! ```text
//!   BASE/<key>                 mount: true, a key without a namespace (as Plane has it)
//!   BASE/<path>                mount: "path", a key without a namespace
//!   BASE/@<namespace>/<key>    mount: true
//!   BASE/@<namespace>/<path>   mount: "path"
//! ```
//!
//! Key and namespace names are encoded so that different names never share a directory, and none is `..`,
//! hidden, or begins with `@`. A path is used as given, and refused if it is absolute, contains `..`, begins
//! with `@`, or crosses a symlink. Each directory is opened relative to its parent, without following links.
//!
//! The path is resolved again when the backend starts, and a backend that mounts `a` could meanwhile replace
//! `a/b` with a link. With `--backend-user` a guard follows no link either, but a container engine does: see
//! [`MountField::check_is_flat`].

use crate::blocking::run_blocking;
use holdfast_api::{FieldError, KeyConfig};
use holdfast_guard::Credentials;
use nix::errno::Errno;
use nix::fcntl::{OFlag, open, openat};
use nix::sys::stat::{Mode, mkdirat};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use sha2::{Digest, Sha256};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::Semaphore;
use tracing::warn;

const FIELD: &str = "executable.mount";
const PATH_BYTES_MAX: usize = 1_024;
/// Maximum length of a key's or namespace's directory name. File systems allow 255 bytes.
const NAME_BYTES_MAX: usize = 200;
/// How much of an overlong name is kept, for readability, beside its hash.
const NAME_BYTES_KEPT: usize = 64;
const DIRECTORY_MODE: Mode = Mode::from_bits_truncate(0o755);
/// Timeout for operations on the file system of `--mount-base`.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// Limits the threads that block on `--mount-base`, so that a hung mount leaves threads for the drone's disk.
static THREADS: Semaphore = Semaphore::const_new(16);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum MountField {
    None,
    OfKey,
    /// A path relative to the base, or to the namespace's directory.
    Path(String),
}

impl MountField {
    /// Rejects a nested `mount` path, since a backend could replace a part of it with a symlink.
    pub(super) fn check_is_flat(&self) -> Result<(), FieldError> {
        match self {
            Self::Path(path) if path.trim_end_matches('/').contains('/') => Err(FieldError::new(
                FIELD,
                "must be a single name without '/' on a drone with --isolate-backends or --isolate-containers",
            )),
            _ => Ok(()),
        }
    }
}

pub(super) fn field(value: Option<&Value>) -> Result<MountField, FieldError> {
    match value {
        None | Some(Value::Null | Value::Bool(false)) => Ok(MountField::None),
        Some(Value::Bool(true)) => Ok(MountField::OfKey),
        Some(Value::String(path)) => Ok(MountField::Path(path.clone())),
        Some(_) => Err(FieldError::new("executable.mount", "must be true, false or a path")),
    }
}

/// Creates and returns the directory to mount, if any, writable by `user`. `base` contains no links.
pub(super) async fn directory(
    base: Option<&Path>,
    mount: &MountField,
    key: &KeyConfig,
    user: Option<&str>,
) -> Result<Option<PathBuf>, FieldError> {
    let Some(names) = names(mount, key)? else { return Ok(None) };
    let Some(base) = base else {
        return Err(FieldError::new(FIELD, "is not possible on this drone, which has no --mount-base"));
    };
    let (owned_base, user) = (base.to_owned(), user.map(str::to_owned));
    let made = on_base(move || open_or_make(&owned_base, &names, user.as_deref())).await;
    made.map_err(|e| FieldError::new(FIELD, format!("{}: {e}", base.display())))?.map(Some)
}

/// Resolves the symlinks in `--mount-base`, and revokes the permissions of the user `kept_out` on it. Fails
/// if it contains `drones_own`, the data directory.
///
/// Running backends cannot see the base, because another mount covers it. If the base is replaced or mounted
/// again, that cover is lost, and only the revoked permissions keep them out.
pub(super) async fn resolve_base(
    base: &Path,
    drones_own: &Path,
    kept_out: Option<String>,
) -> io::Result<PathBuf> {
    let (base, drones_own) = (base.to_owned(), drones_own.to_owned());
    on_base(move || {
        let base = base.canonicalize()?;
        if !base.is_dir() {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        if drones_own.starts_with(&base) {
            return Err(io::Error::other("it contains --data-dir"));
        }
        if let Some(user) = kept_out
            && let Err(e) = keep_out(&Credentials::find(&user)?, &base)
        {
            warn!(
                "cannot take away the permissions of user {user} on --mount-base {} ({e}): running backends can read all of \
                 it if it is mounted again",
                base.display()
            );
        }
        Ok(base)
    })
    .await?
}

/// Revokes `user`'s permissions on the base, and logs the old ones. Refuses a sticky directory like `/tmp`.
fn keep_out(user: &Credentials, base: &Path) -> io::Result<()> {
    let access = || base.metadata().map(|found| (found.uid(), found.mode() & 0o7777));
    let (owner, mode) = access()?;
    if mode & libc::S_ISVTX != 0 {
        return Err(io::Error::other("it is sticky, so other users need it; use a dedicated directory"));
    }
    user.keep_out(base)?;
    if access()? != (owner, mode) {
        warn!(
            "closed --mount-base {} to --backend-user; it had owner {owner} and mode {mode:o}",
            base.display()
        );
    }
    Ok(())
}

/// Runs `work`, which blocks on the file system of `--mount-base`, on a separate thread with a timeout.
async fn on_base<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    let done = run_blocking(&THREADS, move || Ok(work()));
    let hangs = |_| io::Error::other(format!("no response within {WAIT_MAX:?}"));
    tokio::time::timeout(WAIT_MAX, done).await.map_err(hangs)?
}

fn names(mount: &MountField, key: &KeyConfig) -> Result<Option<Vec<String>>, FieldError> {
    let mut names = Vec::new();
    if !key.namespace.is_empty() {
        names.push(format!("@{}", encode(&key.namespace)));
    }
    match mount {
        MountField::None => return Ok(None),
        MountField::OfKey => names.push(encode(&key.name)),
        MountField::Path(path) => {
            check_path(path)?;
            names.extend(path.trim_end_matches('/').split('/').map(str::to_owned));
        }
    }
    Ok(Some(names))
}

fn check_path(path: &str) -> Result<(), FieldError> {
    let refuse = |problem: &str| Err(FieldError::new(FIELD, problem));
    if path.len() > PATH_BYTES_MAX {
        return refuse(&format!("must have at most {PATH_BYTES_MAX} bytes"));
    }
    if path.starts_with('/') {
        return refuse("must not be absolute");
    }
    if path.starts_with('@') {
        return refuse("must not begin with '@': that is where namespaces are");
    }
    if path.contains('\0') {
        return refuse("must not hold NUL bytes");
    }
    // Reject "a//b" and "a/./b" too, instead of normalizing them.
    if path.trim_end_matches('/').split('/').any(|name| matches!(name, "" | "." | "..")) {
        return refuse("must name a directory below the base, without '.' and '..'");
    }
    Ok(())
}

/// Encodes any text as a unique directory name, with `%` as the escape character.
fn encode(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'_').remove(b'-').remove(b'.');
    let mut name = utf8_percent_encode(text, ESCAPED).to_string();
    if name.starts_with('.') {
        name.replace_range(..1, "%2E");
    }
    if name.is_empty() {
        // Encode the empty name as a lone "%", which no other text encodes to.
        return "%".to_owned();
    }
    if name.len() > NAME_BYTES_MAX {
        let hash = hex::encode(Sha256::digest(text));
        // The name is ASCII, so it can be cut at any byte.
        name.truncate(NAME_BYTES_KEPT);
        // The separator "%=" never occurs in an encoded name.
        name = format!("{name}%={hash}");
    }
    name
}

fn open_or_make(base: &Path, names: &[String], user: Option<&str>) -> Result<PathBuf, FieldError> {
    let user =
        user.map(Credentials::find).transpose().map_err(|e| FieldError::new(FIELD, format!("is for {e}")))?;
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let mut path = base.to_owned();
    let problem = |path: &Path, e: Errno| match e {
        Errno::ELOOP | Errno::ENOTDIR => {
            FieldError::new(FIELD, format!("leads over {}, which is no directory", path.display()))
        }
        e => FieldError::new(FIELD, format!("{}: {e}", path.display())),
    };
    let mut directory = open(base, flags, Mode::empty()).map_err(|e| problem(base, e))?;
    for name in names {
        path.push(name);
        let below = || openat(&directory, name.as_str(), flags, Mode::empty());
        let opened = match below() {
            Err(Errno::ENOENT) => match mkdirat(&directory, name.as_str(), DIRECTORY_MODE) {
                // `EEXIST` means that another process won the race. Opening the entry validates it.
                Ok(()) | Err(Errno::EEXIST) => below(),
                Err(e) => Err(e),
            },
            opened => opened,
        };
        directory = opened.map_err(|e| problem(&path, e))?;
    }
    match user.map_or(Ok(()), |user| user.make_writable(&directory)) {
        Ok(()) | Err(Errno::EROFS) => Ok(path),
        Err(e) => Err(FieldError::new(
            FIELD,
            format!("{} cannot be given to the backend's user: {e}", path.display()),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::os::unix::fs::symlink;

    fn key(name: &str, namespace: &str) -> KeyConfig {
        KeyConfig { name: name.into(), namespace: namespace.into(), tag: String::new() }
    }

    #[test]
    fn a_base_that_all_users_share_is_not_closed() {
        use std::os::unix::fs::PermissionsExt;
        for (mode, expected) in [(0o1777, 0o1777), (0o755, 0o750)] {
            let base = tempfile::tempdir().unwrap();
            std::fs::set_permissions(&base, PermissionsExt::from_mode(mode)).unwrap();
            let closed = keep_out(&Credentials::find("nobody").unwrap(), base.path());
            assert_eq!(closed.is_ok(), mode != expected);
            assert_eq!(base.path().metadata().unwrap().mode() & 0o7777, expected);
        }
    }

    fn path(path: &str) -> MountField {
        MountField::Path(path.to_owned())
    }

    fn directory(
        base: Option<&Path>,
        mount: &MountField,
        key: &KeyConfig,
    ) -> Result<Option<PathBuf>, FieldError> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(super::directory(base, mount, key, None))
    }

    #[test]
    fn only_a_path_of_several_names_is_nested() {
        let all = [MountField::None, MountField::OfKey, path("a"), path("a/"), path("a/b")];
        assert_eq!(all.map(|mount| mount.check_is_flat().is_ok()), [true, true, true, true, false]);
    }

    #[test]
    fn each_form_has_its_place() {
        let dir = tempfile::tempdir().unwrap();
        let base = dir.path().canonicalize().unwrap();
        for (mount, key, expected) in [
            (MountField::OfKey, key("room", ""), "room"),
            (MountField::OfKey, key("room", "ns"), "@ns/room"),
            (path("a/b"), key("room", ""), "a/b"),
            (path("a/b/"), key("room", "ns"), "@ns/a/b"),
            (MountField::OfKey, key("../../etc", "a/b"), "@a%2Fb/%2E.%2F..%2Fetc"),
            (MountField::OfKey, key("@ns", ""), "%40ns"),
            (MountField::OfKey, key("", ".."), "@%2E./%"),
        ] {
            let made = directory(Some(&base), &mount, &key).unwrap().unwrap();
            assert_eq!(made, base.join(expected));
            assert!(made.is_dir());
            assert_eq!(directory(Some(&base), &mount, &key).unwrap().unwrap(), made, "it is there already");
        }
        assert_eq!(directory(None, &MountField::None, &key("room", "")).unwrap(), None);
        assert_eq!(directory(None, &MountField::OfKey, &key("room", "")).unwrap_err().field, FIELD);
    }

    #[test]
    fn no_path_leads_out() {
        let dir = tempfile::tempdir().unwrap();
        let base = dir.path().canonicalize().unwrap().join("base");
        std::fs::create_dir_all(base.join("@other/secret")).unwrap();
        std::fs::create_dir(base.join("inside")).unwrap();
        symlink("/etc", base.join("out")).unwrap();
        symlink("../@other", base.join("inside/link")).unwrap();
        symlink("nowhere", base.join("dangling")).unwrap();
        std::fs::write(base.join("file"), "").unwrap();
        for bad in [
            "..",
            "../x",
            "a/../../x",
            "a/..",
            "/etc",
            "/",
            "",
            ".",
            "./a",
            "a//b",
            "a/./b",
            "@other",
            "@other/secret",
            "a\0b",
            "out",
            "out/ssl",
            "inside/link",
            "inside/link/secret",
            "dangling",
            "file",
            "file/x",
            &"x".repeat(PATH_BYTES_MAX + 1),
            &"x".repeat(300),
        ] {
            let refused = directory(Some(&base), &path(bad), &key("room", ""));
            assert_eq!(refused.map_err(|e| e.field), Err(FIELD), "{bad:?}");
        }
        assert!(!dir.path().join("x").exists(), "nothing was made outside");
        assert!(!base.join("nowhere").exists());
        // A link in the place of the key's own directory, or of its namespace.
        symlink("/etc", base.join("room")).unwrap();
        assert!(directory(Some(&base), &MountField::OfKey, &key("room", "")).is_err());
        symlink("@other", base.join("@ns")).unwrap();
        assert!(directory(Some(&base), &MountField::OfKey, &key("secret", "ns")).is_err());
    }

    #[test]
    fn a_long_name_is_cut_and_stays_its_own() {
        let (a, b) = (encode(&"é".repeat(500)), encode(&format!("{}x", "é".repeat(500))));
        assert!(a.len() <= NAME_BYTES_MAX && b.len() <= NAME_BYTES_MAX && a != b, "{a} {b}");
    }

    proptest! {
        #[test]
        fn different_keys_never_share_a_directory(
            a in ("[ab./@%=]{0,4}", "[ab./@%=]{0,4}"),
            b in ("[ab./@%=]{0,4}", "[ab./@%=]{0,4}"),
        ) {
            let names = |(name, namespace): &(String, String)| {
                names(&MountField::OfKey, &key(name, namespace)).unwrap().unwrap()
            };
            prop_assert_eq!(names(&a) == names(&b), a == b);
            for name in names(&a) {
                prop_assert!(!name.is_empty() && !name.starts_with('.') && !name.contains('/'));
            }
        }

        #[test]
        fn a_path_of_one_namespace_is_in_no_other(path in ".{0,12}") {
            if let Ok(Some(names)) = names(&MountField::Path(path), &key("room", "")) {
                prop_assert!(!names.iter().any(|name| name == ".." || name.is_empty()));
                prop_assert!(!names[0].starts_with('@'));
            }
        }
    }
}
