//! Separates a server's facts from its snapshot, so that instances need not keep the facts of a whole fleet in memory.
//! `SnapshotKeys` calls this module when it encrypts and decrypts a snapshot.
//!
//! The facts are encrypted with a random key that only their snapshot contains. They can therefore be decrypted
//! with that snapshot and no other, and need no new encryption when the key of the snapshots changes.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::envelope::wipe;
use quartermaster_proto::choria::token::parse_provisioning;
use zeroize::Zeroizing;

use super::compression::{deflate, inflate};
use super::keys::{MAX_SEALED, encoded_size, seal_as_one_value};
use super::{SealedSnapshot, ServerSnapshot};
use crate::journal::Seal;

/// The limits [`MAX_SEALED`] and `MAX_UNCOMPRESSED`, as operators read them. 48 KiB of Base64 hold 36 KiB.
pub(crate) const FACTS_LIMIT: &str = "the limit for one server (36 KiB compressed, 1 MiB uncompressed)";
/// The associated data of the encryption. It needs no server name, because each key encrypts only one value.
const LABEL: &str = "facts";

/// Compressed and encrypted facts. An empty value says that the server has none, and deletes the stored ones.
pub(crate) type SealedFacts = Arc<[u8]>;

/// The Choria setting that lists the fact files of a running server.
const FACT_FILES: &str = "plugin.yaml";

/// The items of a list of paths. Windows has semicolons.
fn paths(list: &str) -> impl Iterator<Item = &str> {
    list.split([':', ';']).map(str::trim).filter(|path| !path.is_empty())
}

impl ServerSnapshot {
    /// Whether the running server may read a fact file that it doesn't read in provisioning mode, where Choria only
    /// uses those in provisioning.jwt. Its current facts then don't predict what provisioning will see.
    pub(crate) fn may_read_other_fact_files(&self) -> bool {
        let Some(configured) = self.sent.setting(FACT_FILES) else {
            // A long value is only kept as a digest.
            return self.sent.has_setting(FACT_FILES);
        };

        let in_token =
            parse_provisioning(&self.provisioning_jwt).map_or_default(|claims| claims.facts_files.clone());
        paths(configured).any(|file| !paths(&in_token).any(|known| known == file))
    }

    /// Whether these facts are the ones that were separated from this snapshot.
    pub(crate) fn owns(&self, facts: &[u8]) -> bool {
        self.decrypt_facts(facts).map(wipe).is_some()
    }

    /// Whether the facts are stored separately, and have not been added to this snapshot.
    pub(crate) const fn has_separate_facts(&self) -> bool {
        self.facts_key.is_some()
    }

    /// Adds the separate facts, unless they belong to another snapshot.
    pub(super) fn add_facts(&mut self, facts: &[u8]) {
        let Some(compressed) = self.decrypt_facts(facts) else { return };

        let text = inflate(&compressed).map(|mut text| String::from_utf8(std::mem::take(&mut text)));
        wipe(compressed);
        if let Some(Ok(inventory)) = text {
            self.input.inventory = inventory;
            self.forget_facts_key();
        }
    }

    fn decrypt_facts(&self, facts: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
        let key = Zeroizing::new(STANDARD_NO_PAD.decode(self.facts_key.as_ref()?).ok()?);
        Seal::new(&key)?.decrypt_bytes(LABEL, facts)
    }

    /// Moves the facts out of the snapshot. `None` if they are too large; the snapshot loses them in that case too.
    fn separate_facts(&mut self) -> Option<SealedFacts> {
        let compressed = deflate(self.input.inventory.as_bytes());
        self.drop_facts();

        let key = Seal::make_key()?;
        let sealed = Seal::new(&key)?.encrypt_bytes(LABEL, &compressed?)?;
        self.facts_key = Some(STANDARD_NO_PAD.encode(&key));
        Some(sealed.into())
    }

    fn forget_facts_key(&mut self) {
        drop(self.facts_key.take().map(Zeroizing::new));
    }
}

/// Encrypts the snapshot and its facts separately, and attaches the facts to the result. Both must fit into the
/// server's record together, because the record contains the facts during a renewal.
///
/// Facts that don't fit are dropped, and the snapshot notes that in `has_oversized_facts`. Attached facts only
/// accompany the result to the place that stores them.
pub(super) fn seal_apart(
    key: &Seal,
    host: &Identity,
    snapshot: &mut ServerSnapshot,
) -> Option<SealedSnapshot> {
    // The facts that the snapshot refers to are stored already.
    if snapshot.has_separate_facts() {
        return seal_as_one_value(key, host, snapshot);
    }

    if snapshot.has_facts() {
        if let Some(facts) = snapshot.separate_facts() {
            let fits = |sealed: &SealedSnapshot| sealed.size() + encoded_size(&facts) <= MAX_SEALED;
            let mut sealed = seal_as_one_value(key, host, snapshot).filter(fits);
            // Preflight checks need the facts, whereas the texts of policies are only displayed.
            if sealed.is_none() && snapshot.sent.drop_policy_texts() {
                sealed = seal_as_one_value(key, host, snapshot).filter(fits);
            }
            if let Some(sealed) = sealed {
                return Some(sealed.with_facts(Some(facts)));
            }
        }
        snapshot.forget_facts_key();
        snapshot.has_oversized_facts = true;
    }
    // There are no facts to store, so the empty value deletes those of an earlier snapshot.
    Some(seal_as_one_value(key, host, snapshot)?.with_facts(Some(SealedFacts::default())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::SnapshotKeys;

    fn seal(keys: &SnapshotKeys, inventory: &str) -> (SealedSnapshot, SealedFacts) {
        let mut snapshot = ServerSnapshot::default();
        inventory.clone_into(&mut snapshot.input.inventory);
        let mut sealed = keys.seal_apart(&web1(), &mut snapshot).unwrap();
        let facts = sealed.take_facts().unwrap();
        (sealed, facts)
    }

    fn web1() -> Identity {
        Identity::parse("web1").unwrap()
    }

    #[test]
    fn facts_open_only_with_their_own_snapshot() {
        let keys = SnapshotKeys::new(Vec::new(), None, false);
        let (sealed, facts) = seal(&keys, "rack 17");
        let (_, earlier) = seal(&keys, "rack 17");
        let inventory = |facts: Option<SealedFacts>| {
            keys.open(&web1(), &sealed.clone().with_facts(facts)).unwrap().input.inventory.clone()
        };

        assert_eq!(inventory(Some(Arc::clone(&facts))), "rack 17");
        for other in [None, Some(earlier), Some(facts[1..].into()), Some(SealedFacts::default())] {
            assert_eq!(inventory(other), "");
        }
    }

    #[test]
    fn oversized_facts_are_noted_and_delete_the_stored_ones() {
        let keys = SnapshotKeys::new(Vec::new(), None, false);
        let random = |count| (0..count).map(|_| uuid::Uuid::new_v4().to_string()).collect::<String>();

        for (inventory, fits) in [(random(1000), true), (random(2500), false), ("x".repeat(2 << 20), false)] {
            let (sealed, facts) = seal(&keys, &inventory);
            let opened = keys.open(&web1(), &sealed).unwrap();

            assert!(sealed.size() < 500);
            assert_eq!(
                [!facts.is_empty(), opened.has_separate_facts(), !opened.has_oversized_facts],
                [fits; 3]
            );
        }
    }
}
