//! The session of a DNS server, which asks for the TXT records that proxies have set.

use crate::app::App;
use crate::websocket::End;
use crate::websocket::service::Service;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use holdfast_api::proxy::{MessageFromDns, MessageToDns};
use holdfast_state::proxies::ProxyReads;

/// Maximum pending queries. More are dropped, and the DNS server retries after a timeout.
const QUESTIONS_MAX: usize = 1024;

pub struct DnsSession {
    app: App,
    questions: FuturesUnordered<BoxFuture<'static, Result<MessageToDns, End>>>,
}

impl DnsSession {
    pub fn new(app: App) -> Self {
        Self { app, questions: FuturesUnordered::new() }
    }
}

impl Service for DnsSession {
    type Request = MessageFromDns;
    type Answer = MessageToDns;

    fn begin(&mut self, MessageFromDns::TxtRecordRequest { cluster }: MessageFromDns) -> Result<(), End> {
        if self.questions.len() < QUESTIONS_MAX {
            self.questions.push(Box::pin(answer(self.app.clone(), cluster)));
        }
        Ok(())
    }

    async fn next(&mut self) -> Result<MessageToDns, End> {
        match self.questions.next().await {
            Some(answer) => answer,
            None => std::future::pending().await,
        }
    }
}

async fn answer(app: App, cluster: String) -> Result<MessageToDns, End> {
    let point = app.read_when_possible().await?;
    let txt_value = point.view.certificate(&cluster)?.and_then(|certificate| certificate.txt_value);
    Ok(MessageToDns::TxtRecordResponse { cluster, txt_value })
}
