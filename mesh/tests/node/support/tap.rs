//! Records all messages on the bus.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use async_nats::{Client, HeaderMap};
use bytes::Bytes;
use futures::StreamExt as _;
use tokio::sync::watch;

#[derive(Debug, Clone)]
pub struct Heard {
    pub subject: String,
    /// The subject for replies.
    pub reply: Option<String>,
    pub headers: Option<HeaderMap>,
    pub body: Bytes,
}

impl Heard {
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// The body as JSON; null if it isn't valid.
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }
}

/// The tap sends messages to itself on this subject, to know that it has received everything before.
const MARK: &str = "qm.test.mark";

/// A subscription to all messages.
#[derive(Debug, Clone)]
pub struct Tap {
    heard: Arc<Mutex<Vec<Heard>>>,
    client: Client,
    marked: watch::Receiver<u64>,
    marks: Arc<AtomicU64>,
}

impl Tap {
    /// Starts recording.
    pub async fn start(client: &Client) -> Self {
        let mut all = client.subscribe(">").await.unwrap();
        let heard: Arc<Mutex<Vec<Heard>>> = Arc::default();
        let keep = Arc::clone(&heard);
        let (mark, marked) = watch::channel(0);
        tokio::spawn(async move {
            while let Some(message) = all.next().await {
                if message.subject.as_str() == MARK {
                    mark.send_replace(String::from_utf8_lossy(&message.payload).parse().unwrap());
                    continue;
                }
                let heard = Heard {
                    subject: message.subject.to_string(),
                    reply: message.reply.map(|reply| reply.to_string()),
                    headers: message.headers,
                    body: message.payload,
                };
                keep.lock().unwrap().push(heard);
            }
        });
        let tap = Self { heard, client: client.clone(), marked, marks: Arc::default() };
        tap.caught_up().await;
        tap
    }

    /// Waits until all messages that the broker has delivered so far are recorded.
    pub async fn caught_up(&self) {
        let mark = self.marks.fetch_add(1, Ordering::Relaxed) + 1;
        let mut marked = self.marked.clone();
        // Don't wait forever: the broker may be down, and then it delivers nothing.
        let told = self.client.publish(MARK, mark.to_string().into());
        let heard = async { told.await.is_ok() && marked.wait_for(|last| *last >= mark).await.is_ok() };
        drop(tokio::time::timeout(Duration::from_secs(10), heard).await);
    }

    /// The current position, for [`Tap::since`] and [`Tap::until`].
    pub fn here(&self) -> usize {
        self.heard.lock().unwrap().len()
    }

    /// Messages since this position whose subjects begin with `subject`.
    pub fn since(&self, place: usize, subject: &str) -> Vec<Heard> {
        let heard = self.heard.lock().unwrap();
        heard[place..].iter().filter(|message| message.subject.starts_with(subject)).cloned().collect()
    }

    pub fn all(&self) -> Vec<Heard> {
        self.heard.lock().unwrap().clone()
    }

    /// Waits for a message since this position for which `pick` returns a value.
    pub async fn until<T>(&self, place: usize, what: &str, mut pick: impl FnMut(&Heard) -> Option<T>) -> T {
        let end = Instant::now() + Duration::from_secs(45);
        loop {
            if let Some(found) = self.heard.lock().unwrap()[place..].iter().find_map(&mut pick) {
                return found;
            }
            assert!(Instant::now() < end, "never heard: {what}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}
