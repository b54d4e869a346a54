//! Splits a server's record into a public part, and a private part that is only stored encrypted. `store/seal.rs`
//! does the encryption when it writes and reads records.
//!
//! Running servers may be able to read and write the records that a cluster shares. So the steps with `once`, and all
//! texts from a helper, a provider or a server, go into the [`PrivatePart`]. The public part gets fixed sentences in
//! place of those texts, for instances that can't decrypt them. The encryption is authenticated, so the private part
//! also has the failure limit of an operator's request, which must not be forged.

use serde::{Deserialize, Serialize};

use super::failure::{RecordFailure, RecordFailureKind};
use super::once::OnceSteps;
use super::out_of_service::OutOfService;
use super::record::{RecordPhase, ReprovisionRequest, ServerRecord};
use crate::servers::time::UnixMillis;

#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PrivatePart {
    texts: ForeignTexts,
    /// The texts of the nested record `reprovision`, which is kept for a rollback.
    #[serde(rename = "texts_of_call")]
    texts_of_request: ForeignTexts,
    /// Which provider steps with `once` are done, and which are outstanding.
    once: Option<Box<OnceSteps>>,
    /// `--max-failures` of an operator's request, and the time that identifies the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    max_failures: Option<(UnixMillis, usize)>,
}

/// The fields of a record that may quote a helper, a provider or a server.
#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct ForeignTexts {
    /// Why the server is out of service, or its last reprovision request failed.
    failure: Option<String>,
    /// The server's refusal of a reprovision request.
    refusal: Option<String>,
    /// The cause of a rollback.
    #[serde(rename = "put_back")]
    rollback: Option<String>,
}

impl ServerRecord {
    pub(crate) fn has_outstanding_steps(&self) -> bool {
        self.once.as_ref().is_some_and(|once| !once.outstanding().is_empty())
    }

    /// Whether the record has an outstanding step in a private part that this instance can't decrypt.
    pub(crate) const fn has_unreadable_steps(&self) -> bool {
        self.sealed.is_some() && self.outstanding_step_sealed_at.is_some()
    }

    /// Removes and returns the private part, and leaves what anybody may read. `None` if nothing is private.
    pub(crate) fn take_private(&mut self) -> Option<PrivatePart> {
        // In memory, several variants of `out_of_service` have a nested record. In storage, only `Reconfigured` has
        // one.
        self.out_of_service = self.out_of_service.as_stored();
        let mut part =
            PrivatePart { texts: self.take_texts(), once: self.once.take(), ..PrivatePart::default() };
        part.max_failures = self.requests().find_map(|request| Some((request.at, request.max_failures?)));
        if let OutOfService::Reconfigured { reprovision: Some(reprovision) } = &mut self.out_of_service {
            part.texts_of_request = reprovision.take_texts();
            reprovision.sealed = None;
        }
        (part != PrivatePart::default()).then_some(part)
    }

    /// Merges a decrypted private part back into the record.
    pub(crate) fn restore_private(&mut self, part: PrivatePart) {
        self.sealed = None;
        self.once = part.once;
        if let Some((at, limit)) = part.max_failures {
            for request in self.requests().filter(|request| request.at == at) {
                request.max_failures = Some(limit);
            }
        }

        // If the issue time has changed, an instance without the key has provisioned the server since, and has kept the
        // ciphertext for the sake of its steps. Those still apply, but the texts are outdated.
        if self.outstanding_step_sealed_at.take().is_some_and(|issued| issued != self.credential.issued) {
            return;
        }
        self.restore_texts(part.texts);
        if let OutOfService::Reconfigured { reprovision: Some(reprovision) } = &mut self.out_of_service {
            reprovision.restore_texts(part.texts_of_request);
        }
    }

    /// The operator's request in this record, and in the nested record `reprovision`.
    fn requests(&mut self) -> impl Iterator<Item = &mut ReprovisionRequest> {
        let nested = match &mut self.out_of_service {
            OutOfService::Reconfigured { reprovision: Some(reprovision) } => reprovision.request.as_mut(),
            _ => None,
        };
        self.request.iter_mut().chain(nested)
    }

    /// Removes and returns the private texts, and leaves fixed sentences for instances that can't decrypt them.
    fn take_texts(&mut self) -> ForeignTexts {
        let take = |text: Option<&mut String>, fixed: &str| {
            text.filter(|text| *text != fixed).map(|text| std::mem::replace(text, fixed.to_owned()))
        };
        let fixed_failure = match (self.phase(), self.failure_kind) {
            // These texts never quote anybody else.
            (RecordPhase::Lost, _) | (_, Some(RecordFailureKind::Retired)) => None,
            (_, Some(RecordFailureKind::Pending)) => Some(RecordFailure::pending("it was not admitted").text),
            (RecordPhase::Returned, _) => Some("it waits in provisioning mode".to_owned()),
            _ => Some("it could not be called back".to_owned()),
        };

        ForeignTexts {
            failure: fixed_failure.and_then(|fixed| take(self.failure.as_mut(), &fixed)),
            refusal: take(self.refusal.as_mut(), "it has refused its call"),
            rollback: take(
                self.rollback.as_mut().map(|rollback| &mut rollback.cause),
                "it got no usable reply",
            ),
        }
    }

    fn restore_texts(&mut self, texts: ForeignTexts) {
        let places = [
            self.failure.as_mut().zip(texts.failure),
            self.refusal.as_mut().zip(texts.refusal),
            self.rollback.as_mut().map(|rollback| &mut rollback.cause).zip(texts.rollback),
        ];
        for (place, text) in places.into_iter().flatten() {
            *place = text;
        }
    }
}
