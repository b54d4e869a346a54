//! Who has subscribed to what.

use std::collections::{BTreeMap, BTreeSet};

use async_nats::Message;
use tokio::sync::mpsc::UnboundedSender;

use super::Client;

pub fn matches(pattern: &str, subject: &str) -> bool {
    let fixed = pattern.trim_end_matches('>');
    if !pattern.contains('*') {
        return if fixed.len() < pattern.len() { subject.starts_with(fixed) } else { subject == pattern };
    }

    let mut tokens = subject.split('.');
    let fits = pattern
        .split('.')
        .all(|wanted| tokens.next().is_some_and(|token| ["*", ">", token].contains(&wanted)));
    fits && (pattern.ends_with('>') || tokens.next().is_none())
}

struct Subscription {
    client: Client,
    pattern: String,
    messages: UnboundedSender<Message>,
}

#[derive(Default)]
pub struct Subscriptions {
    all: BTreeMap<u64, Subscription>,
    exact: BTreeSet<(String, u64)>,
    wildcards: BTreeSet<(String, u64)>,
}

impl Subscriptions {
    fn index(&mut self, pattern: &str) -> &mut BTreeSet<(String, u64)> {
        if pattern.contains(['*', '>']) { &mut self.wildcards } else { &mut self.exact }
    }

    pub fn add(&mut self, id: u64, client: Client, pattern: String, messages: UnboundedSender<Message>) {
        self.index(&pattern).insert((pattern.clone(), id));
        self.all.insert(id, Subscription { client, pattern, messages });
    }

    pub fn remove(&mut self, id: u64) {
        if let Some(Subscription { pattern, .. }) = self.all.remove(&id) {
            self.index(&pattern).remove(&(pattern, id));
        }
    }

    pub fn remove_clients(&mut self, is_closed: impl Fn(&Client) -> bool) {
        let closed: Vec<_> =
            self.all.iter().filter(|(_, one)| is_closed(&one.client)).map(|(id, _)| *id).collect();
        for id in closed {
            self.remove(id);
        }
    }

    pub fn matching(&self, subject: &str) -> Vec<(u64, Client)> {
        let exact = self.exact.range((subject.to_owned(), 0)..).take_while(|(pattern, _)| pattern == subject);
        let others = self.wildcards.iter().filter(|(pattern, _)| matches(pattern, subject));
        exact.chain(others).map(|(_, id)| (*id, self.all[id].client.clone())).collect()
    }

    pub fn deliver(&self, id: u64, message: Message) {
        if let Some(subscription) = self.all.get(&id) {
            let _ = subscription.messages.send(message);
        }
    }
}
