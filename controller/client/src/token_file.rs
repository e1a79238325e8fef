//! An access token in a file, which may be replaced while the program runs.

use holdfast_api::{AccessToken, FieldError};
use parking_lot::Mutex;
use std::fs::File;
use std::path::{Path, PathBuf};

#[derive(Debug)]
pub(crate) struct TokenFile {
    path: PathBuf,
    pub(crate) token: Mutex<AccessToken>,
}

impl TokenFile {
    pub(crate) fn open(path: &Path) -> Result<Self, FieldError> {
        let token = Mutex::new(AccessToken::read(path, File::open(path))?);
        // Store an absolute path, since the program may change its working directory.
        Ok(Self { path: std::path::absolute(path).unwrap_or_else(|_| path.to_owned()), token })
    }

    /// Rereads the token. Returns `None` for a pipe, since reopening it could block forever.
    pub(crate) async fn read_again(&self) -> Option<Result<AccessToken, FieldError>> {
        let path = self.path.clone();
        let read = move || {
            let is_special = path.metadata().is_ok_and(|about| !about.is_file());
            (!is_special).then(|| AccessToken::read(&path, File::open(&path)))
        };
        tokio::task::spawn_blocking(read).await.ok()?
    }
}
