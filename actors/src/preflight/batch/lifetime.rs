//! Finds the servers whose credentials last longer than the configuration now allows. Choria can't revoke credentials,
//! so a shorter validity only takes effect when a server is reprovisioned, and until then the server is outdated.
//!
//! Only a limit that is known to apply is used. A helper may sign certificates and set a token's expiry itself.

use std::time::Duration;

use quartermaster_kit::time::rounded;
use quartermaster_proto::choria::chain::MIN_VALIDITY;

use super::{CheckedServer, PreflightBatch};
use crate::model::PartChange;
use crate::preflight::forecast::port::CredentialTerm;

/// A CA's clock may be ahead of ours by this much, but at most by a tenth of the validity.
const MAX_TOLERANCE: Duration = Duration::from_mins(5);

impl PreflightBatch<'_> {
    /// The change that reprovisioning would make to the lifetime of the server's credentials, if it is a reduction.
    pub(super) fn shorter_lifetime(
        &self,
        server: &CheckedServer<'_>,
        term: CredentialTerm,
        now: i64,
    ) -> Option<PartChange> {
        let (attempt, vault) = (&self.settings.attempt, &self.settings.vault);
        let snapshot = server.snapshot.as_ref().filter(|_| server.changes != [PartChange::shutdown()])?;
        let lifetime = seconds_between(term.began, term.expires);

        let stays_ours =
            server.reply.as_ref().is_none_or(|reply| attempt.certifies(server.name, reply) == Ok(true));
        let of_certificate = vault.certificate_validity.filter(|_| snapshot.is_certified && stays_ours);
        let of_certificate = of_certificate.map(|allowed| (lifetime, allowed));

        let of_token = server.reply.as_ref().filter(|_| attempt.features.ed25519).map(|reply| {
            match reply.server_claims.as_ref().and_then(|claims| claims.exp) {
                // The expiry may be a fixed date, so what is left of both is compared.
                Some(expires) if expires.saturating_sub(now) > MIN_VALIDITY => {
                    (seconds_between(now, term.expires), seconds_between(now, expires))
                }
                _ => (lifetime, vault.token_validity),
            }
        });

        let mut limits: Vec<_> = of_certificate.into_iter().chain(of_token).collect();
        limits.sort_by_key(|(_, allowed)| *allowed);
        limits.into_iter().find_map(|(lifetime, allowed)| reduction(lifetime, allowed))
    }
}

fn seconds_between(start: i64, end: i64) -> Duration {
    Duration::from_secs(u64::try_from(end.saturating_sub(start)).unwrap_or(0))
}

/// `None` unless `lifetime` exceeds what is `allowed`.
fn reduction(lifetime: Duration, allowed: Duration) -> Option<PartChange> {
    let excess = lifetime.saturating_sub(allowed);
    if excess <= MAX_TOLERANCE.min(allowed / 10) {
        return None;
    }

    // Lifetimes are recorded a moment after signing. They are rounded, so that servers still form one group.
    let in_units = |time: Duration| {
        let units = [86_400, 3600, 60];
        let unit = units.into_iter().find(|unit| 2 * unit <= excess.min(time).as_secs()).unwrap_or(1);
        rounded(Duration::from_secs(time.as_secs().saturating_add(unit / 2) / unit * unit))
    };
    // A configured validity is exact, unlike the time until a date.
    let to = if allowed.as_secs().is_multiple_of(60) { rounded(allowed) } else { in_units(allowed) };
    Some(PartChange { name: PartChange::LIFETIME.to_owned(), from: Some(in_units(lifetime)), to: Some(to) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_longer_lifetime_is_a_change() {
        const DAY: u64 = 86_400;
        for (lifetime, allowed, expected) in [
            (90 * DAY - 2, 30 * DAY, Some("(lifetime): 90 d → 30 d")),
            (90 * DAY, 36 * 3600, Some("(lifetime): 90 d → 36 h")),
            (30 * DAY + 6 * 3600 - 1, 30 * DAY, Some("(lifetime): 30 d 6 h → 30 d")),
            (1199, 120, Some("(lifetime): 20 min → 2 min")),
            (90 * DAY - 2, 90 * DAY, None),
            (90 * DAY + 300, 90 * DAY, None),
            (30 * DAY, 90 * DAY, None),
        ] {
            let change = reduction(Duration::from_secs(lifetime), Duration::from_secs(allowed));
            assert_eq!(change.map(|change| change.to_string()).as_deref(), expected);
        }
    }
}
