//! The certificates that proxies serve, and the settings for ordering them.

use crate::acme::replace_account;
use crate::app::{App, Consistency};
use crate::certificates::{CertificateReader, cluster_names};
use crate::error::Failure;
use crate::http::args::{PathArgs, QueryArgs, Write, encode_cursor};
use crate::http::endpoints::Users;
use crate::http::operation::{Operation, Route, UPDATED};
use crate::http::responses::{Updated, scan, update};
use axum::Json;
use axum::extract::State;
use holdfast_api::SecretText;
use holdfast_api::certificates::{
    AcmeStatus, CertificateInfo, CertificatePage, CertificateSource, CertificateState,
    DEFAULT_ACME_DIRECTORY, EnableAcme, InstallCertificate,
};
use holdfast_api::http::DrainResult;
use holdfast_api::names::check_text;
use holdfast_api::schemas::Name;
use holdfast_api::time::WallTime;
use holdfast_state::certificates::{
    AcmeConfig, CERTIFICATE_NAMES_MAX, CertificateReads, PEM_BYTES_MAX, TlsCommand, Validity,
};
use holdfast_state::log::Command;
use holdfast_tls::Bundle;
use std::collections::BTreeSet;
use utoipa::PartialSchema;

const TEXT_BYTES_MAX: usize = 255;
/// How far the issuer's clock may be ahead of this controller's.
const CLOCK_SKEW_MS: u64 = 5 * 60_000;

pub fn routes() -> Vec<Route> {
    vec![
        Operation::get("/ctrl/acme", "getAcme", "Get the settings for ordering certificates")
            .reads()
            .answers::<AcmeStatus>("The settings.")
            .serve(Users::ReadersOfAll, show_acme),
        Operation::post("/ctrl/acme", "enableAcme", "Order certificates from an ACME CA")
            .about(
                "This accepts the CA's terms of service. A new directory replaces every ordered certificate. \
                 A repetition retries the cluster's own names at once.",
            )
            .body::<EnableAcme>()
            .answers::<AcmeStatus>("The new settings.")
            .refuses(409, "`ChangeUnsafe`: the CA has not replaced the account.")
            .serve(Users::Admins, enable_acme),
        Operation::delete("/ctrl/acme", "disableAcme", "Stop ordering certificates")
            .about("Proxies serve the present certificates until they expire.")
            .answers::<DrainResult>(UPDATED)
            .serve(Users::Admins, disable_acme),
        Operation::get("/ctrl/certificates", "listCertificates", "List the certificates that proxies serve")
            .paged()
            .answers::<CertificatePage>("One row for each name. It never has a private key.")
            .serve(Users::ReadersOfAll, list),
        Operation::post("/ctrl/certificates", "installCertificate", "Install your own certificate")
            .about("All proxies serve it for each of its DNS names, in place of any earlier one.")
            .body::<InstallCertificate>()
            .answers::<CertificatePage>("One row for each of its names.")
            .serve(Users::Admins, install),
        Operation::delete("/ctrl/certificates/{name}", "removeCertificate", "Remove your own certificate")
            .in_path("name", Name::schema(), "A host name or wildcard. The certificate's other names stay.")
            .answers::<DrainResult>(UPDATED)
            .serve(Users::Admins, uninstall),
    ]
}

async fn propose(app: &App, command: TlsCommand, write: Write) -> Updated {
    update(app, Command::Tls(Box::new(command)), write).await
}

fn status(AcmeConfig { email, directory, names }: AcmeConfig) -> AcmeStatus {
    AcmeStatus { enabled: true, email, directory, names: Vec::from_iter(names) }
}

async fn show_acme(State(app): State<App>, query: QueryArgs) -> Result<Json<AcmeStatus>, Failure> {
    let settings = app.read(query.consistency()?).await?.view.tls_settings()?;
    Ok(Json(settings.acme.map(status).unwrap_or_default()))
}

async fn enable_acme(State(app): State<App>, write: Write) -> Result<Json<AcmeStatus>, Failure> {
    let request: EnableAcme = write.json()?;
    request.check()?;
    let EnableAcme { email, directory, new_account, .. } = request;
    let in_use = app.read(Consistency::Linearizable).await?.view.tls_settings()?.acme;
    let names = cluster_names::wanted(&app);
    let directory = directory.or(in_use.map(|acme| acme.directory));
    let directory = directory.unwrap_or_else(|| DEFAULT_ACME_DIRECTORY.to_owned());
    let acme = AcmeConfig { email, directory, names };
    propose(&app, TlsCommand::Configure(Some(acme.clone())), write).await?;
    if new_account {
        replace_account(&app, &acme).await?;
    }
    Ok(Json(status(acme)))
}

async fn disable_acme(State(app): State<App>, write: Write) -> Updated {
    write.no_body()?;
    propose(&app, TlsCommand::Configure(None), write).await
}

async fn list(State(app): State<App>, query: QueryArgs) -> Result<Json<CertificatePage>, Failure> {
    let limit = query.limit()?;
    let after = query.cursor()?.unwrap_or_default();
    let point = app.read(query.consistency()?).await?;
    let page = scan(move || {
        let reader = CertificateReader::new(&point.view, point.now_ms)?;
        let rows = point.view.tls_names(&after, limit)?;
        let mut certificates = Vec::new();
        for (name, record) in &rows {
            certificates.extend(reader.info(name, record)?);
        }
        let next_cursor = rows.get(limit.saturating_sub(1)).map(|(last, _)| encode_cursor(last));
        Ok(CertificatePage { certificates, next_cursor })
    });
    Ok(Json(page.await?))
}

/// Rejects a certificate that browsers would refuse, or that exceeds a limit.
fn check_bundle(bundle: &Bundle, pem: &str, now_ms: u64) -> Result<(), Failure> {
    let problem = if bundle.names.is_empty() {
        "has a certificate without a DNS name in its subjectAltName, which browsers refuse".to_owned()
    } else if bundle.names.len() > CERTIFICATE_NAMES_MAX {
        format!("has {} names, at most {CERTIFICATE_NAMES_MAX} are allowed", bundle.names.len())
    } else if pem.len() > PEM_BYTES_MAX {
        format!("has {} bytes of key and chain, at most {PEM_BYTES_MAX} are allowed", pem.len())
    } else if bundle.not_after_ms <= now_ms {
        "has a certificate that has expired".to_owned()
    } else if bundle.not_before_ms > now_ms + CLOCK_SKEW_MS {
        "has a certificate that is not valid yet".to_owned()
    } else {
        return Ok(bundle.names.iter().try_for_each(|name| check_text("pem", name, TEXT_BYTES_MAX))?);
    };
    Err(Failure::invalid("pem", problem))
}

async fn install(State(app): State<App>, write: Write) -> Result<Json<CertificatePage>, Failure> {
    let InstallCertificate { pem, .. } = write.json()?;
    let unusable = |problem: String| Failure::invalid("pem", format!("cannot be used: {problem}"));
    let bundle = Bundle::parse(pem.expose()).map_err(unusable)?;
    let pem = format!("{}\n{}", bundle.key_pem().trim_end(), bundle.chain_pem());
    check_bundle(&bundle, &pem, WallTime::now().wall_ms())?;
    let validity = Validity { not_before_ms: bundle.not_before_ms, not_after_ms: bundle.not_after_ms };
    let names = BTreeSet::from_iter(bundle.names);
    let installed = |name: &String| CertificateInfo {
        name: name.clone(),
        source: CertificateSource::Own,
        state: CertificateState::Valid,
        valid_from: Some(validity.not_before_ms),
        expires_at: Some(validity.not_after_ms),
        ..CertificateInfo::default()
    };
    let certificates = names.iter().map(installed).collect();
    propose(&app, TlsCommand::Install { names, pem: SecretText::new(pem), validity }, write).await?;
    Ok(Json(CertificatePage { certificates, next_cursor: None }))
}

async fn uninstall(State(app): State<App>, PathArgs(name): PathArgs<String>, write: Write) -> Updated {
    write.no_body()?;
    check_text("name", &name, TEXT_BYTES_MAX)?;
    let name = name.trim_end_matches('.').to_ascii_lowercase();
    propose(&app, TlsCommand::Uninstall { name }, write).await
}
