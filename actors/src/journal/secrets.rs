//! Encrypts the secrets in the journal. [`Seal`] is the key type, which the module `snapshot` uses too. Each secret is
//! bound to one host's name, and can't be decrypted under another name.
//!
//! There are two kinds of secrets here. One is the input of the `configure` request, which must stay on disk as
//! long as its reply may be lost. The other is in the records of provider steps. Each record notes one event, such
//! as that a step was sent, and replaying the records gives the host's *ledger*, the state of all its steps.

use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use quartermaster_providers::steps::{Ledger, LedgerRecord};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

/// Length of the key, in bytes.
pub(super) const KEY_BYTES: usize = 32;

/// An AES-256-GCM key.
pub struct Seal(RandomizedNonceKey);

impl std::fmt::Debug for Seal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Seal(..)")
    }
}

impl Seal {
    /// Returns `None` if the key has the wrong length.
    pub fn new(key: &[u8]) -> Option<Self> {
        RandomizedNonceKey::new(&AES_256_GCM, key).ok().map(Self)
    }

    /// Creates a random key.
    pub(crate) fn make_key() -> Option<Zeroizing<Vec<u8>>> {
        let mut key = Zeroizing::new(vec![0; KEY_BYTES]);
        aws_lc_rs::rand::fill(&mut key).ok()?;
        Some(key)
    }

    /// Encrypts `secret` for this host. Returns the nonce followed by the ciphertext.
    pub fn encrypt(&self, host: &str, secret: &str) -> Option<Vec<u8>> {
        self.encrypt_bytes(host, secret.as_bytes())
    }

    pub(crate) fn encrypt_bytes(&self, host: &str, secret: &[u8]) -> Option<Vec<u8>> {
        let mut bytes = secret.to_vec();
        let nonce = self.0.seal_in_place_append_tag(Aad::from(host.as_bytes()), &mut bytes).ok()?;

        let mut sealed = nonce.as_ref().to_vec();
        sealed.append(&mut bytes);
        Some(sealed)
    }

    /// Decrypts a secret of this host. Returns `None` if it belongs to another host or was encrypted with
    /// another key.
    pub fn decrypt(&self, host: &str, sealed: &[u8]) -> Option<Zeroizing<String>> {
        let secret = self.decrypt_bytes(host, sealed)?;
        std::str::from_utf8(&secret).ok().map(|secret| Zeroizing::new(secret.to_owned()))
    }

    pub(crate) fn decrypt_bytes(&self, host: &str, sealed: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
        let (nonce, bytes) = sealed.split_at_checked(NONCE_LEN)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;

        let mut bytes = Zeroizing::new(bytes.to_vec());
        let length = self.0.open_in_place(nonce, Aad::from(host.as_bytes()), &mut bytes).ok()?.len();
        bytes.truncate(length);
        Some(bytes)
    }
}

/// The stored form of a record. Its secrets are encrypted, or omitted if there is no key.
#[derive(Debug, Serialize, Deserialize)]
struct StoredRecord {
    record: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    sealed: Option<String>,
}

/// Encodes a record. Without an encryption key, its secrets are omitted.
pub(super) fn encode_record(record: &LedgerRecord, host: &str, seal: Option<&Seal>) -> String {
    let (without_secrets, secret) = record.split();
    let sealed = secret.zip(seal).and_then(|(secret, seal)| seal.encrypt(host, &secret));

    let stored =
        StoredRecord { record: without_secrets, sealed: sealed.map(|sealed| STANDARD_NO_PAD.encode(sealed)) };
    // The type contains only two strings, so this can't fail.
    serde_json::to_string(&stored).unwrap_or_default()
}

/// Computes the ledger from these records. If a record can't be read, an operator must check its step.
pub(super) fn decode_ledger<'r>(
    texts: impl Iterator<Item = &'r String>,
    host: &str,
    seal: Option<&Seal>,
) -> Ledger {
    let mut ledger = Ledger::default();
    for (number, text) in (1..).zip(texts) {
        let stored: Option<StoredRecord> = serde_json::from_str(text).ok();
        if let Some(record) = stored.as_ref().and_then(|stored| decode(stored, host, seal)) {
            ledger.apply(&record);
            continue;
        }

        // The name of the step may still be readable, which helps the operator.
        let record = stored.and_then(|stored| serde_json::from_str::<serde_json::Value>(&stored.record).ok());
        let step = record.as_ref().and_then(|record| record.get("step")?.as_str().map(str::to_owned));
        let step = step.unwrap_or_else(|| format!("of record {number}"));
        tracing::error!(
            host,
            step,
            "the record of a provider step cannot be read; check by hand what the step did"
        );
        ledger.apply_unreadable(&step);
    }
    ledger
}

/// Decodes a record without its secrets; `None` if it can't be read.
pub(super) fn decode_without_secrets(text: &str) -> Option<LedgerRecord> {
    // Without a key nothing is decrypted, so the host's name doesn't matter.
    decode(&serde_json::from_str(text).ok()?, "", None)
}

/// Decodes a record; `None` if it is invalid.
fn decode(stored: &StoredRecord, host: &str, seal: Option<&Seal>) -> Option<LedgerRecord> {
    let sealed = stored.sealed.as_ref().and_then(|sealed| STANDARD_NO_PAD.decode(sealed).ok());
    let secret = sealed.zip(seal).and_then(|(sealed, seal)| seal.decrypt(host, &sealed));
    LedgerRecord::join(&stored.record, secret.as_ref().map(|secret| secret.as_str()))
}

#[cfg(test)]
mod tests {

    use quartermaster_kit::provider::{Members, Value};
    use quartermaster_proto::choria::identity::Identity;

    use super::super::HistoryLimits;
    use super::super::journal::{Journal, RowChange};
    use super::*;

    fn host() -> Identity {
        Identity::parse("web1.example.net").unwrap()
    }

    fn record() -> LedgerRecord {
        let attrs: Members = [("password".to_owned(), Value::from("hunter2"))].into();
        LedgerRecord::Began { run: "r".to_owned(), scope: Some(attrs) }
    }

    #[test]
    fn what_is_secret_is_sealed_for_its_host_or_left_out() {
        let key = Seal::new(&[7; 32]).unwrap();
        let text = encode_record(&record(), host().as_str(), Some(&key));
        assert!(!text.contains("hunter2") && !text.contains("password"), "{text}");
        let open = |text: &str, host: &str, key: Option<&Seal>| {
            decode(&serde_json::from_str(text).unwrap(), host, key)
        };
        assert_eq!(open(&text, host().as_str(), Some(&key)), Some(record()));
        let lost = Some(LedgerRecord::Began { run: "r".to_owned(), scope: None });
        assert_eq!(open(&text, "web2.example.net", Some(&key)), lost, "sealed for another host");
        assert_eq!(open(&text, host().as_str(), Seal::new(&[8; 32]).as_ref()), lost, "by another key");
        assert_eq!(open(&encode_record(&record(), host().as_str(), None), host().as_str(), Some(&key)), lost);
    }

    #[test]
    fn a_record_that_cannot_be_read_leaves_its_step_to_an_operator() {
        let sent = |step: &str| LedgerRecord::Sent {
            step: step.to_owned(),
            provider: "things".to_owned(),
            action: "make".to_owned(),
            key: format!("r/{step}"),
            attempt: 1,
            at_ms: 0,
            attrs: None,
        };
        let text = encode_record(&sent("a"), host().as_str(), None);
        let texts = [text.replace("sent", "sent_by_a_newer_version"), "{}".to_owned()];
        let ledger = decode_ledger(texts.iter(), host().as_str(), None);
        let left: Vec<_> =
            ledger.left().iter().map(|left| (left.step.clone(), left.asks_operator())).collect();
        assert_eq!(left, [("of record 2".to_owned(), true), ("a".to_owned(), true)]);
    }

    #[test]
    fn records_are_kept_in_their_order_and_go_when_all_is_over() {
        let mut journal = Journal::new(HistoryLimits::STANDARD);
        let mut again = Journal::new(HistoryLimits::STANDARD);
        for number in 0..12 {
            journal.add_step(host(), number.to_string());
        }
        for write in journal.take_writes() {
            again.restore(write).unwrap();
        }
        let expected: Vec<_> = (0..12).map(|number| number.to_string()).collect();
        assert!(again.steps[&host()].values().eq(&expected));
        assert_eq!(
            journal.all_rows().iter().filter(|write| matches!(write, RowChange::Step { .. })).count(),
            12
        );
        journal.drop_steps(&host());
        assert_eq!(journal.take_writes(), [RowChange::DropSteps { host: host(), entries: 12 }]);
        assert!(journal.steps.is_empty());
        journal.drop_steps(&host());
        assert_eq!(journal.take_writes(), []);
        journal.add_step(host(), "x".to_owned());
        journal.forget(&host());
        assert!(journal.take_writes().contains(&RowChange::DropSteps { host: host(), entries: 1 }));
    }
}
