//! Bounds the secrets of access tokens, and reads the bootstrap token.

use holdfast_api::written::read_text;
use std::path::Path;

pub const SECRET_BYTES_MAX: usize = 256;
/// Minimum length of a secret that an operator chooses: 32 random bytes in base64. The state stores an
/// unsalted hash, so the secret must resist brute force.
const CHOSEN_SECRET_LENGTH_MIN: usize = 43;

/// Reads `--bootstrap-token-file`, which may block. Errors never show any of its content.
pub fn read(file: &Path) -> Result<String, String> {
    let text = std::fs::File::open(file).and_then(|opened| read_text(opened, 4096));
    let text = text.map_err(|error| format!("{} can't be read: {error}", file.display()))?;
    let secret = text.trim();
    let is_sound = (CHOSEN_SECRET_LENGTH_MIN..=SECRET_BYTES_MAX).contains(&secret.len())
        && secret.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._~+/=".contains(&byte));
    if !is_sound {
        return Err(format!(
            "{} must contain {CHOSEN_SECRET_LENGTH_MIN} to {SECRET_BYTES_MAX} random letters and digits, such as the \
             output of \"openssl rand -hex 32\"",
            file.display()
        ));
    }
    Ok(secret.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chosen_secret_is_long_and_is_never_shown() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |text: &str| {
            std::fs::write(&file, text).unwrap();
            read(file.path())
        };
        let good = "0123456789abcdef".repeat(4);
        assert_eq!(read(&format!("\u{feff}{good}\r\n")), Ok(good.clone()));
        assert!(read(&format!("\"{good}\"")).is_err());
        assert_eq!(read(&format!("{good}\n")), Ok(good));
        for bad in ["", "hunter2", &"s3cret ".repeat(10), &"s3cret".repeat(100)] {
            let problem = read(bad).unwrap_err();
            assert!(problem.contains("openssl rand") && !problem.contains("s3cret"), "{problem}");
        }
        assert!(super::read(Path::new("/no/such/file")).unwrap_err().contains("No such file"));
    }
}
