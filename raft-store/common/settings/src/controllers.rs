//! The flags that all programs share for connecting to controllers.

use clap::Args;
use holdfast_tls::ClientTls;
use holdfast_types::{AccessToken, ControllerUrl, FieldError};
use std::fs::File;
use std::path::{Path, PathBuf};

/// How to connect to controllers. To be flattened into the flags of a program.
#[derive(Debug, Clone, Default, Args)]
pub struct ControllerAccess {
    /// PEM file with the CA of the controllers' certificates; by default the system's trusted CAs
    #[arg(long, global = true, value_name = "FILE")]
    pub ca: Option<PathBuf>,
    /// PEM file with a certificate and its private key, for controllers that set --client-ca
    #[arg(long, global = true, value_name = "FILE")]
    client_cert: Option<PathBuf>,
    /// File with the access token for controllers whose URL has none; alternatively, put the token itself in HOLDFAST_TOKEN
    #[arg(long, global = true, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// The access token itself, accepted only from the environment or the settings file
    #[arg(
        long = "token",
        global = true,
        hide = true,
        value_parser = |text: &str| AccessToken::parse("token", text)
    )]
    access_token: Option<AccessToken>,
}

impl ControllerAccess {
    pub fn tls(&self) -> Result<ClientTls, FieldError> {
        ClientTls::new(self.ca.as_deref(), self.client_cert.as_deref())
            .map_err(|error| FieldError::new("ca or client-cert", format!("is not usable: {error}")))
    }

    pub fn token_file(&self) -> Option<&Path> {
        self.token_file.as_deref()
    }

    /// Adds the configured access token to each of `urls` that has none.
    pub fn authorise(&self, urls: Vec<ControllerUrl>) -> Result<Vec<ControllerUrl>, FieldError> {
        let token = match (&self.token_file, &self.access_token) {
            (Some(file), _) => Some(AccessToken::read(file, File::open(file))?),
            (None, token) => token.clone(),
        };
        Ok(urls.into_iter().map(|url| url.or_token(token.as_ref())).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Debug, Parser)]
    struct Program {
        #[arg(long, value_delimiter = ',', value_parser = |url: &str| ControllerUrl::parse("controller", url))]
        controller: Vec<ControllerUrl>,
        #[command(flatten)]
        access: ControllerAccess,
    }

    fn read(args: &[&str], env: &[(&str, &str)]) -> Result<Program, String> {
        let env = |name: &str| env.iter().find(|(n, _)| *n == name).map(|(_, value)| value.into());
        crate::read("X_CONFIG", ["program"].iter().chain(args), env).map_err(|error| error.to_string())
    }

    fn tokens(program: Program) -> Vec<String> {
        let urls = program.access.authorise(program.controller).unwrap();
        urls.iter().map(|url| url.token().map_or("", AccessToken::secret).to_owned()).collect()
    }

    #[test]
    fn a_token_comes_from_the_url_the_file_or_the_environment() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "of-file\n").unwrap();
        let path = file.path().to_str().unwrap();
        let urls = "--controller=https://own@a,https://b";
        let env = [("HOLDFAST_TOKEN", "of-env")];
        assert_eq!(tokens(read(&[urls], &[]).unwrap()), ["own", ""]);
        assert_eq!(tokens(read(&[urls], &env).unwrap()), ["own", "of-env"]);
        assert_eq!(tokens(read(&[urls, "--token-file", path], &env).unwrap()), ["own", "of-file"]);
        std::fs::write(&file, "two words").unwrap();
        let program = read(&["--controller=a:1", "--token-file", path], &[]).unwrap();
        let error = program.access.authorise(program.controller).unwrap_err().to_string();
        assert!(error.contains("token-file must be a token") && !error.contains("two"), "{error}");
    }

    #[test]
    fn a_secret_is_neither_taken_from_the_command_line_nor_shown() {
        let error = read(&["--token=secret"], &[]).unwrap_err();
        assert!(error.contains("token must not be given on the command line"), "{error}");
        let env = [("HOLDFAST_TOKEN", "secret"), ("HOLDFAST_CONTROLLER", "https://secret@a:1,https://b:1")];
        let help = read(&["--help"], &env).unwrap_err();
        assert!(help.contains("--token-file") && !help.contains("secret"), "{help}");
        let program = format!("{:?}", read(&[], &env).unwrap());
        assert!(program.contains("https://a:1") && !program.contains("secret"), "{program}");
        for wrong in [("HOLDFAST_TOKEN", "secret secret"), ("HOLDFAST_CONTROLLER", "ssh://secret@a")] {
            let error = read(&[], &[wrong]).unwrap_err();
            assert!(!error.contains("secret"), "{error}");
        }
    }
}
