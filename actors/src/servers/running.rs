//! Sends requests to running servers: pings, fleet scans, reprovision requests, authorization checks and requests for
//! facts.
//!
//! The provisioning connection only reaches machines in provisioning mode, so these requests use a second one, the
//! fleet connection. The tracker's loops use the trait [`RunningServers`], which [`FleetConnection`] implements over the
//! broker and tests simulate. A failure on our side is never reported as a server that is not responding.

use std::sync::Arc;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use quartermaster_kit::text::escape_bounded;
use quartermaster_proto::choria::agents::{InventoryReply, MessageReply, ShutdownInput, decode_output};
use quartermaster_proto::choria::authorization_check::{AuthorizationAnswer, AuthorizationCheck};
use quartermaster_proto::choria::rpc::{self, RpcError};
use quartermaster_proto::choria::{Identity, discovery};
use secrecy::{ExposeSecret as _, SecretString};
use serde_json::value::RawValue;
use zeroize::Zeroizing;

use crate::broker::{Addressee, AgentCall, ConflictFlag, LinkError, LinkHandle, LinkState};
use crate::digest::short_digest;
pub(crate) use crate::scan::replies::ScanReplies;
use crate::scan::replies::scan_collective;
use crate::vault::{KnownNetwork, VaultHandle};

/// Maximum length of a server's message, in characters.
const MAX_MESSAGE: usize = 200;

/// How to address a server that has answered.
#[derive(Debug, Clone, Default)]
pub struct ServerRoute {
    /// The link of the network and collective in which it has answered. `None` in the default route, which doesn't come
    /// from a ping.
    link: Option<LinkHandle>,
    /// Seconds by which the server's clock is ahead. A request is valid so briefly that it has to carry the server's
    /// own time.
    clock_offset: i64,
    /// Distinguishes the server from earlier machines that may still run under its name.
    addressee: Addressee,
}

#[expect(clippy::large_enum_variant, reason = "nearly every ping is answered, and no result is stored")]
pub enum PingResult {
    /// The server has answered. `token` is the token with which it signed the reply.
    Answered { route: ServerRoute, token: Option<String> },
    /// No valid reply has arrived in time.
    Silent,
    /// The ping failed for a reason that says nothing about the server.
    Unknown,
}

/// Why a server will certainly not act on a request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ServerRequestError {
    #[error("the server's collective is unknown")]
    UnknownCollective,
    #[error("the server refused `{action}`: {message}; check its action policy and `token`")]
    Refused { action: &'static str, message: String },
}

/// The requests that the tracker sends to the servers of one broker network. Tests implement this with a simulation.
pub trait RunningServers: Send + Sync {
    /// Why servers can't be reached.
    fn problem(&self) -> Option<String>;

    /// Pings a running server.
    fn ping<'a>(&'a self, host: &'a Identity) -> BoxFuture<'a, PingResult>;

    /// Pings the one that the `Addressee` selects among several machines with this name.
    fn ping_addressee<'a>(&'a self, host: &'a Identity, _: Addressee) -> BoxFuture<'a, PingResult> {
        self.ping(host)
    }

    /// Tells a server to restart in provisioning mode. Returns whether it has replied that it will, and fails only
    /// if it certainly won't.
    fn reprovision<'a>(
        &'a self,
        host: &'a Identity,
        route: ServerRoute,
    ) -> BoxFuture<'a, Result<bool, ServerRequestError>>;

    /// Pings a machine in provisioning mode.
    fn ping_in_provisioning_mode<'a>(&'a self, host: &'a Identity) -> BoxFuture<'a, PingResult>;

    /// Shuts down a machine in provisioning mode. Fails only if it refuses.
    fn shut_down_in_provisioning_mode<'a>(
        &'a self,
        host: &'a Identity,
    ) -> BoxFuture<'a, Result<(), ServerRequestError>>;

    /// Runs a fleet scan, which returns all running servers.
    fn fleet_scan(&self) -> BoxFuture<'_, Result<ScanReplies, LinkError>>;

    /// Why the latest fleet scan is incomplete. A loss may only become known after the scan has ended.
    fn scan_loss(&self) -> Option<String> {
        None
    }

    /// The connections to the network's brokers, one for each collective.
    fn links(&self) -> &[LinkHandle] {
        &[]
    }

    /// Completes when a connection is made again after this call.
    fn reconnected(&self) -> BoxFuture<'_, ()>;
}

/// The fleet connection to one broker network.
pub struct FleetConnection {
    /// One broker connection for each collective (a group of servers with its own subjects), because servers may only
    /// reply within theirs.
    pub links: Vec<LinkHandle>,
    /// Reaches machines in provisioning mode.
    pub provisioning: LinkHandle,
    /// Verifies server tokens.
    pub vault: VaultHandle,
    /// The provisioning token: the shared secret without which servers refuse `reprovision` and `shutdown`.
    pub token: SecretString,
}

/// Builds an RPC request for the machine that `addressee` selects among those named `host`.
fn call(
    host: &Identity,
    agent: &'static str,
    action: &'static str,
    data: Zeroizing<String>,
    addressee: &Addressee,
) -> AgentCall {
    AgentCall {
        identity: host.clone(),
        agent,
        action,
        data,
        conflict: ConflictFlag::new().addressed(addressee.clone()),
    }
}

impl RunningServers for FleetConnection {
    fn problem(&self) -> Option<String> {
        self.links.iter().find_map(|link| match link.snapshot().state {
            LinkState::Connected { .. } => None,
            LinkState::Connecting { last_error, .. } if last_error.is_empty() => {
                Some("still connecting".to_owned())
            }
            LinkState::Connecting { last_error, .. } => Some(last_error),
        })
    }

    fn ping<'a>(&'a self, host: &'a Identity) -> BoxFuture<'a, PingResult> {
        self.ping_addressee(host, Addressee::default())
    }

    fn ping_addressee<'a>(&'a self, host: &'a Identity, addressee: Addressee) -> BoxFuture<'a, PingResult> {
        Box::pin(ping(&self.links, None, host, addressee))
    }

    fn ping_in_provisioning_mode<'a>(&'a self, host: &'a Identity) -> BoxFuture<'a, PingResult> {
        Box::pin(ping(std::slice::from_ref(&self.provisioning), None, host, Addressee::default()))
    }

    fn reprovision<'a>(
        &'a self,
        host: &'a Identity,
        route: ServerRoute,
    ) -> BoxFuture<'a, Result<bool, ServerRequestError>> {
        Box::pin(async move {
            let link = route.link.clone().ok_or(ServerRequestError::UnknownCollective)?;
            self.send_with_token(&link, host, "reprovision", route).await
        })
    }

    fn shut_down_in_provisioning_mode<'a>(
        &'a self,
        host: &'a Identity,
    ) -> BoxFuture<'a, Result<(), ServerRequestError>> {
        Box::pin(async move {
            self.send_with_token(&self.provisioning, host, "shutdown", ServerRoute::default()).await.map(drop)
        })
    }

    fn fleet_scan(&self) -> BoxFuture<'_, Result<ScanReplies, LinkError>> {
        Box::pin(async move {
            let mut found = ScanReplies::default();
            for link in &self.links {
                scan_collective(link, &self.vault, &mut found).await?;
            }
            Ok(found)
        })
    }

    fn links(&self) -> &[LinkHandle] {
        &self.links
    }

    fn scan_loss(&self) -> Option<String> {
        self.links.iter().find_map(LinkHandle::scan_loss).map(|loss| loss.to_string())
    }

    fn reconnected(&self) -> BoxFuture<'_, ()> {
        let connects = || self.links.iter().map(|link| link.snapshot().connects).sum::<u64>();
        let before = connects();

        Box::pin(async move {
            while connects() == before {
                tokio::time::sleep(std::time::Duration::from_secs(1)).await;
            }
        })
    }
}

impl FleetConnection {
    /// Calls an action that takes only the provisioning token. The server may exit before it replies, so only an
    /// explicit refusal is an error. Returns whether the server has replied.
    async fn send_with_token(
        &self,
        link: &LinkHandle,
        host: &Identity,
        action: &'static str,
        route: ServerRoute,
    ) -> Result<bool, ServerRequestError> {
        let previous = self.vault.previous_token();
        let mut refusal = String::new();
        let mut may_have_accepted = false;

        // While the token is being replaced, a server may have either. The previous one comes first, because
        // Choria logs each token that it refuses.
        for token in previous.into_iter().chain([&self.token]) {
            // `reprovision` takes the same input as `shutdown`.
            let input = ShutdownInput { token: token.expose_secret().into() }.to_json();
            let request = call(host, "choria_provision", action, input, &route.addressee);
            let Ok(reply) = link.call_with_offset(request, route.clock_offset).await else {
                // The server may be restarting, or may never have received the request, so the other token is still
                // tried.
                may_have_accepted = true;
                continue;
            };

            let output =
                rpc::decode_reply(&reply.payload).and_then(|reply| decode_output::<MessageReply>(&reply));
            let Err(RpcError::Refused { message, .. }) = output else { return Ok(true) };
            refusal = escape_bounded(&message, MAX_MESSAGE);
        }

        if may_have_accepted {
            return Ok(false);
        }
        Err(ServerRequestError::Refused { action, message: refusal })
    }
}

/// Sends authorization checks, which ask running servers whether they would accept a reprovision request.
///
/// Unlike [`FleetConnection`], this type doesn't have the provisioning token.
pub struct AuthorizationChecker {
    /// What we know of the broker networks, including our client identity in each.
    pub network: Arc<KnownNetwork>,
}

impl AuthorizationChecker {
    /// A digest of everything in our client identity on which a server bases its answer.
    pub(crate) fn client_identity_digest(&self) -> u64 {
        // For each monitored network: our caller ID, and the agents that our token may call.
        let callers = self.network.monitored().map(KnownNetwork::client_identity);
        let mut words: Vec<Vec<_>> = callers
            .map(|caller| caller.id.into_iter().chain(caller.agents.unwrap_or_default()).collect())
            .collect();
        // A further network with the same client identity as the one before it doesn't change the digest.
        words.dedup();
        let parts = words.concat();
        short_digest(parts.join(" ").as_bytes())
    }

    /// Sends one check. `None` if the request failed for a reason that says nothing about the server.
    pub(crate) async fn ask(
        host: &Identity,
        route: ServerRoute,
        authorization_check: AuthorizationCheck,
    ) -> Option<AuthorizationAnswer> {
        // The check is a `reprovision` request with a number in place of the token. Choria first authorizes a request
        // and then decodes its input, so the error shows whether we are allowed, and nothing happens. An `AuthorizationCheck`
        // only exists for the Choria versions that are known to behave like this.
        let data = Zeroizing::new(authorization_check.data().to_owned());
        let request = call(host, "choria_provision", "reprovision", data, &route.addressee);
        match route.link?.call_with_offset(request, route.clock_offset).await {
            Ok(reply) => Some(AuthorizationAnswer::of_reply(&reply.payload)),
            Err(LinkError::TimedOut { .. } | LinkError::Malformed { .. }) => {
                Some(AuthorizationAnswer::Unclear)
            }
            Err(_) => None,
        }
    }
}

/// Reads the current facts of running servers, for preflight checks.
pub struct FactReader {
    /// Whether the rules, the helper or a step may read the facts of this server. Other servers are not asked.
    pub(crate) are_facts_read: Box<dyn Fn(&Identity) -> bool + Send + Sync>,
}

pub(crate) enum InventoryAnswer {
    /// The outputs of `rpcutil#inventory`.
    Inventory(Box<RawValue>),
    /// The server's action policy doesn't allow the request, or its reply is invalid.
    Refused,
    /// The request failed, or got no reply.
    None,
}

impl FactReader {
    pub(crate) async fn inventory(host: &Identity, route: ServerRoute) -> InventoryAnswer {
        let Some(link) = &route.link else { return InventoryAnswer::None };
        let request = call(host, "rpcutil", "inventory", Zeroizing::new("{}".to_owned()), &route.addressee);
        let Ok(reply) = link.call_with_offset(request, route.clock_offset).await else {
            return InventoryAnswer::None;
        };

        rpc::decode_reply(&reply.payload)
            .and_then(|reply| decode_output::<InventoryReply>(&reply))
            .map_or(InventoryAnswer::Refused, |inventory| InventoryAnswer::Inventory(inventory.raw))
    }
}

/// Sends a ping to the brokers of `other`, and waits for its reply on those of `home`.
pub(crate) async fn ping_through(
    home: &dyn RunningServers,
    other: &dyn RunningServers,
    host: &Identity,
) -> PingResult {
    match other.links().first() {
        Some(through) => ping(home.links(), Some(through), host, Addressee::default()).await,
        None => PingResult::Unknown,
    }
}

/// Pings a name on all links at once, and returns the first answer. `through` publishes the requests in their place.
async fn ping<'a>(
    links: &'a [LinkHandle],
    through: Option<&'a LinkHandle>,
    host: &'a Identity,
    addressee: Addressee,
) -> PingResult {
    let addressee = &addressee;
    // Unlike `rpcutil`, this agent needs no action policy.
    let ping = |link: &'a LinkHandle| async move {
        let request = call(host, discovery::AGENT, "ping", Zeroizing::default(), addressee);
        let reply = match through {
            Some(through) => link.call_through(request, through).await?,
            None => link.call(request).await?,
        };
        let route = ServerRoute {
            link: Some(link.clone()),
            clock_offset: link.clock_offset(&reply),
            addressee: addressee.clone(),
        };
        Ok(PingResult::Answered { route, token: reply.token })
    };

    // The set allocates room for one more future than it has, so boxes make it smaller.
    let mut pings: FuturesUnordered<_> = links.iter().map(ping).map(Box::pin).collect();
    let mut result = PingResult::Silent;
    while let Some(reply) = pings.next().await {
        match reply {
            Ok(answered) => return answered,
            Err(LinkError::TimedOut { .. } | LinkError::Malformed { .. }) => {}
            Err(_) => result = PingResult::Unknown,
        }
    }
    result
}
