//! An access token in a file, which may be replaced while the program runs.

use holdfast_api::{AccessToken, FieldError};
use parking_lot::Mutex;
use std::fs::File;
use std::path::{Path, PathBuf};

#[derive(Debug)]
pub(crate) struct TokenFile {
    path: PathBuf,
    /// The token that was read last.
    pub(crate) token: Mutex<AccessToken>,
}

impl TokenFile {
    pub(crate) fn open(path: &Path) -> Result<Self, FieldError> {
        let token = Mutex::new(AccessToken::read(path, File::open(path))?);
        // The program may change its working directory.
        Ok(Self { path: std::path::absolute(path).unwrap_or_else(|_| path.to_owned()), token })
    }

    /// Returns `None` if the file has no token now, as while it is being replaced.
    pub(crate) async fn read_again(&self) -> Option<AccessToken> {
        let path = self.path.clone();
        // Opening a pipe again could block forever.
        let read = move || path.is_file().then(|| AccessToken::read(&path, File::open(&path)));
        let read = tokio::task::spawn_blocking(read).await.ok()??;
        read.inspect_err(|error| tracing::debug!(%error, "keeping the access token")).ok()
    }
}
