//! Keeps open pages up to date: `/events/…` sends the changed parts of the page at `/…` as server-sent events.
//!
//! A *part* is the content of one HTML element. The parts that all viewers share are rendered once, as a *frame*, at
//! regular intervals and when the run state (working, paused, on standby, stopping) changes.
//!
//! Each stream remembers what its page shows, and only sends the parts that differ. No frame is rendered while nobody
//! watches, so a new stream renders one first. A viewer's permission is checked again before each event, so nothing is
//! sent after a logout or the replacement of a token.
//!
//! Ordinary page loads (`browse.rs`) use the page data and the query parameters defined here, too.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use actix_web::http::StatusCode;
use actix_web::http::header::RETRY_AFTER;
use actix_web::{HttpRequest, HttpResponse, web};
use bytes::Bytes;
use futures::Stream;
use maud::html;
use parking_lot::Mutex;
use quartermaster_actors::control::RunStateReceiver;
use quartermaster_actors::scheduler::FleetOverview;
use quartermaster_common::http::CONNECTION_LIMIT;
use serde::Deserialize;
use serde_json::json;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use super::access::StreamCredential;
use super::list::{HostList, HostsParameters};
use super::outdated::OutdatedParameters;
use super::pages::{PageData, Part, parts, title};
use super::rate::{Range, Rates, SAMPLE_EVERY};
use super::routes::{plain, uncached};
use super::{WebApp, pages};
use crate::api::{ApiError, StatusReply, StatusReport};

/// Timeout for the fleet's overview. After it, the last one is shown.
const OVERVIEW_TIMEOUT: Duration = Duration::from_millis(800);
/// An overview younger than this is shown without requesting a new one.
const OVERVIEW_MAX_AGE: Duration = Duration::from_millis(900);

/// Maximum number of open live pages.
// limit: an HTTP request: {} live pages at once
pub(super) const MAX_VIEWERS: usize = 64;

/// The ID of an HTML element, and its content in a form that is cheap to clone.
type RenderedPart = (&'static str, Arc<str>);

/// All shared parts at one time.
#[derive(Default)]
struct LiveFrame {
    /// For users who can only read.
    reader: Vec<RenderedPart>,
    /// For users who can make changes.
    admin: Vec<RenderedPart>,
}

/// The latest overview of the fleet, which is shown until there is a newer one.
#[derive(Debug, Clone, Default)]
struct CachedOverview {
    view: FleetOverview,
    /// The other instances of a cluster, whose servers it includes.
    others: Vec<StatusReport>,
    /// Why one of the deferred servers was deferred, as an example.
    deferral: Option<String>,
    /// Whether the request could have reached every instance.
    asked_all: bool,
    updated: Option<Instant>,
}

pub(super) struct LivePages {
    rates: Mutex<Rates>,
    overview: Mutex<CachedOverview>,
    frames: watch::Sender<LiveFrame>,
    /// One permit for each live page that can still be opened.
    viewers: Arc<Semaphore>,
}

impl LivePages {
    pub(super) fn new() -> Self {
        Self {
            rates: Mutex::default(),
            overview: Mutex::default(),
            frames: watch::Sender::new(LiveFrame::default()),
            viewers: Arc::new(Semaphore::new(MAX_VIEWERS)),
        }
    }
}

impl WebApp {
    /// Collects everything that the pages show. Waits for the fleet's overview for a limited time, and for
    /// nothing else.
    pub(crate) async fn page_data(&self) -> PageData {
        let is_fresh = self.refresh_overview().await;
        let mut status = self.state.api.status();
        let CachedOverview { view: overview, others, deferral, asked_all, .. } =
            self.live.overview.lock().clone();

        status.deferral = deferral;
        // In a cluster, only the overview counts the servers of all instances.
        if is_fresh && self.state.api.peers.is_some() {
            status.fleet.counts = overview.counts;
        }

        PageData {
            status,
            others,
            asked_all,
            rate: self.live.rates.lock().now(),
            overview,
            overview_is_fresh: is_fresh,
            now: quartermaster_common::clock::now(),
        }
    }

    /// Updates the overview. Returns false if the old one has to be used.
    async fn refresh_overview(&self) -> bool {
        let updated = self.live.overview.lock().updated;
        if updated.is_some_and(|updated| updated.elapsed() < OVERVIEW_MAX_AGE) {
            return true;
        }

        match tokio::time::timeout(OVERVIEW_TIMEOUT, self.ask_overview()).await {
            Ok(Ok(overview)) => {
                *self.live.overview.lock() = overview;
                true
            }
            Ok(Err(error)) => {
                tracing::debug!(component = "web", "could not get the overview of the fleet: {error}");
                false
            }
            Err(_) => false,
        }
    }

    async fn ask_overview(&self) -> Result<CachedOverview, ApiError> {
        let api = &self.state.api;

        let mut latest = CachedOverview::default();
        // In a cluster, `status` has both the merged overview and the reports of the other instances.
        if api.peers.is_none() {
            latest.view = self.state.ask("overview", &()).await?;
            latest.deferral = api.deferral().await;
        } else {
            let reply: StatusReply = self.state.ask("status", &()).await?;
            latest.view = reply.overview.ok_or(ApiError::Busy)?;
            latest.others = reply.others;
            latest.deferral = reply.status.deferral;
        }

        Ok(CachedOverview { asked_all: api.asked_all(), updated: Some(Instant::now()), ..latest })
    }

    fn sample_rates(&self) {
        let fleet = self.state.api.status().fleet;
        let now = Instant::now();
        let wall = quartermaster_common::clock::now();
        self.live.rates.lock().sample(fleet.provisioned_total, fleet.failed_total, now, wall);
    }

    /// Renders and publishes a frame: after a sample, after a change of the run state, or for a new viewer.
    async fn publish_frame(&self) {
        let data = self.page_data().await;
        let render = |admin| {
            let parts = parts(&data, admin).into_iter().chain([("title", title(&data))]);
            parts.map(|(id, html)| (id, html.into_string().into())).collect()
        };
        self.live.frames.send_replace(LiveFrame { reader: render(false), admin: render(true) });
    }
}

/// Keeps the live pages up to date until the [`WebApp`] is dropped.
pub(super) async fn keep_updated(app: Weak<WebApp>, mut run_state: RunStateReceiver) {
    let mut tick = tokio::time::interval(SAMPLE_EVERY);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);

    loop {
        let is_tick = tokio::select! {
            _ = tick.tick() => true,
            Ok(()) = run_state.changed() => false,
        };
        let Some(app) = app.upgrade() else { return };

        if is_tick {
            app.sample_rates();
            // A secret that nobody has fetched must not stay in memory.
            app.outcomes.lock().expire(Instant::now());
        }
        let has_viewers = app.live.viewers.available_permits() < MAX_VIEWERS;
        if has_viewers {
            app.publish_frame().await;
        }
    }
}

/// Query parameters of `/`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct FleetParameters {
    range: String,
}

impl FleetParameters {
    pub(super) fn range(&self) -> Range {
        Range::parse(&self.range).unwrap_or(Range::HOUR)
    }
}

/// The content of a live page.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum LiveView {
    /// The fleet, with a chart of this range.
    Fleet(Range),
    Hosts(Box<HostList>),
    Host(String),
    Outdated(OutdatedParameters),
    Invitations,
    Removed,
    /// A page on which only the header and the health summary change.
    Header,
}

impl LiveView {
    /// Whether the page contains this shared part. Most pages only have those of the header.
    pub(super) fn shows_part(&self, part: &str) -> bool {
        matches!(self, Self::Fleet(_)) || ["state", "notices"].contains(&part)
    }

    /// Renders the parts that only this view has. With `admin`, they contain buttons.
    pub(super) async fn parts(&self, app: &WebApp, admin: bool) -> Result<Vec<Part>, ApiError> {
        let state = &app.state;
        Ok(match self {
            Self::Fleet(range) => vec![("chart", pages::chart(*range, &app.live.rates.lock().of(*range)))],
            Self::Hosts(list) => list.parts(state, admin).await?,
            Self::Host(name) => pages::host_parts(&state.ask("host", &json!({"name": name})).await?, admin),
            Self::Outdated(shown) => shown.parts(state, admin).await?,
            Self::Invitations => pages::invitations_parts(&state.ask("invitations", &()).await?, admin),
            Self::Removed => pages::removed_parts(&state.ask("removed", &()).await?),
            Self::Header => Vec::new(),
        })
    }
}

/// Some pages read the whole fleet. So before a page's own parts are rendered again, it waits this many times as long
/// as the last rendering took, up to [`MAX_PAUSE`].
const PAUSE_FACTOR: u32 = 10;
const MAX_PAUSE: Duration = Duration::from_secs(20);
/// An event is sent at least this often, so that both sides detect a broken connection.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// A stream ends after this time, before its connection reaches its time limit, and the browser opens a new
/// one.
const STREAM_LIMIT: Duration = CONNECTION_LIMIT.saturating_sub(HEARTBEAT_INTERVAL.saturating_mul(2));

/// The last event of a stream whose session has ended, or whose token was replaced.
const LOGOUT_EVENT: &[u8] = b"event: logout\ndata: {}\n\n";

/// The event stream of one open page.
struct EventStream {
    app: web::Data<WebApp>,
    view: LiveView,
    frames: watch::Receiver<LiveFrame>,
    admin: bool,
    credential: StreamCredential,
    /// What the page has, by the ID of each part.
    sent: BTreeMap<&'static str, Arc<str>>,
    /// When the parts that only this page has may be rendered again.
    own_parts_due_at: Instant,
    until: Instant,
    _permit: OwnedSemaphorePermit,
}

/// `/events/`
pub(super) async fn fleet(
    app: web::Data<WebApp>,
    request: HttpRequest,
    parameters: web::Query<FleetParameters>,
) -> HttpResponse {
    events(app, &request, LiveView::Fleet(parameters.range())).await
}

/// `/events/hosts`
pub(super) async fn hosts(
    app: web::Data<WebApp>,
    request: HttpRequest,
    parameters: web::Query<HostsParameters>,
) -> HttpResponse {
    match parameters.into_inner().list() {
        Ok(list) if list.select.has_columns() => events(app, &request, LiveView::Header).await,
        Ok(list) => events(app, &request, LiveView::Hosts(Box::new(list))).await,
        Err(why) => plain(StatusCode::BAD_REQUEST, &why.to_string()),
    }
}

/// `/events/hosts/{name}`
pub(super) async fn host(
    app: web::Data<WebApp>,
    request: HttpRequest,
    name: web::Path<String>,
) -> HttpResponse {
    events(app, &request, LiveView::Host(name.into_inner())).await
}

/// `/events/outdated`
pub(super) async fn outdated(
    app: web::Data<WebApp>,
    request: HttpRequest,
    parameters: web::Query<OutdatedParameters>,
) -> HttpResponse {
    let shown = parameters.into_inner();
    let view = if shown.select.has_columns() { LiveView::Header } else { LiveView::Outdated(shown) };
    events(app, &request, view).await
}

/// `/events/invitations`
pub(super) async fn invitations(app: web::Data<WebApp>, request: HttpRequest) -> HttpResponse {
    events(app, &request, LiveView::Invitations).await
}

/// `/events/removed`
pub(super) async fn removed(app: web::Data<WebApp>, request: HttpRequest) -> HttpResponse {
    events(app, &request, LiveView::Removed).await
}

/// `/events/header`
pub(super) async fn header(app: web::Data<WebApp>, request: HttpRequest) -> HttpResponse {
    events(app, &request, LiveView::Header).await
}

/// Opens the event stream for a page, if the visitor may read and not too many are open.
async fn events(app: web::Data<WebApp>, request: &HttpRequest, view: LiveView) -> HttpResponse {
    let (visitor, credential) = match app.access.require_stream_reader(request).await {
        Ok(allowed) => allowed,
        Err(denied) => return plain(denied.status(), denied.message()),
    };
    let Ok(permit) = Arc::clone(&app.live.viewers).try_acquire_owned() else {
        let mut busy = plain(
            StatusCode::SERVICE_UNAVAILABLE,
            "too many pages with live updates are open; try again later",
        );
        busy.headers_mut().insert(RETRY_AFTER, actix_web::http::header::HeaderValue::from_static("30"));
        return busy;
    };

    let event_stream = EventStream {
        frames: app.live.frames.subscribe(),
        admin: visitor.admin().is_some(),
        credential,
        sent: BTreeMap::new(),
        own_parts_due_at: Instant::now(),
        until: Instant::now() + STREAM_LIMIT,
        _permit: permit,
        view,
        app,
    };
    uncached(StatusCode::OK)
        .content_type("text/event-stream")
        // Keeps nginx from holding events back.
        .insert_header(("x-accel-buffering", "no"))
        .streaming(stream(event_stream))
}

fn stream(event_stream: EventStream) -> impl Stream<Item = Result<Bytes, actix_web::Error>> {
    futures::stream::unfold(Some(event_stream), |event_stream| async move {
        let mut event_stream = event_stream?;
        let message = event_stream.next().await?;

        if event_stream.app.access.is_valid(&event_stream.credential) {
            Some((Ok(message), Some(event_stream)))
        } else {
            Some((Ok(Bytes::from_static(LOGOUT_EVENT)), None))
        }
    })
}

impl EventStream {
    /// The next message; `None` at the end of the stream.
    async fn next(&mut self) -> Option<Bytes> {
        if self.sent.is_empty() {
            // No frames are rendered while nobody watches, so the last one may be old.
            self.app.publish_frame().await;
        } else {
            let changed = tokio::time::timeout(HEARTBEAT_INTERVAL, self.frames.changed()).await;
            let is_closed = matches!(changed, Ok(Err(_)));
            if is_closed {
                return None;
            }
        }
        if Instant::now() >= self.until {
            return None;
        }

        let shared = {
            let frame = self.frames.borrow_and_update();
            if self.admin { frame.admin.clone() } else { frame.reader.clone() }
        };
        let own = self.own_parts().await.into_iter().map(|(id, html)| (id, html.into_string().into()));
        let shared = shared.into_iter().filter(|(id, _)| self.view.shows_part(id));
        Some(message(shared.chain(own), &mut self.sent))
    }

    /// Empty if they are not due, or the fleet doesn't respond.
    async fn own_parts(&mut self) -> Vec<Part> {
        let began = Instant::now();
        if began < self.own_parts_due_at {
            return Vec::new();
        }

        let found = self.view.parts(&self.app, self.admin).await;
        self.own_parts_due_at = Instant::now() + began.elapsed().saturating_mul(PAUSE_FACTOR).min(MAX_PAUSE);

        match found {
            Ok(parts) => parts,
            Err(ApiError::UnknownHost { .. }) => {
                vec![("now", html! { p.calm { "This server is no longer known." } })]
            }
            Err(error) => {
                tracing::debug!(component = "web", "could not update a live page: {error}");
                Vec::new()
            }
        }
    }
}

/// An event with the parts that have changed since the last one, or a heartbeat.
fn message(parts: impl Iterator<Item = RenderedPart>, sent: &mut BTreeMap<&'static str, Arc<str>>) -> Bytes {
    let mut changed = Vec::new();
    for (id, html) in parts {
        if sent.get(id) != Some(&html) {
            sent.insert(id, html);
            changed.push(id);
        }
    }
    if changed.is_empty() {
        return Bytes::from_static(b"event: beat\ndata: {}\n\n");
    }

    // JSON contains no raw line breaks, so it fits one `data` line. Serializing a map of strings can't fail.
    let changed: BTreeMap<_, _> = changed.into_iter().filter_map(|id| Some((id, &**sent.get(id)?))).collect();
    let data = serde_json::to_string(&changed).unwrap_or_else(|_| "{}".to_owned());
    Bytes::from(format!("retry: 2000\nevent: parts\ndata: {data}\n\n"))
}

#[cfg(test)]
mod tests {

    use super::*;

    fn parts<'a>(all: &'a [(&'static str, &'a str)]) -> impl Iterator<Item = (&'static str, Arc<str>)> + 'a {
        all.iter().map(|(id, html)| (*id, Arc::from(*html)))
    }

    #[test]
    fn only_what_changed_is_sent_on_one_line_of_data() {
        let mut sent = BTreeMap::new();
        let first = message(parts(&[("a", "1\n2"), ("b", "x")]), &mut sent);
        assert_eq!(first, "retry: 2000\nevent: parts\ndata: {\"a\":\"1\\n2\",\"b\":\"x\"}\n\n");
        let second = message(parts(&[("a", "1\n2"), ("b", "y")]), &mut sent);
        assert_eq!(second, "retry: 2000\nevent: parts\ndata: {\"b\":\"y\"}\n\n");
        let third = message(parts(&[("a", "1\n2"), ("b", "y")]), &mut sent);
        assert_eq!(third, "event: beat\ndata: {}\n\n");
    }
}
