//! The broadcast of a fleet scan, which finds all running servers of a collective. The module `scan` starts scans
//! through [`LinkHandle::scan`].
//!
//! A server that a discovery misses is found by the next one, but a scan is used to conclude that a server is
//! absent. A scan therefore continues for as long as replies arrive, and the link keeps track of every way in which
//! a reply can be lost. The latest scan is complete unless [`LinkHandle::scan_loss`] says why it is not.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::rc::Rc;
use std::time::Duration;

use quartermaster_kit::time::rounded;
use quartermaster_proto::choria::filter::Filter;
use quartermaster_proto::choria::{Identity, discovery, subject};
use tokio::time::{Instant, sleep};

use super::discovery::{MAX_REPLIES, RejectedReply, verify_discovery_reply};
use super::incarnation::LinkIncarnation;
use super::{LinkError, LinkHandle};

/// A scan is cut off if replies still arrive after this time.
const MAX_DURATION: Duration = Duration::from_mins(3);

/// After long pauses between replies, the next scan waits longer for them, but at most this long.
const MAX_QUIET: Duration = Duration::from_secs(30);

/// Quiet time is counted in these steps instead of by the clock. A thread that was suspended or starved thus
/// reads the replies that have piled up, before it concludes that there are no more.
const STEP: Duration = Duration::from_millis(250);

/// A dead connection is noticed within this many intervals between pings.
const PINGS_TO_NOTICE: u32 = 4;

/// Why a fleet scan is incomplete.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ScanLoss {
    #[error(
        "replies were still arriving after {}; check the load of this machine and the brokers",
        rounded(MAX_DURATION)
    )]
    CutOff,
    #[error("more than {MAX_REPLIES} replies arrived; look for a machine that floods the brokers")]
    TooManyReplies,
    #[error("replies arrived faster than they could be processed; give this instance more CPU time")]
    Overloaded,
    #[error("the connection to the broker was lost; check the broker's log")]
    ConnectionLost,
    #[error("replies arrived after the scan had ended; if that happens often, raise `discovery_timeout`")]
    LateReplies,
    #[error("server tokens could not be verified: {0}")]
    Unverified(String),
}

/// Receives each server once, with the token whose key has signed its reply. Must not block.
type ScanSink = Box<dyn FnMut(Identity, Option<String>) + Send>;

/// The result of a scan, besides what its sink has received.
#[derive(Debug)]
pub(crate) struct ScanResult {
    /// The names that replied more than once.
    pub duplicate_names: BTreeSet<Identity>,
    pub loss: Option<ScanLoss>,
}

/// The scans of one `LinkIncarnation`.
#[derive(Default)]
pub(super) struct Scans {
    /// By the ID of their request.
    running: HashMap<String, RunningScan>,
    latest: Option<EndedScan>,
}

struct RunningScan {
    sink: ScanSink,
    found: HashSet<Identity>,
    duplicate_names: BTreeSet<Identity>,
    replies: usize,
    /// A reply has arrived in the current [`STEP`].
    has_new_reply: bool,
    /// The time since the last reply, as a sum of [`STEP`]s.
    quiet: Duration,
    longest_pause: Duration,
    loss: Option<ScanLoss>,
}

/// What is kept of the latest scan, to notice late replies or a dead connection afterwards.
struct EndedScan {
    id: String,
    ended: Instant,
    last_reply: Instant,
    /// The longest time between two replies, including late ones.
    longest_pause: Duration,
}

impl Scans {
    /// How long the next scan waits for another reply: twice the longest pause of the one before.
    fn quiet_limit(&self, configured: Duration) -> Duration {
        let pause = self.latest.as_ref().map_or(Duration::ZERO, |scan| scan.longest_pause);
        pause.saturating_mul(2).min(MAX_QUIET).max(configured)
    }

    /// Drops the running scans, so that `collect_replies` fails with `LinkError::Down`.
    pub(super) fn abandon(&mut self) {
        self.running.clear();
    }
}

impl RunningScan {
    fn new(sink: ScanSink) -> Self {
        Self {
            sink,
            found: HashSet::new(),
            duplicate_names: BTreeSet::new(),
            replies: 0,
            has_new_reply: false,
            quiet: Duration::ZERO,
            longest_pause: Duration::ZERO,
            loss: None,
        }
    }

    /// Counts a reply. `sender` is the server's name and token, or `None` for an invalid reply. An invalid reply
    /// extends the scan too, because valid ones may be queued behind it.
    fn add_reply(&mut self, sender: Option<(Identity, Option<String>)>) {
        self.longest_pause = self.longest_pause.max(std::mem::take(&mut self.quiet));
        self.has_new_reply = true;
        self.replies += 1;
        if self.replies > MAX_REPLIES {
            self.loss.get_or_insert(ScanLoss::TooManyReplies);
            return;
        }

        let Some((identity, token)) = sender else { return };
        if self.found.insert(identity.clone()) {
            (self.sink)(identity, token);
        } else {
            self.duplicate_names.insert(identity);
        }
    }

    /// Lets one [`STEP`] pass, and returns whether the scan has ended: no reply has arrived for `quiet_limit`, or
    /// replies still arrive after `MAX_DURATION`. `elapsed` is the time since the scan began.
    fn step(&mut self, quiet_limit: Duration, elapsed: Duration) -> bool {
        if !std::mem::take(&mut self.has_new_reply) {
            self.quiet += STEP;
            return self.quiet >= quiet_limit;
        }

        let is_cut_off = elapsed > MAX_DURATION;
        if is_cut_off {
            self.loss.get_or_insert(ScanLoss::CutOff);
        }
        is_cut_off
    }
}

impl LinkHandle {
    /// Pings all servers, and passes each to `sink` as soon as it replies.
    pub(crate) async fn scan(
        &self,
        sink: impl FnMut(Identity, Option<String>) + Send + 'static,
    ) -> Result<ScanResult, LinkError> {
        let timeout = MAX_DURATION + self.settings.discovery_timeout.max(MAX_QUIET);
        self.ask(timeout, move |link| Box::pin(link.scan(Box::new(sink)))).await
    }

    /// Why the latest scan is incomplete. The reason may only become known after the scan has ended.
    pub(crate) fn scan_loss(&self) -> Option<ScanLoss> {
        self.shared.scan_loss.lock().clone()
    }

    /// Marks the latest scan as incomplete, unless it has another reason already.
    pub(crate) fn note_scan_loss(&self, loss: ScanLoss) {
        self.shared.scan_loss.lock().get_or_insert(loss);
    }
}

impl LinkIncarnation {
    async fn scan(self: Rc<Self>, sink: ScanSink) -> Result<ScanResult, LinkError> {
        let connected = self.wait_for_connection(self.settings.reconnect_grace).await?;
        let filter = Filter::for_agent("choria_provision");
        let (id, bytes) =
            self.signed_request(&connected, None, filter, discovery::PING.to_vec().into(), 0).await?;

        // The NATS client drops messages that we read too slowly. Any that it drops during the scan may be replies.
        let dropped_before = connected.session.dropped_messages();
        self.scans.borrow_mut().running.insert(id.clone(), RunningScan::new(sink));

        let target = subject::broadcast(&self.settings.collective, discovery::AGENT);
        if let Err(fault) = connected.session.publish(target, bytes.into()).await {
            self.scans.borrow_mut().running.remove(&id);
            return Err(fault.into());
        }

        let RunningScan { duplicate_names, quiet, longest_pause, loss, .. } =
            self.collect_replies(&id).await?;
        let has_dropped = connected.session.dropped_messages() != dropped_before;
        let loss = loss.or(has_dropped.then_some(ScanLoss::Overloaded));

        let ended = Instant::now();
        let last_reply = ended.checked_sub(quiet).unwrap_or(ended);
        self.scans.borrow_mut().latest = Some(EndedScan { id, ended, last_reply, longest_pause });
        self.shared.scan_loss.lock().clone_from(&loss);
        Ok(ScanResult { duplicate_names, loss })
    }

    /// Waits until the replies stop. Fails if this incarnation of the link ends first.
    async fn collect_replies(&self, id: &str) -> Result<RunningScan, LinkError> {
        let began = Instant::now();
        let quiet_limit = self.scans.borrow().quiet_limit(self.settings.discovery_timeout);

        loop {
            sleep(STEP).await;

            let running = &mut self.scans.borrow_mut().running;
            let scan = running.get_mut(id).ok_or(LinkError::Down)?;
            if scan.step(quiet_limit, began.elapsed()) {
                return running.remove(id).ok_or(LinkError::Down);
            }
        }
    }

    /// Handles a reply to a running scan or to the latest one. Returns false if it belongs to neither.
    pub(super) fn handle_scan_reply(&self, id: &str, payload: &[u8]) -> bool {
        let scans = &mut *self.scans.borrow_mut();
        if let Some(scan) = scans.running.get_mut(id) {
            let sender = verify_discovery_reply(payload, id, &self.settings);
            match &sender {
                // A server that answers is removed from the table of clock skews.
                Ok((host, _)) => self.shared.note_answer(host),
                Err(RejectedReply { host, reason }) => self.report_rejected(host, reason.clone()),
            }
            scan.add_reply(sender.ok());
            return true;
        }

        let Some(scan) = scans.latest.as_mut().filter(|scan| scan.id == id) else { return false };
        self.update_counters(|counters| counters.late += 1);

        // A late reply makes the scan incomplete, and the next scan waits longer. But that wait only grows up to
        // `MAX_QUIET`, so a reply after a longer pause is ignored, and its server counts as not responding. Otherwise
        // a single slow server could make every scan incomplete.
        let pause = scan.last_reply.elapsed();
        if pause < MAX_QUIET {
            scan.last_reply = Instant::now();
            scan.longest_pause = scan.longest_pause.max(pause);
            self.shared.scan_loss.lock().get_or_insert(ScanLoss::LateReplies);
        }
        true
    }

    /// Marks the scans whose replies may have been lost with the connection.
    pub(super) fn interrupt_scans(&self) {
        let scans = &mut *self.scans.borrow_mut();
        for scan in scans.running.values_mut() {
            scan.loss.get_or_insert(ScanLoss::ConnectionLost);
        }

        // The replies may have stopped because the connection was dead already.
        let time_to_notice = self.settings.ping_interval.saturating_mul(PINGS_TO_NOTICE);
        if scans.latest.as_ref().is_some_and(|scan| scan.ended.elapsed() < time_to_notice) {
            self.shared.scan_loss.lock().get_or_insert(ScanLoss::ConnectionLost);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_of_replies_is_a_loss() {
        let mut scan = RunningScan::new(Box::new(|_, _| {}));
        for _ in 0..500_000 {
            scan.add_reply(None);
        }
        assert_eq!(scan.loss, None);

        scan.add_reply(Some((Identity::parse("a.example.net").unwrap(), None)));
        assert_eq!((scan.loss, scan.found.len()), (Some(ScanLoss::TooManyReplies), 0));
    }
}
