//! Finds out which instances listen on the subjects of the control service, so that a command knows when it has
//! all replies. The broker doesn't tell a sender how many subscribers have received its message.
//!
//! An instance takes a *roll call* when it has subscribed: it pings all instances, with its own name in the reply
//! subject. So the newcomer learns of the others, and they of it. Operators' requests cause further roll calls, which
//! find those that a broker outage had hidden.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::broker::{LinkHandle, client_of};

/// The reply subject of a roll call continues with the ID and the name of the instance.
const INBOX: &str = "_INBOX.roll-call.";
/// How long a roll call collects replies.
const REPLIES_WITHIN: Duration = Duration::from_secs(2);
/// Time for the broker to refuse the subscriptions of the service.
const REFUSALS_WITHIN: Duration = Duration::from_millis(100);
const MAX_INSTANCES: usize = 64;

/// The instances that listen on the subjects of the control service.
#[derive(Default)]
pub struct Listeners {
    heard: Mutex<HeardInstances>,
    requested: Notify,
}

#[derive(Default)]
struct HeardInstances {
    /// The result of the roll calls so far. `None` until one has succeeded on this connection.
    earlier: Option<BTreeSet<Listener>>,
    since: BTreeSet<Listener>,
}

/// A running instance, and its reply to a roll call. The ordinary reply to a ping has no ID.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Listener {
    pub instance: String,
    /// Tells apart processes that were given the same name.
    #[serde(default)]
    pub id: String,
}

impl Listeners {
    /// One name for each, including this instance. `None` if they are not known.
    pub fn names(&self) -> Option<Vec<String>> {
        let heard = self.heard.lock();
        let all = heard.earlier.as_ref()?.union(&heard.since);
        let names: Vec<_> = all.map(|listener| listener.instance.clone()).collect();
        (names.len() < MAX_INSTANCES).then_some(names)
    }

    fn add(&self, listener: Listener) {
        let mut heard = self.heard.lock();
        if heard.since.len() < MAX_INSTANCES {
            heard.since.insert(listener);
        }
    }

    /// Notes a request with this reply subject. Returns whether it is the roll call of an instance.
    pub(super) fn note_request(&self, reply: Option<&str>) -> bool {
        let caller = reply.and_then(|reply| reply.strip_prefix(INBOX)?.split_once('.'));
        match caller {
            Some((id, instance)) => self.add(Listener { instance: instance.to_owned(), id: id.to_owned() }),
            None => self.requested.notify_one(),
        }
        caller.is_some()
    }

    /// Takes the roll calls of one connection. Returns if the broker doesn't permit them.
    pub(super) async fn follow(&self, link: &LinkHandle, prefix: &str, own: &Listener) {
        let _forgets = ForgetOnDrop(self);
        sleep(REFUSALS_WITHIN).await;

        while link.condition().denied_subscriptions.is_empty() {
            let subject = format!("{prefix}.ping");
            let inbox = format!("{INBOX}{}.{}", own.id, own.instance);
            tokio::select! {
                () = link.refusal_of(vec![subject.clone(), inbox.clone()]) => return,
                _ = timeout(REPLIES_WITHIN, self.collect(link, subject, inbox)) => {}
            }

            self.end_roll_call(own);
            self.requested.notified().await;
        }
    }

    /// Begins a roll call, and notes its replies until the future is dropped.
    async fn collect(&self, link: &LinkHandle, subject: String, inbox: String) -> Option<()> {
        let client = client_of(link)?;
        let mut replies = client.subscribe(inbox.clone()).await.ok()?;
        client.publish_with_reply(subject, inbox, Bytes::new()).await.ok()?;

        while let Some(message) = replies.next().await {
            if let Ok(listener) = serde_json::from_slice(&message.payload) {
                self.add(listener);
            }
        }
        None
    }

    /// A silent instance may only be cut off, so its name stays unless another process has answered to it. An
    /// instance that hasn't heard itself has learned nothing.
    fn end_roll_call(&self, own: &Listener) {
        let mut heard = self.heard.lock();
        if !heard.since.contains(own) {
            return;
        }

        let mut all = std::mem::take(&mut heard.since);
        let mut silent = heard.earlier.take().unwrap_or_default();
        silent.retain(|earlier| all.iter().all(|listener| listener.instance != earlier.instance));
        all.extend(silent.into_iter().take(MAX_INSTANCES));
        heard.earlier = Some(all);
    }
}

/// Other instances can start unnoticed while this one doesn't listen.
struct ForgetOnDrop<'a>(&'a Listeners);

impl Drop for ForgetOnDrop<'_> {
    fn drop(&mut self) {
        *self.0.heard.lock() = HeardInstances::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_instance_stays_and_a_restarted_one_counts_once() {
        let listener =
            |instance: &str, id: &str| Listener { instance: instance.to_owned(), id: id.to_owned() };
        let listeners = Listeners::default();
        let roll_call = |replies: &[(&str, &str)]| {
            for (instance, id) in replies {
                listeners.add(listener(instance, id));
            }
            listeners.end_roll_call(&listener("p1", "a"));
            listeners.names().map(|names| names.join(" "))
        };

        assert_eq!(roll_call(&[]), None);
        assert_eq!(roll_call(&[("p1", "a"), ("p2", "b")]).unwrap(), "p1 p2");
        assert_eq!(roll_call(&[("p1", "a")]).unwrap(), "p1 p2");
        assert_eq!(roll_call(&[("p1", "a"), ("p2", "c")]).unwrap(), "p1 p2");
    }
}
