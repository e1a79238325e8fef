//! A drone's list of backends. It comes in pages, and takes effect after the last (`holdfast_state::drones::Listing`).
//!
//! The drone gets no action until then. So before its first spawn, it learns which ports to avoid because
//! proxies may still route to them.

use super::drone::Drone;
use crate::app::App;
use crate::drones::routed_ports::routed_ports;
use crate::proposals::batcher::Urgency;
use crate::websocket::End;
use futures::FutureExt;
use holdfast_api::drone::{BackendsPage, MessageToDrone, RoutedPorts};
use holdfast_api::limits::{BACKENDS_LISTED_MAX, BACKENDS_PER_PAGE_MAX};
use holdfast_state::backends::DroneReads;
use holdfast_state::drones::{FromDrone, Listing};
use holdfast_state::entry::UnexpectedOutcome;
use holdfast_tables::StateError;
use holdfast_types::DroneId;
use std::collections::VecDeque;
use std::net::IpAddr;

/// Maximum queued pages: a whole backend list in full pages. Holdfast's drones send only one at a time.
const PAGES_QUEUED_MAX: usize = BACKENDS_LISTED_MAX / BACKENDS_PER_PAGE_MAX;

#[derive(Default)]
pub struct BackendList {
    /// Set until the lookup starts, if the drone asked which ports at this IP proxies may still route to.
    asks_ports_at: Option<IpAddr>,
    pages: VecDeque<BackendsPage>,
    /// The comparison of the earlier pages with the state. `None` while a page is in flight.
    listing: Option<Listing>,
    is_in_flight: bool,
    /// Number of backends on all pages so far.
    backends: usize,
    has_last_page: bool,
    is_in_effect: bool,
}

pub enum ListProgress {
    Ports(RoutedPorts),
    /// A page was compared, and more pages follow.
    Page(Box<Listing>),
    /// The whole list has taken effect. These listed backends hold no key.
    All(Vec<String>),
}

impl BackendList {
    pub fn awaited(asks_ports_at: Option<IpAddr>) -> Self {
        Self { asks_ports_at, ..Self::default() }
    }

    /// Creates the state for a resumed session or Plane's drone, which send no list.
    pub fn not_needed() -> Self {
        Self { has_last_page: true, is_in_effect: true, ..Self::default() }
    }

    /// Returns true once the list has taken effect, so that the drone may get actions.
    pub fn is_in_effect(&self) -> bool {
        self.is_in_effect
    }

    pub fn push(&mut self, page: BackendsPage) -> Result<(), End> {
        if self.has_last_page {
            // Ignore a duplicate: the drone resends its last page until its backend list has taken effect.
            return Ok(());
        }
        self.backends += page.backends.len();
        if self.backends > BACKENDS_LISTED_MAX || self.pages.len() >= PAGES_QUEUED_MAX {
            return Err(End::bad_message(format_args!(
                "the list has {} backends so far and {} queued pages, at most {BACKENDS_LISTED_MAX} backends and \
                 {PAGES_QUEUED_MAX} pages are allowed",
                self.backends,
                self.pages.len()
            )));
        }
        self.has_last_page = page.last;
        self.pages.push_back(page);
        Ok(())
    }

    /// Unless a step is in flight, looks up the ports that proxies may still route to, or else compares the
    /// next page of the drone's list with the state.
    pub fn next(
        &mut self,
        drone: &Drone,
    ) -> Option<impl Future<Output = Result<ListProgress, End>> + Send + use<>> {
        if self.is_in_flight {
            return None;
        }
        let app = drone.app.clone();
        let step = match self.asks_ports_at.take() {
            Some(ip) => find_ports(app, ip).left_future(),
            None => {
                let page = self.pages.pop_front()?;
                compare(app, drone.id, drone.session.clone(), self.listing.take(), page).right_future()
            }
        };
        self.is_in_flight = true;
        Some(step)
    }

    /// Acknowledges the page. Returns the listed backends that hold no key, once the list has taken effect.
    pub fn finish(
        &mut self,
        compared: Result<ListProgress, End>,
        drone: &mut Drone,
    ) -> Result<Vec<String>, End> {
        self.is_in_flight = false;
        let mut unheld = Vec::new();
        match compared? {
            ListProgress::Ports(ports) => {
                drone.send(&MessageToDrone::RoutedPorts(ports))?;
                return Ok(unheld);
            }
            ListProgress::Page(listing) => self.listing = Some(*listing),
            ListProgress::All(not_held) => {
                self.is_in_effect = true;
                unheld = not_held;
            }
        }
        if !unheld.is_empty() {
            tracing::warn!(count = unheld.len(), "the drone lists backends that hold no key");
        }
        drone.send(&MessageToDrone::AckBackends {})?;
        Ok(unheld)
    }
}

async fn find_ports(app: App, ip: IpAddr) -> Result<ListProgress, End> {
    let turn = app.list_comparisons.clone().acquire_owned().await.map_err(End::try_other_controller)?;
    let local = app.store.local();
    let found = tokio::task::spawn_blocking(move || {
        let _turn = turn;
        routed_ports(&local.view, ip, local.now_ms)
    });
    Ok(ListProgress::Ports(found.await.map_err(|error| StateError::Read(format!("routed ports: {error}")))??))
}

/// Compares a page with the local state, and after the last page proposes the differences, which is
/// idempotent. Any failure ends the session, since the drone sends its list only once per session.
async fn compare(
    app: App,
    drone_id: DroneId,
    session: String,
    listing: Option<Listing>,
    page: BackendsPage,
) -> Result<ListProgress, End> {
    let turn = app.list_comparisons.clone().acquire_owned().await.map_err(End::try_other_controller)?;
    let view = app.store.local().view;
    let is_last = page.last;
    let compare = move || -> Result<Listing, End> {
        // Hold the permit until the comparison ends, even if the session ends first.
        let _turn = turn;
        let mut listing = match listing {
            Some(listing) => listing,
            None => {
                let drone = view.drone(drone_id)?.filter(|drone| drone.session.id == session);
                Listing::begin(&view, drone_id, &drone.ok_or_else(End::replaced)?)?
            }
        };
        listing.page(&view, &page.backends)?;
        Ok(listing)
    };
    let compared = tokio::task::spawn_blocking(compare).await;
    let listing = compared.map_err(|error| StateError::Read(format!("a list: {error}")))??;
    if !is_last {
        return Ok(ListProgress::Page(Box::new(listing)));
    }
    let differences = listing.finish();
    for entry in differences.entries {
        let answer = app.proposals.batcher.propose(|| FromDrone::Listed(entry.clone()), Urgency::Now).await;
        if let Err(UnexpectedOutcome(outcome)) = answer.map_err(End::try_other_controller)?.reply::<()>() {
            tracing::error!(?outcome, "a list of backends has an unexpected outcome");
            return Err(End::try_other_controller("unexpected outcome"));
        }
    }
    Ok(ListProgress::All(differences.not_held))
}
