//! Finds the provisioning token that a server accepts, while a token rotation leaves the deployment with two. The
//! token is a shared secret in the server's provisioning.jwt (the claim `cht`), and authorizes our requests.
//!
//! Choria reads the token when it starts, and its provisioning.jwt may have been replaced at any time, so no record
//! can tell which token it expects. Each request in `requests.rs` that needs the token therefore tries the other one
//! if the first is refused.

use quartermaster_proto::choria::agents::ActionOutput;
use quartermaster_proto::choria::token::ProvisioningClaims;
use secrecy::ExposeSecret as _;
use zeroize::Zeroizing;

use super::Resume;
use super::attempt::{Attempt, AttemptStop};
use crate::model::{AttemptError, CallFailure, RemoteAction, Step};

impl Attempt {
    /// The token to send next. The previous one comes first, because Choria logs each token that it refuses,
    /// and the new one must stay out of those logs.
    pub(super) fn token(&self) -> &str {
        let settings = &self.context.settings;
        match settings.previous() {
            Some(previous) if !self.server.refuses_previous_token => previous,
            _ => settings.token.expose_secret(),
        }
    }

    /// Like [`Self::call`], but tries the other provisioning token if the server refuses one.
    ///
    /// `input` builds the request with `token()`, and is called again for the second try.
    pub(super) async fn call_with_token<T: ActionOutput>(
        &mut self,
        action: RemoteAction,
        input: impl Fn(&Self) -> Zeroizing<String> + Send,
        resume_from: Option<Resume>,
    ) -> Result<T, AttemptStop> {
        if self.context.settings.previous().is_some() {
            let request = input(self);
            match self.call(action, &request, resume_from.clone()).await {
                Err(AttemptStop::Failed(AttemptError::Call { kind: CallFailure::WrongToken, .. })) => {}
                result => return result,
            }
            // Switch to the other token, in either direction. The attempt's later requests begin with that token.
            self.server.refuses_previous_token = !self.server.refuses_previous_token;
        }

        let request = input(self);
        self.call(action, &request, resume_from).await
    }

    /// With `jwt_verify_token`, refuses a provisioning.jwt that has none of our tokens.
    ///
    /// After a rotation, this check keeps a machine with the old provisioning.jwt from getting credentials. Brokers
    /// accept every provisioning.jwt that was ever signed, and a hostile machine can accept any token that we send.
    pub(super) fn check_token(&self, claims: &ProvisioningClaims) -> Result<(), AttemptError> {
        let settings = &self.context.settings;
        if !settings.jwt_verify_token || settings.knows_token(&claims.token) {
            return Ok(());
        }

        Err(AttemptError::Call {
            step: Step::Jwt,
            tries: 1,
            reason: "the token in the server's provisioning.jwt matches neither `token` nor `previous_token`"
                .to_owned(),
            kind: CallFailure::WrongToken,
            refusal: None,
        })
    }
}
