//! The sessions of logged-in users, kept in memory. The caller supplies the time.

use std::time::{Duration, Instant};

use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;

/// Maximum number of sessions. A new one replaces the one unused for longest.
// limit: an HTTP request: {} sessions at once
pub(super) const MAX_SESSIONS: usize = 64;
/// A session expires after being unused for this long.
pub(super) const IDLE_LIMIT: Duration = Duration::from_mins(30);
/// A session expires after this time even if it is used.
pub(super) const AGE_LIMIT: Duration = Duration::from_hours(12);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Permission {
    Read,
    Admin,
}

/// The SHA-256 digest of a secret, for comparison in constant time.
#[derive(Clone, Copy)]
pub(super) struct SecretDigest([u8; 32]);

impl SecretDigest {
    pub(super) fn of(secret: &[u8]) -> Self {
        Self(Sha256::digest(secret).into())
    }

    /// Compares in constant time.
    pub(crate) fn equals(&self, other: &Self) -> bool {
        self.0.ct_eq(&other.0).into()
    }
}

#[derive(Clone)]
pub(super) struct LoginSession {
    /// Digest of the ID in the cookie.
    pub id: SecretDigest,
    /// The CSRF token in the session's forms.
    pub csrf: String,
    /// The name that the user entered.
    pub who: String,
    pub permission: Permission,
    /// Digest of the token used for the login. The session ends when that token is replaced.
    token_digest: SecretDigest,
    created: Instant,
    used: Instant,
}

#[derive(Default)]
pub(super) struct Sessions {
    list: Vec<LoginSession>,
}

impl Sessions {
    /// Starts a session. `id` and `csrf` are random texts for the cookie and the forms.
    pub(super) fn open(
        &mut self,
        id: &str,
        csrf: String,
        who: &str,
        permission: Permission,
        token_digest: SecretDigest,
        now: Instant,
    ) {
        self.expire(now);
        if self.list.len() >= MAX_SESSIONS {
            let oldest = self.list.iter().enumerate().min_by_key(|(_, session)| session.used);
            if let Some((index, _)) = oldest {
                self.list.swap_remove(index);
            }
        }

        let id = SecretDigest::of(id.as_bytes());
        let who = who.to_owned();
        self.list.push(LoginSession { id, csrf, who, permission, token_digest, created: now, used: now });
    }

    /// Finds a valid session. With `extends_session`, its idle time starts again.
    pub(super) fn find(
        &mut self,
        id: &str,
        now: Instant,
        extends_session: bool,
        current_token_digest: impl Fn(Permission) -> Option<SecretDigest>,
    ) -> Option<LoginSession> {
        self.expire(now);

        let id = SecretDigest::of(id.as_bytes());
        let index = self.list.iter().position(|session| session.id.equals(&id))?;
        let session = self.list.get_mut(index)?;

        let has_current_token =
            current_token_digest(session.permission).is_some_and(|token| token.equals(&session.token_digest));
        if !has_current_token {
            self.list.swap_remove(index);
            return None;
        }

        if extends_session {
            session.used = now;
        }
        Some(session.clone())
    }

    pub(super) fn close(&mut self, id: &str) {
        let id = SecretDigest::of(id.as_bytes());
        self.list.retain(|session| !session.id.equals(&id));
    }

    fn expire(&mut self, now: Instant) {
        self.list.retain(|session| {
            now.saturating_duration_since(session.used) < IDLE_LIMIT
                && now.saturating_duration_since(session.created) < AGE_LIMIT
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_mins(1);

    const TOKEN: &[u8] = b"token";

    fn open(sessions: &mut Sessions, id: &str, now: Instant) {
        sessions.open(id, "form".to_owned(), "kim", Permission::Admin, SecretDigest::of(TOKEN), now);
    }

    fn find(sessions: &mut Sessions, id: &str, now: Instant) -> bool {
        sessions.find(id, now, true, |_| Some(SecretDigest::of(TOKEN))).is_some()
    }

    #[test]
    fn a_session_is_found_by_its_id_alone_until_it_is_closed() {
        let (mut sessions, now) = (Sessions::default(), Instant::now());
        open(&mut sessions, "one", now);
        open(&mut sessions, "two", now);
        assert!(find(&mut sessions, "one", now) && !find(&mut sessions, "three", now));
        sessions.close("one");
        assert!(!find(&mut sessions, "one", now) && find(&mut sessions, "two", now));
    }

    #[test]
    fn an_unused_session_ends_and_a_used_one_lasts_half_a_day() {
        let (mut sessions, now) = (Sessions::default(), Instant::now());
        open(&mut sessions, "idle", now);
        let seen = sessions.find("idle", now + MINUTE, false, |_| Some(SecretDigest::of(TOKEN)));
        assert!(seen.is_some(), "a page that goes on by itself finds it");
        assert!(!find(&mut sessions, "idle", now + IDLE_LIMIT), "and does not keep it alive");
        open(&mut sessions, "busy", now);
        let mut at = now;
        while at + MINUTE < now + AGE_LIMIT {
            at += MINUTE;
            assert!(find(&mut sessions, "busy", at));
        }
        assert!(!find(&mut sessions, "busy", at + MINUTE));
    }

    #[test]
    fn a_replaced_token_ends_the_sessions_it_opened() {
        let (mut sessions, now) = (Sessions::default(), Instant::now());
        open(&mut sessions, "one", now);
        assert!(sessions.find("one", now, true, |_| Some(SecretDigest::of(b"new"))).is_none());
        assert!(!find(&mut sessions, "one", now), "it does not come back with the old token");
        open(&mut sessions, "two", now);
        assert!(sessions.find("two", now, true, |_| None).is_none());
    }

    #[test]
    fn the_session_unused_for_longest_gives_way() {
        let (mut sessions, now) = (Sessions::default(), Instant::now());
        for n in 0..MAX_SESSIONS {
            open(&mut sessions, &n.to_string(), now);
        }
        assert!(find(&mut sessions, "0", now + MINUTE));
        open(&mut sessions, "new", now + MINUTE * 2);
        assert_eq!(sessions.list.len(), MAX_SESSIONS);
        assert!(find(&mut sessions, "0", now + MINUTE * 2) && find(&mut sessions, "new", now + MINUTE * 2));
    }
}
