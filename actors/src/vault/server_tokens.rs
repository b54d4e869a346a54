//! Verifies and caches the tokens that running servers present in a fleet scan, which learns their expiry from them.
//!
//! A server presents the same token in every scan for weeks, and verifying its chain of signatures costs more than
//! the rest of the scan. Caching is safe because a token is verified as of the time when it was issued, so the result
//! only depends on the name, the token and `jwt_verify_cert`. An expired token therefore passes, and callers compare
//! its expiry with the current time.

use std::collections::HashMap;
use std::sync::Arc;

use aws_lc_rs::digest::{Context, SHA256};
use parking_lot::Mutex;
use quartermaster_kit::time::WallClock;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::token::{VerifyKey, parse_server, verify_server};

use crate::digest::short_digest;

/// Maximum number of remembered tokens, at about 100 bytes each. Further ones are verified each time.
const MAX_TOKENS: usize = 500_000;

/// A token is forgotten if no server has shown it for this many seconds. Scans are at most an hour apart.
const KEEP_SECONDS: u64 = 3 * 3600;

/// A server's name, and the token that has signed its reply.
pub(crate) type PresentedToken = (Identity, Option<String>);

/// A valid token. Times are Unix seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct VerifiedServerToken {
    /// The short digest of its text.
    pub id: u64,
    pub issued: i64,
    /// Its own expiry, or that of its chain issuer if that is earlier. It may be in the past.
    pub expires: Option<i64>,
}

#[derive(Default)]
pub(super) struct ServerTokenCache(Mutex<KnownTokens>);

#[derive(Default)]
struct KnownTokens {
    /// The key with which all of them were verified.
    key: Option<Arc<VerifyKey>>,
    /// By the digest of name and token. Each has the time at which it was last shown.
    tokens: HashMap<[u8; 32], (VerifiedServerToken, i64)>,
    pruned_at: i64,
}

impl ServerTokenCache {
    /// Returns one result for each token: `None` unless it is valid, and was issued to the server that shows it.
    pub(super) fn verify(
        &self,
        shown: &[PresentedToken],
        key: &Arc<VerifyKey>,
        now: WallClock,
    ) -> Vec<Option<VerifiedServerToken>> {
        let known = &mut *self.0.lock();
        known.prune(key, now.seconds());

        let verify =
            |(host, token): &PresentedToken| known.verify(host, token.as_deref()?, key, now.seconds());
        shown.iter().map(verify).collect()
    }
}

impl KnownTokens {
    /// Forgets all tokens if the key has changed, and now and then those that are no longer in use.
    fn prune(&mut self, key: &Arc<VerifyKey>, now: i64) {
        if self.key.as_ref() != Some(key) {
            *self = Self { key: Some(Arc::clone(key)), tokens: HashMap::new(), pruned_at: now };
        }

        if now.abs_diff(self.pruned_at) > KEEP_SECONDS {
            self.tokens.retain(|_, (_, last_presented_at)| now.abs_diff(*last_presented_at) <= KEEP_SECONDS);
            self.pruned_at = now;
        }
    }

    fn verify(
        &mut self,
        host: &Identity,
        jwt: &str,
        key: &VerifyKey,
        now: i64,
    ) -> Option<VerifiedServerToken> {
        let digest = digest_of(host, jwt)?;
        if let Some((token, last_presented_at)) = self.tokens.get_mut(&digest) {
            *last_presented_at = now;
            return Some(*token);
        }

        let token = verify_signatures(host, jwt, key)?;
        if self.tokens.len() < MAX_TOKENS {
            self.tokens.insert(digest, (token, now));
        }
        Some(token)
    }
}

fn digest_of(host: &Identity, jwt: &str) -> Option<[u8; 32]> {
    let mut digest = Context::new(&SHA256);
    // A name contains no space.
    for part in [host.as_str(), " ", jwt] {
        digest.update(part.as_bytes());
    }
    digest.finish().as_ref().try_into().ok()
}

/// An expired token passes. The result is used to learn the dates of a running server's credentials, not to let
/// anybody in.
fn verify_signatures(host: &Identity, jwt: &str, key: &VerifyKey) -> Option<VerifiedServerToken> {
    let issued = parse_server(jwt).ok()?.standard.iat?;
    let claims = verify_server(jwt, key, WallClock::from_seconds(issued)).ok()?;

    let expires = claims.standard.exp.into_iter().chain(claims.standard.issexp).min();
    let token = VerifiedServerToken { id: short_digest(jwt.as_bytes()), issued, expires };
    (claims.identity == host.as_str()).then_some(token)
}

#[cfg(test)]
mod tests {
    use quartermaster_proto::choria::chain::{ServerTokenOrder, TokenIssuer, issue_server_token};
    use quartermaster_proto::choria::sign::SigningKey;
    use secrecy::ExposeSecret as _;

    use super::*;

    const ISSUED: i64 = 1_795_976_602;
    const DAY: i64 = 86_400;

    fn trusted(seed: u8) -> Arc<VerifyKey> {
        Arc::new(VerifyKey::Ed25519(SigningKey::from_seed(&[seed; 32]).ed25519_public().unwrap()))
    }

    /// The token of web1, signed with the key 1 and valid for a day, as shown by this server.
    fn shown_by(name: &str) -> [PresentedToken; 1] {
        let order = ServerTokenOrder {
            identity: "web1".to_owned(),
            public_key: "ab".repeat(32),
            collectives: vec!["choria".to_owned()],
            ou: String::new(),
            permissions: None,
            pub_subjects: Vec::new(),
            exp: None,
        };
        let issuer = TokenIssuer::new(Arc::new(SigningKey::from_seed(&[1; 32])), None).unwrap();
        let token = issue_server_token(&order, &issuer, DAY, at(0), [0; 16]).unwrap();
        [(Identity::parse(name).unwrap(), Some(token.jwt.expose_secret().to_owned()))]
    }

    fn at(seconds: i64) -> WallClock {
        WallClock::from_seconds(ISSUED + seconds)
    }

    #[test]
    fn known_token_is_not_verified_again_and_keeps_its_expiry() {
        let cache = ServerTokenCache::default();
        let token = cache.verify(&shown_by("web1"), &trusted(1), at(2 * DAY))[0].unwrap();
        assert_eq!((token.issued, token.expires), (ISSUED, Some(ISSUED + DAY)));

        // Only the cache can return this ID.
        cache.0.lock().tokens.values_mut().next().unwrap().0.id = 7;
        let again = cache.verify(&shown_by("web1"), &trusted(1), at(2 * DAY + 600));
        assert_eq!(again, [Some(VerifiedServerToken { id: 7, ..token })]);

        cache.verify(&[], &trusted(1), at(3 * DAY));
        assert!(cache.0.lock().tokens.is_empty());
    }

    #[test]
    fn known_token_is_refused_for_another_name_or_key() {
        let cache = ServerTokenCache::default();
        assert!(cache.verify(&shown_by("web1"), &trusted(1), at(0))[0].is_some());
        assert_eq!(cache.verify(&shown_by("web2"), &trusted(1), at(0)), [None]);
        assert_eq!(cache.verify(&shown_by("web1"), &trusted(2), at(0)), [None]);
    }
}
