//! The part of a record that is only stored under seal, because running servers may be able to read and write
//! shared records: what a helper, a provider or a server has said, and the steps with `once`.

use serde::{Deserialize, Serialize};

use super::away::Away;
use super::failure::{RecordFailure, RecordFailureKind};
use super::once::OnceSteps;
use super::record::{RecordPhase, ServerRecord};

#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PrivatePart {
    texts: ForeignTexts,
    /// Those in the record of its call.
    texts_of_call: ForeignTexts,
    once: Option<Box<OnceSteps>>,
}

#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct ForeignTexts {
    failure: Option<String>,
    refusal: Option<String>,
    put_back: Option<String>,
}

impl ServerRecord {
    pub fn owes_steps(&self) -> bool {
        self.once.as_ref().is_some_and(|once| !once.owed().is_empty())
    }

    pub const fn has_unreadable_debt(&self) -> bool {
        self.sealed.is_some() && self.sealed_debt.is_some()
    }

    /// Leaves what anybody may read. `None` if that is all.
    pub fn take_private(&mut self) -> Option<PrivatePart> {
        self.away = self.away.as_stored();
        let mut part =
            PrivatePart { texts: self.take_texts(), once: self.once.take(), ..PrivatePart::default() };
        if let Away::Reconfigured { call: Some(call) } = &mut self.away {
            part.texts_of_call = call.take_texts();
            call.sealed = None;
        }
        (part != PrivatePart::default()).then_some(part)
    }

    pub fn restore_private(&mut self, part: PrivatePart) {
        self.sealed = None;
        self.once = part.once;

        // Only the debts still hold if an instance without the key has provisioned the server since.
        if self.sealed_debt.take().is_some_and(|issued| issued != self.credential.issued) {
            return;
        }
        self.restore_texts(part.texts);
        if let Away::Reconfigured { call: Some(call) } = &mut self.away {
            call.restore_texts(part.texts_of_call);
        }
    }

    /// Puts our own sentences in their place, for instances that can't open the seal.
    fn take_texts(&mut self) -> ForeignTexts {
        let take = |text: Option<&mut String>, own: &str| {
            text.filter(|text| *text != own).map(|text| std::mem::replace(text, own.to_owned()))
        };
        let own_failure = match (self.phase(), self.failure_kind) {
            // These have no other words than ours.
            (RecordPhase::Lost, _) | (_, Some(RecordFailureKind::Retired)) => None,
            (_, Some(RecordFailureKind::Pending)) => Some(RecordFailure::pending("it was not admitted").text),
            (RecordPhase::Returned, _) => Some("it waits in provisioning mode".to_owned()),
            _ => Some("it could not be called back".to_owned()),
        };

        ForeignTexts {
            failure: own_failure.and_then(|own| take(self.failure.as_mut(), &own)),
            refusal: take(self.refusal.as_mut(), "it has refused its call"),
            put_back: take(
                self.put_back.as_mut().map(|put_back| &mut put_back.cause),
                "it got no usable reply",
            ),
        }
    }

    fn restore_texts(&mut self, texts: ForeignTexts) {
        let places = [
            self.failure.as_mut().zip(texts.failure),
            self.refusal.as_mut().zip(texts.refusal),
            self.put_back.as_mut().map(|put_back| &mut put_back.cause).zip(texts.put_back),
        ];
        for (place, text) in places.into_iter().flatten() {
            *place = text;
        }
    }
}
