//! Talks to running servers, with the login `fleet`.

use std::sync::{Arc, Mutex, PoisonError};

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use quartermaster_kit::text::escape_bounded;
use quartermaster_proto::choria::agents::{MessageReply, ShutdownInput, decode_output};
use quartermaster_proto::choria::rpc::{self, RpcError};
use quartermaster_proto::choria::{Identity, discovery};
use secrecy::{ExposeSecret as _, SecretString};
use zeroize::Zeroizing;

use super::credentials::ServerCredential;
use crate::link::{AgentCall, ConflictFlag, LinkError, LinkHandle, LinkState, SinkFull};
use crate::vault::VaultHandle;

/// Maximum size of all tokens of one discovery, in bytes: enough for 100,000 servers.
const MAX_TOKEN_BYTES: usize = 128 << 20;
/// Maximum length of a server's message, in characters.
const MAX_MESSAGE: usize = 200;

pub enum PingResult {
    /// `collective` is a position in `fleet.collectives`, and `token` has signed the reply.
    Answered {
        collective: usize,
        token: Option<String>,
    },
    Silent,
    /// The ping failed for a reason that says nothing about the server.
    Unknown,
}

/// Tests replace the servers with a simulation.
pub trait RunningServers: Send + Sync {
    /// Why servers can't be reached.
    fn problem(&self) -> Option<String>;
    fn ping<'a>(&'a self, host: &'a Identity) -> BoxFuture<'a, PingResult>;
    /// Tells a server to restart in provisioning mode. Fails only if it certainly won't.
    fn reprovision<'a>(&'a self, host: &'a Identity, collective: usize) -> BoxFuture<'a, Result<(), String>>;
    /// Returns all servers that answer with a token of the organisation.
    fn discover(&self) -> BoxFuture<'_, Result<Vec<(Identity, ServerCredential)>, LinkError>>;
}

pub struct FleetLogin {
    /// One for each collective, because servers may only reply within theirs.
    pub links: Vec<LinkHandle>,
    /// Verifies server tokens.
    pub vault: VaultHandle,
    /// The provisioning token.
    pub token: SecretString,
}

fn call(host: &Identity, agent: &'static str, action: &'static str, data: Zeroizing<String>) -> AgentCall {
    AgentCall { identity: host.clone(), agent, action, data, conflict: ConflictFlag::new() }
}

impl RunningServers for FleetLogin {
    fn problem(&self) -> Option<String> {
        self.links.iter().find_map(|link| match link.snapshot().state {
            LinkState::Connected { .. } => None,
            LinkState::Connecting { last_error, .. } => Some(last_error),
        })
    }

    fn ping<'a>(&'a self, host: &'a Identity) -> BoxFuture<'a, PingResult> {
        Box::pin(async move {
            // Unlike `rpcutil`, this agent needs no action policy.
            let ping = |(collective, link): (usize, &'a LinkHandle)| async move {
                (collective, link.call(call(host, discovery::AGENT, "ping", Zeroizing::default())).await)
            };
            let mut pings: FuturesUnordered<_> = self.links.iter().enumerate().map(ping).collect();
            let mut result = PingResult::Silent;
            while let Some((collective, reply)) = pings.next().await {
                match reply {
                    Ok(reply) => return PingResult::Answered { collective, token: reply.token },
                    Err(LinkError::TimedOut { .. } | LinkError::Malformed { .. }) => {}
                    Err(_) => result = PingResult::Unknown,
                }
            }
            result
        })
    }

    fn reprovision<'a>(&'a self, host: &'a Identity, collective: usize) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let link = self.links.get(collective).ok_or("its collective is unknown")?;
            // Both actions take only the token.
            let input = ShutdownInput { token: self.token.expose_secret().into() }.to_json();
            let Ok(reply) = link.call(call(host, "choria_provision", "reprovision", input)).await else {
                return Ok(());
            };
            match rpc::decode_reply(&reply.payload).and_then(|reply| decode_output::<MessageReply>(&reply)) {
                Err(RpcError::Refused { message, .. }) => Err(format!(
                    "it refused `reprovision`: {}; check its action policy and `token`",
                    escape_bounded(&message, MAX_MESSAGE)
                )),
                _ => Ok(()),
            }
        })
    }

    fn discover(&self) -> BoxFuture<'_, Result<Vec<(Identity, ServerCredential)>, LinkError>> {
        Box::pin(async move {
            let mut found = Vec::new();
            for link in &self.links {
                let replies = Arc::new(Mutex::new((0, Vec::new())));
                let sink = Arc::clone(&replies);
                link.discover_tokens(move |host, token| {
                    let (bytes, replies) = &mut *sink.lock().unwrap_or_else(PoisonError::into_inner);
                    *bytes += token.as_ref().map_or(0, String::len);
                    if *bytes > MAX_TOKEN_BYTES {
                        return Err(SinkFull);
                    }
                    replies.extend(token.map(|token| (host, token)));
                    Ok(())
                })
                .await?;
                let (_, replies) =
                    std::mem::take(&mut *replies.lock().unwrap_or_else(PoisonError::into_inner));
                for (host, token) in replies {
                    if let Ok(claims) = self.vault.verify_server_token(token).await
                        && claims.identity == host.as_str()
                        && let Some(credential) = ServerCredential::discovered(&claims.standard)
                    {
                        found.push((host, credential));
                    }
                }
            }
            Ok(found)
        })
    }
}
