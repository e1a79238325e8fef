use crate::commands::hosts::in_ascii;
use crate::common::format::clean;
use crate::common::{CliError, KeyArgs, Out, json_object};
use holdfast_api::http::KEY_URL_TTL_MS;
use holdfast_api::templates::KeyUrlRequest;
use holdfast_client::Client;
use holdfast_settings::duration_ms;
use serde_json::{Map, Value};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  holdfast keys url doc-7 --template notes --user ann")]
pub(crate) struct UrlArgs {
    #[command(flatten)]
    key: KeyArgs,
    /// Template that the URL starts; it needs a key_domain
    #[arg(long, value_name = "NAME")]
    template: String,
    /// How long the URL is valid, at most 30d
    #[arg(long = "ttl", value_name = "DURATION", default_value = "1d", value_parser = duration_ms("ttl", KEY_URL_TTL_MS))]
    ttl_ms: u64,
    /// Tag with which the key is acquired
    #[arg(long, default_value = "", hide_default_value = true)]
    tag: String,
    /// Print the URL with this host name, which `holdfast hosts add` has given to the key
    #[arg(long, value_name = "NAME", value_parser = in_ascii)]
    host: Option<String>,
    /// User to issue the URL to
    #[arg(long)]
    user: Option<String>,
    /// Data about the user that proxies pass to the backend with each request
    #[arg(long, value_name = "JSON", value_parser = json_object)]
    auth: Option<Map<String, Value>>,
}

pub(crate) async fn run(client: &Client, args: UrlArgs, out: &Out) -> Result<(), CliError> {
    let mut request = KeyUrlRequest::new(args.key.name, args.template, args.ttl_ms)
        .with_namespace(args.key.namespace)
        .with_tag(args.tag)
        .with_auth(args.auth.unwrap_or_default());
    request.user = args.user;
    let mut info = client.key_url(&request).await?;
    if let Some(host) = args.host {
        info.key_url = at_host(&info.key_url, &host);
    }
    out.result(&info, &clean(&info.key_url))
}

/// Replaces the host of `url`. Only `*.localhost` keeps the scheme and port; other names get plain
/// `https://`, because they may be behind a load balancer and need TLS for the cookie.
fn at_host(url: &str, host: &str) -> String {
    let (scheme, rest) = url.split_once("://").unwrap_or_default();
    let (authority, path) = rest.split_once('/').unwrap_or_default();
    match authority.split_once(':') {
        Some((_, port)) if host.ends_with(".localhost") => format!("{scheme}://{host}:{port}/{path}"),
        _ => format!("https://{host}/{path}"),
    }
}
