//! Proposes a proxy's requests about its cluster's certificate lease, which one proxy holds at a time.

use crate::app::App;
use crate::secrets::ids;
use crate::websocket::End;
use holdfast_api::names::check_text;
use holdfast_api::proxy::{CertManagerRequest, CertManagerResponse};
use holdfast_state::entry::{Accepted, UnexpectedOutcome};
use holdfast_state::log::Command;
use holdfast_state::proxies::CertificateRequest;

/// Longest value of a TXT record, in bytes: one character string of the DNS.
const TXT_VALUE_BYTES_MAX: usize = 255;

/// Proposes a proxy's `request`, retrying across changes of leader. A release gets no response.
pub async fn ask(
    app: App,
    cluster: String,
    proxy: String,
    request: CertManagerRequest,
) -> Result<Option<CertManagerResponse>, End> {
    let ask = async |request| {
        let command = Command::Certificate { cluster, proxy, request };
        let answer = app.proposals.proposer.propose_until_known(&command).await;
        match answer.map_err(End::try_other_controller)?.outcome.reply() {
            Ok(Accepted(accepted)) => Ok::<_, End>(accepted),
            Err(UnexpectedOutcome(other)) => {
                tracing::error!(?other, "a request for a certificate has an unexpected outcome");
                Ok(false)
            }
        }
    };
    Ok(match request {
        CertManagerRequest::CertLeaseRequest => {
            let accepted = ask(CertificateRequest::Lease { id: ids::request() }).await?;
            Some(CertManagerResponse::CertLeaseResponse { accepted })
        }
        CertManagerRequest::SetTxtRecord { txt_value } => {
            let accepted = check_text("txt_value", &txt_value, TXT_VALUE_BYTES_MAX).is_ok()
                && ask(CertificateRequest::SetTxtRecord { txt_value }).await?;
            Some(CertManagerResponse::SetTxtRecordResponse { accepted })
        }
        CertManagerRequest::ReleaseCertLease => {
            ask(CertificateRequest::Release).await?;
            None
        }
    })
}
