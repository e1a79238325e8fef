//! A controller's URL, and the access token that it may contain.

use crate::address::url;
use crate::field_error::FieldError;
use crate::written::read_text;
use std::fmt;
use std::io::{self, Read};
use std::path::Path;

/// Maximum length of an access token, which is sent in the headers of every request.
const TOKEN_BYTES_MAX: usize = 4096;
/// Maximum size of a token file, which leaves room for the longest token.
const TOKEN_FILE_BYTES_MAX: u64 = 64 * 1024;

/// A secret that authenticates to controllers. It is never printed; only [`AccessToken::secret`] reveals it.
#[derive(Clone, PartialEq, Eq)]
pub struct AccessToken(String);

impl AccessToken {
    /// Checks a token, and trims the white space around it.
    pub fn parse(field: &'static str, text: &str) -> Result<Self, FieldError> {
        let text = text.trim();
        // No error may quote the token, because errors are logged.
        if text.is_empty() || text.len() > TOKEN_BYTES_MAX {
            let problem = format!("must be a token of 1 to {TOKEN_BYTES_MAX} bytes, got {}", text.len());
            return Err(FieldError::new(field, problem));
        }
        if text.starts_with(['"', '\'', '`']) {
            return Err(FieldError::new(field, "must be only the token, without quotes"));
        }
        if let Some(wrong) = text.chars().find(|c| !c.is_ascii_graphic()) {
            let what = match wrong {
                '\r' | '\n' => "several lines".to_owned(),
                ' ' => "several words".to_owned(),
                _ => format!("the character U+{:04X}", u32::from(wrong)),
            };
            let problem =
                format!("must be a token of printable ASCII characters without spaces, but has {what}");
            return Err(FieldError::new(field, problem));
        }
        Ok(Self(text.to_owned()))
    }

    /// Reads a token from a file. `opened` is the result of opening `path`.
    #[doc(hidden)]
    pub fn read(path: &Path, opened: io::Result<impl Read>) -> Result<Self, FieldError> {
        match opened.and_then(|file| read_text(file, TOKEN_FILE_BYTES_MAX)) {
            Ok(text) => Self::parse("token-file", &text),
            Err(error) => Err(FieldError::new("token-file", format!("{}: {error}", path.display()))),
        }
    }

    pub fn secret(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for AccessToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AccessToken")
    }
}

/// The URL of a controller, with an optional access token. Printing it omits the token.
#[derive(Clone, PartialEq, Eq)]
pub struct ControllerUrl {
    url: String,
    token: Option<AccessToken>,
}

impl ControllerUrl {
    /// Checks and normalises a URL like [`crate::address::advertised_url`]. A user part, as in
    /// `https://TOKEN@HOST`, is an access token.
    pub fn parse(field: &'static str, text: &str) -> Result<Self, FieldError> {
        Self::with_schemes(field, text, &["http", "https"])
    }

    /// Like [`ControllerUrl::parse`], but also accepts `ws` for `http` and `wss` for `https`.
    pub fn parse_socket(field: &'static str, text: &str) -> Result<Self, FieldError> {
        Self::with_schemes(field, text, &["http", "https", "ws", "wss"])
    }

    fn with_schemes(field: &'static str, text: &str, schemes: &[&str]) -> Result<Self, FieldError> {
        let Some((before, host)) = text.rsplit_once('@') else {
            return Ok(Self { url: url(field, text, schemes)?, token: None });
        };
        let (scheme, token) = before.split_once("://").unwrap_or(("http", before));
        if token.contains([':', '/', '@']) {
            // Reject `USER:PASSWORD`, since the password would be sent as part of the token.
            return Err(FieldError::new(
                field,
                "must have only a token before the '@': https://TOKEN@HOST:PORT",
            ));
        }
        let url = url(field, &format!("{}://{host}", scheme.trim_start()), schemes)?;
        Ok(Self { url, token: Some(AccessToken::parse(field, token)?) })
    }

    /// Returns the URL without the token.
    pub fn as_str(&self) -> &str {
        &self.url
    }

    pub fn token(&self) -> Option<&AccessToken> {
        self.token.as_ref()
    }

    /// Sets the access token to `token`, unless the URL already has one.
    #[must_use]
    pub fn or_token(self, token: Option<&AccessToken>) -> Self {
        Self { token: self.token.or_else(|| token.cloned()), ..self }
    }
}

impl fmt::Display for ControllerUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

impl fmt::Debug for ControllerUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.url, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_user_part_is_the_token() {
        for (given, url, token) in [
            ("https://to-1.x=@a:1/", "https://a:1", Some("to-1.x=")),
            (" http://t@[::1]:1/b", "http://[::1]:1/b", Some("t")),
            ("t@a:1", "http://a:1", Some("t")),
            ("https://a", "https://a", None),
        ] {
            let parsed = ControllerUrl::parse("url", given).unwrap();
            assert_eq!((parsed.as_str(), parsed.token().map(AccessToken::secret)), (url, token));
        }
    }

    #[test]
    fn only_programs_with_sockets_take_their_schemes() {
        for (given, url) in [("ws://a:1", "http://a:1"), ("wss://t@a", "https://a")] {
            assert_eq!(ControllerUrl::parse_socket("url", given).unwrap().as_str(), url);
            assert!(ControllerUrl::parse("url", given).is_err());
        }
    }

    #[test]
    fn no_token_is_printed() {
        let url = ControllerUrl::parse("url", "https://secret@a:1").unwrap();
        let token = url.token().unwrap();
        assert_eq!(format!("{url} {url:?} {token:?}"), "https://a:1 \"https://a:1\" AccessToken");
        for bad in [
            "https://secret@a b",
            "https://secret@",
            "ftp://secret@a",
            "http://user:secret@a",
            "https://secret@x@a",
            "https://@a",
            "http://sec\u{7}ret@a",
            "http://secret/@a:1",
            &format!("http://{}@a", "secret".repeat(1_000)),
        ] {
            let error = ControllerUrl::parse("url", bad).unwrap_err();
            assert!(!error.to_string().contains("sec"), "{error}");
        }
    }

    #[test]
    fn a_token_is_trimmed_and_anything_else_around_it_is_refused() {
        assert_eq!(AccessToken::parse("token", " hf-a\u{a0}\r\n").unwrap().secret(), "hf-a");
        for (text, problem) in [
            ("'hf-a'", "without quotes"),
            ("\"Bearer hf-a\"", "without quotes"),
            ("“hf-a”", "U+201C"),
            ("Bearer hf-a", "several words"),
            ("\u{feff}hf-a", "U+FEFF"),
        ] {
            let error = AccessToken::parse("token", text).unwrap_err().to_string();
            assert!(error.contains(problem) && !error.contains("hf-a"), "{error}");
        }
    }

    #[test]
    fn a_token_of_a_file_is_for_urls_without_one() {
        let token = AccessToken::parse("token", "file\n").unwrap();
        let secret = |text: &str| {
            let url = ControllerUrl::parse("url", text).unwrap().or_token(Some(&token));
            url.token().unwrap().secret().to_owned()
        };
        assert_eq!((secret("http://a"), secret("http://own@a")), ("file".to_owned(), "own".to_owned()));
    }
}
