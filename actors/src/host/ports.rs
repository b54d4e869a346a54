//! The traits through which a provisioning attempt uses the broker, the helper, the vault (which holds our signing
//! keys) and the claims of a cluster.
//!
//! The daemon passes the handles of the real actors in an `AttemptContext`, and tests pass fakes. An attempt reaches
//! these four only through the traits, so it never holds a signing key, and can be tested without a network.

use std::sync::Arc;
use std::time::Duration;

use quartermaster_common::clock::rfc3339;
use quartermaster_common::text::chain;
use quartermaster_kit::provider::Members;
use quartermaster_kit::time::{rounded, whole_ms};
use quartermaster_proto::choria::chain::ServerTokenOrder;
use quartermaster_proto::choria::identity::Identity;
use quartermaster_proto::choria::token::{ProvisioningClaims, TokenError};
use quartermaster_proto::choria::trust::ChainRefusal;
use quartermaster_proto::helper::{HelperInput, HelperReply};
use quartermaster_providers::provider::CallOutcome;
use quartermaster_providers::steps::{Boxed, StepReference};
use secrecy::SecretString;

use super::Commitment;
use crate::broker::{AgentCall, LinkError, LinkHandle};
use crate::helper::{FailedRun, HelperError, HelperHandle, HelperRun, RunHelper};
use crate::journal::HelperRecord;
use crate::model::reason::FailureReason;
use crate::model::{AttemptError, HelperDetails};
use crate::rules::{Rules, RulesError};
use crate::vault::{IssuedCertificate, SealedKey, VaultError, VaultHandle};

/// Reaches servers through the broker.
pub trait LinkPort: Send + Sync {
    /// Calls a server and returns the payload of its reply. Completes within the agent's timeout.
    fn call(&self, call: AgentCall) -> Boxed<Result<Vec<u8>, LinkError>>;
}

impl LinkPort for LinkHandle {
    fn call(&self, call: AgentCall) -> Boxed<Result<Vec<u8>, LinkError>> {
        let handle = self.clone();
        Box::pin(async move { Self::call(&handle, call).await.map(|answer| answer.payload) })
    }
}

/// Runs the helper or the rules.
pub trait HelperPort: Send + Sync {
    /// Runs the helper for a server, after waiting if too many runs are in progress.
    fn run(&self, identity: Identity, input: Vec<u8>) -> Boxed<HelperAnswer>;

    /// Like [`Self::run`], with an input that isn't encoded yet.
    fn run_on(&self, identity: Identity, input: HelperInput) -> Boxed<HelperAnswer> {
        self.run(identity, input.to_json())
    }

    /// Whether the built-in rules produce the configuration, and not a helper.
    ///
    /// Rules only parse the server's reply to Choria's action `inventory` if they read it, and accept any order of its
    /// fields.
    fn is_rules(&self) -> bool {
        false
    }

    /// Whether these are rules that refer to `machine`, the root with the machine's verified host key and labels. The
    /// attempt then has to verify that key first.
    fn reads_machine(&self) -> bool {
        false
    }

    /// What the rules may read when they run for this server. Empty for a helper.
    fn references(&self, _identity: &Identity) -> Vec<StepReference> {
        Vec::new()
    }

    /// Whether these are rules that configure this server without reading its facts.
    fn accepts_without_facts(&self, _input: HelperInput) -> Boxed<bool> {
        Box::pin(async { false })
    }

    /// Looks the server up in the operator's inventory. Returns the value `row`, to which provider steps can refer.
    fn look_up(&self, _input: HelperInput) -> Boxed<Result<Members, RulesError>> {
        Box::pin(async { Ok(Members::new()) })
    }
}

/// Result of a helper run.
#[derive(Debug)]
pub struct HelperAnswer {
    pub reply: Result<Box<HelperReply>, HelperFailure>,
    /// Details of the helper process; `None` if none was started.
    pub run: Option<HelperRecord>,
}

/// Why the helper returned no response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HelperFailure {
    /// The helper was not started, because this instance is paused.
    Paused,
    Failed(AttemptError),
}

impl HelperFailure {
    pub(super) fn of(error: &HelperError, has_rules: bool) -> Self {
        let last_line = error.stderr().last().cloned();
        let (ending, output) = match error {
            HelperError::Paused { .. } => return Self::Paused,
            HelperError::Exited { code, .. } => (format!("exited with status {code}"), last_line),
            HelperError::Killed { signal, .. } => (format!("was killed by signal {signal}"), last_line),
            HelperError::Silent { .. } => ("wrote no response".to_owned(), last_line),
            HelperError::Provider { source, .. } => ("returned no response".to_owned(), Some(chain(source))),
            // The last line of output predates the hang, and is shown with the attempt anyway.
            HelperError::TimedOut { after, .. } => {
                (format!("was stopped: it did not finish within {}", rounded(*after)), None)
            }
            _ => return Self::Failed(AttemptError::helper(has_rules, &chain(error))),
        };

        let details = HelperDetails { summary: format!("the helper {ending}"), output };
        Self::Failed(AttemptError::helper_with(has_rules, &chain(error), details))
    }
}

impl HelperPort for HelperHandle {
    fn is_rules(&self) -> bool {
        self.rules().is_some()
    }

    fn reads_machine(&self) -> bool {
        self.rules().is_some_and(Rules::refers_to_machine)
    }

    fn references(&self, identity: &Identity) -> Vec<StepReference> {
        self.rules().map_or_default(|rules| rules.references(identity))
    }

    fn accepts_without_facts(&self, input: HelperInput) -> Boxed<bool> {
        let handle = self.clone();
        Box::pin(async move {
            let Some(rules) = handle.rules() else { return false };
            rules.accepts_without_facts(&input).await
        })
    }

    fn look_up(&self, input: HelperInput) -> Boxed<Result<Members, RulesError>> {
        let handle = self.clone();
        Box::pin(async move {
            let Some(rules) = handle.rules() else { return Ok(Members::new()) };
            rules.row_variables(&input).await
        })
    }

    fn run(&self, identity: Identity, input: Vec<u8>) -> Boxed<HelperAnswer> {
        let handle = self.clone();
        Box::pin(async move {
            helper_answer(Self::run(&handle, RunHelper { identity, input }).await, handle.is_rules())
        })
    }

    fn run_on(&self, identity: Identity, input: HelperInput) -> Boxed<HelperAnswer> {
        let handle = self.clone();
        Box::pin(
            async move { helper_answer(Self::run_on(&handle, identity, input).await, handle.is_rules()) },
        )
    }
}

/// Converts the helper runner's result, and describes the run for the journal.
fn helper_answer(result: Result<HelperRun, FailedRun>, has_rules: bool) -> HelperAnswer {
    match result {
        Ok(run) => {
            let record = HelperRecord {
                // A provider keeps running after its response, and the rules are no process, so neither exits.
                exit: run.exited.then_some(0),
                ending: if run.exited { "exited with status 0" } else { "answered" }.to_owned(),
                took_ms: whole_ms(run.took),
                stderr: run.stderr_tail,
            };
            HelperAnswer { reply: Ok(Box::new(run.reply)), run: Some(record) }
        }
        Err(FailedRun { error, took }) => HelperAnswer {
            run: failed_run_record(&error, took),
            reply: Err(HelperFailure::of(&error, has_rules)),
        },
    }
}

/// Describes a failed helper run; `None` if no process was started.
fn failed_run_record(error: &HelperError, took: Duration) -> Option<HelperRecord> {
    let (exit, ending) = match error {
        HelperError::Paused { .. } | HelperError::QueueFull { .. } | HelperError::Down => return None,
        HelperError::Provider { source, .. } => match source.outcome {
            CallOutcome::NotSent => return None,
            CallOutcome::Failed => (None, format!("answered with the error {}", source.code())),
            CallOutcome::Unknown => (None, format!("did not answer: {}", source.code())),
        },
        HelperError::Exited { code, .. } => (Some(*code), format!("exited with status {code}")),
        HelperError::Killed { signal, .. } => (None, format!("killed by signal {signal}")),
        HelperError::TimedOut { after, .. } => (None, format!("stopped after {}", rounded(*after))),
        HelperError::TooMuchOutput { .. } => (None, "stopped: too much output".to_owned()),
        HelperError::Silent { .. } => (Some(0), "exited with status 0 without output".to_owned()),
        HelperError::Reply { .. } => (Some(0), "exited with status 0 and an invalid response".to_owned()),
        HelperError::Rules(_) => (None, "produced no result".to_owned()),
        HelperError::Start { .. } => (None, "could not be started".to_owned()),
        // We have lost track of the run.
        HelperError::Follow { .. } | HelperError::Lost => (None, "ended with an unknown result".to_owned()),
    };

    Some(HelperRecord { exit, ending, took_ms: whole_ms(took), stderr: error.stderr().to_vec() })
}

/// Why the vault has not accepted a provisioning token.
fn token_refusal(error: VaultError) -> AttemptError {
    let (reason, message) = match error {
        VaultError::Verify(TokenError::Expired { at, now }) => {
            (FailureReason::ExpiredJwt, format!("expired {}, and now is {}", rfc3339(at), rfc3339(now)))
        }
        VaultError::Verify(why) => (FailureReason::InvalidJwt, chain(&why)),
        // Our own key is unusable or the vault has failed, which says nothing about the server's token.
        other => (FailureReason::Signing, chain(&other)),
    };
    AttemptError::Token { reason, message }
}

#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error("{}", chain(.0))]
    Signing(VaultError),
    #[error("the broker would refuse the certificate: {0}")]
    Refused(ChainRefusal),
}

/// Does the work that needs the deployment's keys, so that an attempt never holds them.
pub trait VaultPort: Send + Sync {
    /// Verifies a server's provisioning token.
    fn verify_token(&self, jwt: String) -> Boxed<Result<Box<ProvisioningClaims>, AttemptError>>;

    /// Signs a server's token. `until` limits its expiry, in Unix seconds.
    fn sign_token(
        &self,
        order: ServerTokenOrder,
        until: Option<i64>,
    ) -> Boxed<Result<SecretString, VaultError>>;

    /// Signs a certificate for the key in `csr`. `until` limits its expiry, in Unix seconds.
    fn sign_certificate(
        &self,
        name: Identity,
        csr: String,
        until: Option<i64>,
    ) -> Boxed<Result<IssuedCertificate, CertificateError>>;

    /// Encrypts a private key, so that only the server can read it.
    /// `host_public` is the server's public key for the Diffie-Hellman exchange, in hexadecimal.
    fn seal(&self, pem: SecretString, host_public: String) -> Boxed<Result<SealedKey, VaultError>>;
}

impl VaultPort for VaultHandle {
    fn verify_token(&self, jwt: String) -> Boxed<Result<Box<ProvisioningClaims>, AttemptError>> {
        let handle = self.clone();
        Box::pin(async move { handle.verify_provisioning(jwt).await.map(Box::new).map_err(token_refusal) })
    }

    fn sign_token(
        &self,
        order: ServerTokenOrder,
        until: Option<i64>,
    ) -> Boxed<Result<SecretString, VaultError>> {
        let handle = self.clone();
        Box::pin(async move {
            match until {
                Some(until) => handle.issue_token_until(order, until).await,
                None => handle.issue_server_token(order).await,
            }
        })
    }

    fn sign_certificate(
        &self,
        name: Identity,
        csr: String,
        until: Option<i64>,
    ) -> Boxed<Result<IssuedCertificate, CertificateError>> {
        let handle = self.clone();
        Box::pin(async move {
            let signed =
                handle.certify_or_refuse(name, csr, until).await.map_err(CertificateError::Signing)?;
            signed.map_err(CertificateError::Refused)
        })
    }

    fn seal(&self, pem: SecretString, host_public: String) -> Boxed<Result<SealedKey, VaultError>> {
        let handle = self.clone();
        Box::pin(async move { handle.seal_private_key(pem, host_public).await })
    }
}

/// What other instances may do with a server after its attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClaimEnd {
    /// Other instances must leave the server alone: it is provisioned, or does not need to be.
    Done,
    /// Other instances must wait, because this instance will retry soon.
    Again,
    /// Other instances may claim the server, which was not changed.
    Untouched,
}

/// A claim on one server, which stops other instances from working on it.
pub trait ClaimedHost: Send + Sync {
    /// True while no other instance can claim the server: the claim has not expired, and is not known to be lost.
    fn holds(&self) -> bool;
    /// True if the claim may have expired. Then this instance must not even finish what it started.
    fn has_expired(&self) -> bool;
    /// Checks the claim with the broker before the server is changed. Returns false if it is lost.
    fn confirm(&self) -> Boxed<bool>;
    /// Releases the claim.
    fn end(&self, how: ClaimEnd);
}

/// Claims servers in a cluster whose instances share the work.
pub trait ClaimPort: Send + Sync {
    /// Claims a server. Returns `None` if another instance has claimed it. Waits while claims can't be made.
    /// `resumed` is true if the journal knows how far an earlier run of this instance got; a claim left by
    /// that run is then taken over at once. The claim tells other instances of the `commitment`: whether the
    /// server may be configured already.
    fn take(
        &self,
        identity: Identity,
        resumed: bool,
        commitment: Commitment,
    ) -> Boxed<Option<Arc<dyn ClaimedHost>>>;

    /// Keeps this instance from taking over the selected servers until they are discovered again.
    fn forget(&self, _select: &dyn Fn(&Identity) -> bool) {}
}
