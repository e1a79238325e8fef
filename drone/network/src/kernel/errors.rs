use std::fmt::Display;
use std::io;

pub trait IoResultExt<T> {
    /// Prefixes an error with "cannot" and the action.
    fn cannot(self, action: impl Display) -> io::Result<T>;

    /// Turns the OS error `code` into `Ok(None)`.
    fn tolerate(self, code: i32) -> io::Result<Option<T>>;
}

impl<T, E: Into<io::Error>> IoResultExt<T> for Result<T, E> {
    fn cannot(self, action: impl Display) -> io::Result<T> {
        self.map_err(Into::into)
            .map_err(|error| io::Error::new(error.kind(), format!("cannot {action}: {error}")))
    }

    fn tolerate(self, code: i32) -> io::Result<Option<T>> {
        match self.map_err(Into::into) {
            Err(error) if error.raw_os_error() == Some(code) => Ok(None),
            result => result.map(Some),
        }
    }
}
