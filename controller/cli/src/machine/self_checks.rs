//! Local health checks that the controllers cannot make, mainly whether the proxy would serve a visitor.

use super::layout::{Layout, PROXY_CA, PROXY_ENV, certificate};
use super::record::Machine;
use super::renew::is_operator_issued;
use crate::common::{CliError, http};
use holdfast_api::machine::MachineRole;
use holdfast_api::machines::{MachineReport, connect_host};
use holdfast_joining::Purpose;
use holdfast_tls::{CertificateDer, certificates_in, check_chain, presented_chain};
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;

const RESPONSE_DEADLINE: Duration = Duration::from_secs(2);

/// Time allowed for a proxy to reload its certificate file, which it checks every five seconds.
const RELOAD_MAX: Duration = Duration::from_secs(10);

/// Runs the checks and returns a partial report. `domains` are the cluster's, the current one first.
pub(super) async fn run(
    layout: &Layout,
    machine: &Machine,
    domains: &[String],
) -> Result<MachineReport, CliError> {
    let mut report = MachineReport::default();
    if TcpListener::bind(machine.at(0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable) {
        let address = machine.address;
        report.problems.push(format!("it does not have its address {address} any more; give it that back, or let it leave and join again"));
    } else if machine.has(MachineRole::Proxy) {
        let checked = check_proxy(layout, machine, domains, &mut report).await?;
        report.problems.extend(checked.err());
    }
    Ok(report)
}

/// Reads a listen address from a settings file, replacing an unspecified IP with the machine's.
pub(crate) fn address_in(
    layout: &Layout,
    machine: &Machine,
    file: &str,
    variable: &str,
) -> Result<Option<SocketAddr>, CliError> {
    let value = layout.read_variables(file)?.remove(variable);
    let address = value.and_then(|text| text.parse::<SocketAddr>().ok());
    Ok(address
        .map(|address| if address.ip().is_unspecified() { machine.at(address.port()) } else { address }))
}

/// Returns true if the program at the `metrics` address is connected to a controller.
pub(crate) async fn is_ready(metrics: SocketAddr) -> bool {
    let asked = async {
        http::status(TcpStream::connect(metrics).await?, "GET", &metrics.to_string(), "/ready").await
    };
    matches!(timeout(RESPONSE_DEADLINE, asked).await, Ok(Ok(200)))
}

async fn check_proxy(
    layout: &Layout,
    machine: &Machine,
    domains: &[String],
    report: &mut MachineReport,
) -> Result<Result<(), String>, CliError> {
    let Some(listen) = address_in(layout, machine, PROXY_ENV, "HOLDFAST_LISTEN")? else { return Ok(Ok(())) };
    let stream = match timeout(RESPONSE_DEADLINE, TcpStream::connect(listen)).await {
        Ok(Ok(stream)) => stream,
        _ => return Ok(Err(format!("its proxy is not running at {listen}"))),
    };
    // Read the certificate's path from the settings: the operator may use another file, or end TLS elsewhere.
    if let Some(file) = layout.read_variables(PROXY_ENV)?.get("HOLDFAST_TLS_CERT") {
        report.proxy_address = Some(listen.to_string());
        let Ok(Ok(chain)) = timeout(RESPONSE_DEADLINE, presented_chain(stream, None)).await else {
            return Ok(Err(format!("its proxy does not respond at {listen}")));
        };
        let chain: Vec<CertificateDer> = chain.into_iter().map(Into::into).collect();
        if is_ignored(Path::new(file), &chain) {
            return Ok(Err(format!(
                "its proxy has refused {file}, and will not start with it; its log says why"
            )));
        }
        let is_own =
            layout.path(certificate(Purpose::Proxy)) == *file && !is_operator_issued(layout, Purpose::Proxy)?;
        let own_cas = layout.read(PROXY_CA)?.unwrap_or_default();
        let cas = if is_own { certificates_in(&own_cas) } else { Vec::new() };
        let mut refusal = None;
        for domain in domains {
            if let Err(why) = check_chain(&chain, &cas, &[connect_host(domain)])
                && !is_superseded(listen, &chain, domain).await
            {
                report.missing_domains.push(domain.clone());
                if domains.first() == Some(domain) {
                    refusal = Some(why);
                }
            }
        }
        if let Some(why) = refusal {
            return Ok(Err(format!("clients refuse its proxy: {why}")));
        }
    }
    Ok(match address_in(layout, machine, PROXY_ENV, "HOLDFAST_METRICS_LISTEN")? {
        Some(metrics) if !is_ready(metrics).await => {
            Err("its proxy is not connected to a controller".to_owned())
        }
        _ => Ok(()),
    })
}

/// Returns true if the proxy serves a valid certificate for `domain` other than the one in its file.
async fn is_superseded(listen: SocketAddr, in_file: &[CertificateDer<'_>], domain: &str) -> bool {
    let host = connect_host(domain);
    let served = async { presented_chain(TcpStream::connect(listen).await?, Some(&host)).await };
    let Ok(Ok(chain)) = timeout(RESPONSE_DEADLINE, served).await else { return false };
    let chain: Vec<CertificateDer> = chain.into_iter().map(Into::into).collect();
    chain != in_file && check_chain(&chain, &[], &[host]).is_ok()
}

/// Returns true if the proxy has had time to reload `file`, but the `chain` that it serves still differs.
fn is_ignored(file: &Path, chain: &[CertificateDer]) -> bool {
    let age = file.metadata().and_then(|file| file.modified()).ok().and_then(|at| at.elapsed().ok());
    let in_file = std::fs::read_to_string(file).map(|text| certificates_in(&text)).unwrap_or_default();
    age.is_some_and(|age| age > RELOAD_MAX)
        && in_file.first().is_some_and(|first| Some(first) != chain.first())
}
