//! What a watch of keys is about.

use holdfast_api::watch::KeyPosition;

/// Which events of keys to watch. The default is all that happen from now on.
///
/// To miss nothing, list the keys and watch from the index of the listing:
///
/// ```
/// use futures::TryStreamExt;
/// use holdfast_client::types::{KeyEventKind, KeyPosition};
/// use holdfast_client::{Client, KeyFilter, KeyWatch};
///
/// # use holdfast_fake_controller as fake;
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let event = r#"{"kind":"expired","id":"9.0","name":"nightly","token":7,"time":1}"#;
/// # let controller = fake::Fake::start(move |number, _| match number {
/// #     0 => fake::json(r#"{"keys":[],"index":8}"#),
/// #     _ => fake::sse(&format!("event: expired\nid: 9.0\ndata: {event}\n\n")),
/// # }).await;
/// # let url = controller.url.clone();
/// let client = Client::new(vec![url])?;
/// let page = client.list_keys_page(&KeyFilter::default(), None).await?;
/// let watch = KeyWatch { from: page.index.map(KeyPosition::end_of), ..KeyWatch::default() };
/// let mut events = std::pin::pin!(client.watch_keys(watch));
/// while let Some(event) = events.try_next().await? {
///     if event.kind == KeyEventKind::Expired {
///         println!("the holder of {} is gone", event.name);
///         break;
///     }
/// }
/// # assert_eq!(controller.lines()[1], "GET /ctrl/keys/watch?from=8");
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyWatch {
    /// Only this namespace; `Some("")` is the default namespace.
    pub namespace: Option<String>,
    /// Only names that begin with this.
    pub prefix: Option<String>,
    /// Only what follows this position: the `id` of an event, or [`KeyPosition::end_of`] the `index` of a listing. Without it,
    /// the watch begins at the call: see [`Client::watch_keys`](crate::Client::watch_keys).
    pub from: Option<KeyPosition>,
    /// Show renewals too. They are not kept: those that happen while the watch reconnects, or faster than they are read, are
    /// missing.
    pub renewals: bool,
}

impl KeyWatch {
    pub(crate) fn query(&self) -> Vec<(&'static str, String)> {
        let fields = [
            ("namespace", self.namespace.clone()),
            ("prefix", self.prefix.clone()),
            ("from", self.from.map(|from| from.to_string())),
            ("renewals", self.renewals.then(|| "true".to_owned())),
        ];
        fields.into_iter().filter_map(|(name, value)| value.map(|value| (name, value))).collect()
    }
}
