//! Collects the replies to a fleet scan (a broadcast ping) in one collective, and verifies the tokens that signed
//! them.
//!
//! `servers/running.rs` runs this for each collective, and `scan` compares the result with the records.
//! A verified token tells when the server's credentials expire. The vault, our actor that holds the keys, verifies
//! tokens while further replies arrive, so only a bounded backlog is in memory. A server whose token cannot be
//! verified still counts as running. If the cause is an overload or a failure of the vault, the scan is incomplete.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quartermaster_common::text::chain;
use quartermaster_proto::choria::Identity;
use tokio::sync::Notify;

use crate::broker::{LinkError, LinkHandle, ScanLoss};
use crate::servers::credential::ServerCredential;
use crate::vault::{PresentedToken, VaultError, VaultHandle, VerifiedServerToken};

/// Maximum size of the tokens that wait to be verified, in bytes. That is about 100,000 of them.
const MAX_BACKLOG_BYTES: usize = 128 << 20;

/// Tokens in one request to the vault. A scan has one request open at a time, so it cannot fill the vault's
/// queue, and delays a signature for provisioning by at most 20 ms.
const BATCH: usize = 128;

/// How often a request is retried while the vault's queue is full, and at what interval.
const BUSY_RETRIES: usize = 20;
const BUSY_DELAY: Duration = Duration::from_millis(500);

/// The servers that have answered a fleet scan.
#[derive(Default)]
pub struct ScanReplies {
    /// Each server's name, with its token's dates and ID if the token was verified.
    pub running: Vec<(Identity, Option<ServerCredential>)>,
    /// The names that several machines answer to.
    pub duplicate_names: BTreeSet<Identity>,
    /// Why the scan is incomplete. A server that is not in `running` may then have answered too.
    pub loss: Option<String>,
}

/// The replies whose tokens have not been verified yet.
#[derive(Default)]
struct Backlog {
    /// Each server's name, and the token that signed its reply.
    replies: VecDeque<PresentedToken>,
    token_bytes: usize,
    /// Some tokens were dropped at `MAX_BACKLOG_BYTES`, which makes the scan incomplete.
    has_overflowed: bool,
    is_scan_over: bool,
}

impl Backlog {
    fn push(&mut self, host: Identity, token: Option<String>) {
        let bytes = token.as_ref().map_or(0, String::len);
        if self.token_bytes + bytes > MAX_BACKLOG_BYTES {
            self.has_overflowed = true;
            self.replies.push_back((host, None));
        } else {
            self.token_bytes += bytes;
            self.replies.push_back((host, token));
        }
    }

    /// Takes the oldest replies. The batch is empty if none are waiting, and `None` if the scan has ended too.
    fn next_batch(&mut self) -> Option<Arc<[PresentedToken]>> {
        let batch: Arc<[_]> = self.replies.drain(..self.replies.len().min(BATCH)).collect();
        self.token_bytes -=
            batch.iter().filter_map(|(_, token)| token.as_ref()).map(String::len).sum::<usize>();

        (!batch.is_empty() || !self.is_scan_over).then_some(batch)
    }
}

/// Passes replies from the thread of the broker connection to the task that verifies them.
#[derive(Default)]
struct ReplyQueue {
    backlog: Mutex<Backlog>,
    changed: Notify,
}

impl ReplyQueue {
    fn change(&self, change: impl FnOnce(&mut Backlog)) {
        change(&mut self.backlog.lock());
        self.changed.notify_one();
    }

    /// Waits for replies. `None` once the scan has ended and all are taken.
    async fn next_batch(&self) -> Option<Arc<[PresentedToken]>> {
        loop {
            let batch = self.backlog.lock().next_batch()?;
            if !batch.is_empty() {
                return Some(batch);
            }
            self.changed.notified().await;
        }
    }
}

/// Scans the collective of this link, and adds its servers to `found`.
pub(crate) async fn scan_collective(
    link: &LinkHandle,
    vault: &VaultHandle,
    found: &mut ScanReplies,
) -> Result<(), LinkError> {
    let queue = Arc::new(ReplyQueue::default());
    let sink = Arc::clone(&queue);
    let scanning = async {
        let scanned = link.scan(move |host, token| sink.change(|backlog| backlog.push(host, token))).await;
        queue.change(|backlog| backlog.is_scan_over = true);
        scanned
    };

    let (scanned, unverified) = tokio::join!(scanning, verify_replies(&queue, vault, found));
    let scanned = scanned?;
    found.duplicate_names.extend(scanned.duplicate_names);

    let overflow = queue.backlog.lock().has_overflowed.then_some(ScanLoss::Overloaded);
    if let Some(loss) = scanned.loss.or(unverified).or(overflow) {
        found.loss.get_or_insert_with(|| loss.to_string());
        // The link remembers the loss, for warnings and so that the scan is repeated.
        link.note_scan_loss(loss);
    }
    Ok(())
}

/// Adds each reply to `found`, until the scan has ended. Returns why some tokens were not verified.
async fn verify_replies(
    queue: &ReplyQueue,
    vault: &VaultHandle,
    found: &mut ScanReplies,
) -> Option<ScanLoss> {
    let mut loss = None;

    while let Some(batch) = queue.next_batch().await {
        let mut tokens = Vec::new();
        // After a failure, each further batch might wait for the vault's timeout.
        if loss.is_none() && batch.iter().any(|(_, token)| token.is_some()) {
            match verify_batch(vault, &batch).await {
                Ok(verified) => tokens = verified,
                // Without `jwt_verify_cert`, no scan learns the dates of tokens.
                Err(VaultError::NotConfigured { .. }) => {}
                Err(error) => loss = Some(ScanLoss::Unverified(chain(&error))),
            }
        }

        let mut tokens = tokens.into_iter();
        for (host, _) in batch.iter() {
            found.running.push((host.clone(), tokens.next().flatten().map(ServerCredential::discovered)));
        }
    }

    loss
}

/// Verifies the tokens of one batch, and retries while the vault is busy.
async fn verify_batch(
    vault: &VaultHandle,
    batch: &Arc<[PresentedToken]>,
) -> Result<Vec<Option<VerifiedServerToken>>, VaultError> {
    for _ in 0..BUSY_RETRIES {
        match vault.verify_server_tokens(Arc::clone(batch)).await {
            Err(VaultError::Busy { .. }) => tokio::time::sleep(BUSY_DELAY).await,
            result => return result,
        }
    }
    vault.verify_server_tokens(Arc::clone(batch)).await
}

#[cfg(test)]
mod tests;
