//! Addresses of actors that stay valid when the actor is restarted.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use actix::dev::ToEnvelope;
use actix::{Actor, Addr, Handler, Message};
use quartermaster_kit::time::rounded;
use tokio::sync::{Semaphore, oneshot, watch};

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SendRefused {
    #[error("the queue of the internal component {slot} is full")]
    Full { slot: &'static str },
    /// The actor isn't running.
    #[error("the internal component {slot} is not running")]
    Down { slot: &'static str },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AskError {
    /// Too many requests are waiting. This one was not sent.
    #[error("too many requests are waiting for the internal component {slot}")]
    Full { slot: &'static str },
    /// The actor isn't running. The request was not sent.
    #[error("the internal component {slot} is not running")]
    Down { slot: &'static str },
    /// No response in time. It is unknown whether the request was carried out.
    #[error("no response from the internal component {slot} within {}", rounded(*.after))]
    TimedOut { slot: &'static str, after: Duration },
    /// The actor ended before it responded. It is unknown whether the request was carried out.
    #[error("the internal component {slot} stopped before it responded")]
    Dropped { slot: &'static str },
}

/// The address of an actor that survives restarts. Clones refer to the same actor.
///
/// There are two ways to send, each with its own limit. [`Slot::try_send`] respects the mailbox capacity that
/// the actor sets in `started` (concurrent senders may exceed it by one message each). [`Slot::ask`] allows
/// at most `max_asks` waiting callers, since the mailbox capacity doesn't limit handlers that are in
/// progress. A full mailbox doesn't block requests.
pub struct Slot<A: Actor> {
    name: &'static str,
    asks: Arc<Semaphore>,
    addr: Arc<watch::Sender<Option<Addr<A>>>>,
}

impl<A: Actor> Clone for Slot<A> {
    fn clone(&self) -> Self {
        Self { name: self.name, asks: Arc::clone(&self.asks), addr: Arc::clone(&self.addr) }
    }
}

impl<A: Actor> fmt::Debug for Slot<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Slot").field("name", &self.name).field("up", &self.is_up()).finish_non_exhaustive()
    }
}

impl<A: Actor> Slot<A> {
    /// Creates an empty slot. `max_asks` limits the callers that wait in [`Slot::ask`] at the same time.
    pub fn new(name: &'static str, max_asks: usize) -> Self {
        let asks = Arc::new(Semaphore::new(max_asks.min(Semaphore::MAX_PERMITS)));
        Self { name, asks, addr: Arc::new(watch::Sender::new(None)) }
    }

    pub const fn name(&self) -> &'static str {
        self.name
    }

    /// Sets the running actor. Only for its owner, the supervisor that restarts it.
    pub fn set(&self, addr: Addr<A>) {
        self.addr.send_replace(Some(addr));
    }

    /// Removes the actor. Only for its owner.
    pub fn clear(&self) {
        self.addr.send_replace(None);
    }

    pub fn addr(&self) -> Option<Addr<A>> {
        self.addr.borrow().as_ref().filter(|addr| addr.connected()).cloned()
    }

    pub fn is_up(&self) -> bool {
        self.addr().is_some()
    }

    /// Waits until the actor is running. Returns false after the deadline.
    pub async fn up(&self, deadline: Duration) -> bool {
        let mut changes = self.addr.subscribe();
        let up = changes.wait_for(|addr| addr.as_ref().is_some_and(Addr::connected));
        matches!(tokio::time::timeout(deadline, up).await, Ok(Ok(_)))
    }

    /// Waits for an answer of this instance of the actor. Returns `None` if it has ended or was replaced, for
    /// example because its thread is blocked.
    pub async fn answer_of<T>(&self, instance: &Addr<A>, mut answer: oneshot::Receiver<T>) -> Option<T> {
        let mut changes = self.addr.subscribe();
        let replaced = async { drop(changes.wait_for(|now| now.as_ref() != Some(instance)).await) };
        tokio::select! {
            biased;
            answer = &mut answer => answer.ok(),
            // It may have answered just before.
            () = replaced => answer.try_recv().ok(),
        }
    }

    /// Sends a message without waiting.
    pub fn try_send<M>(&self, msg: M) -> Result<(), SendRefused>
    where
        M: Message + Send + 'static,
        M::Result: Send,
        A: Handler<M>,
        A::Context: ToEnvelope<A, M>,
    {
        let slot = self.name;
        // Don't clone the address: actix gives each clone one extra place in the mailbox.
        let addr = self.addr.borrow();
        let addr = addr.as_ref().ok_or(SendRefused::Down { slot })?;

        addr.try_send(msg).map_err(|refused| match refused {
            actix::dev::SendError::Full(_) => SendRefused::Full { slot },
            actix::dev::SendError::Closed(_) => SendRefused::Down { slot },
        })
    }

    /// Sends a request and waits for the response until the deadline.
    pub async fn ask<M>(&self, msg: M, deadline: Duration) -> Result<M::Result, AskError>
    where
        M: Message + Send + 'static,
        M::Result: Send,
        A: Handler<M>,
        A::Context: ToEnvelope<A, M>,
    {
        let slot = self.name;
        let Ok(_permit) = self.asks.try_acquire() else { return Err(AskError::Full { slot }) };
        let addr = self.addr().ok_or(AskError::Down { slot })?;

        match tokio::time::timeout(deadline, addr.send(msg)).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(actix::MailboxError::Closed)) => Err(AskError::Dropped { slot }),
            Ok(Err(actix::MailboxError::Timeout)) | Err(_) => {
                Err(AskError::TimedOut { slot, after: deadline })
            }
        }
    }
}
