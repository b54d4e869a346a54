//! Captures the certificate that a broker presents, so that operators can be warned before it expires.
//!
//! The NATS client doesn't expose the certificate. But our TLS verifier runs in the task that connects, so it passes
//! the certificate to `broker` in a task-local variable. Only a chain that the verifier has accepted is reported.

use std::cell::Cell;

use quartermaster_proto::choria::certificate::validity;
use rustls::pki_types::CertificateDer;

const WARNING_SECONDS: i64 = 30 * 24 * 3600;

/// Of the certificates that a broker has presented, the one that expires first. Dates are Unix time in
/// seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PresentedCertificate {
    pub issued: i64,
    pub expires: i64,
    /// False if the connection has no CA configured, and so accepts an expired certificate too.
    pub is_verified: bool,
}

tokio::task_local! {
    static PRESENTED: Cell<Option<PresentedCertificate>>;
}

impl PresentedCertificate {
    /// Whether the certificate expires within 30 days, so that an operator should be warned. `now` is in Unix
    /// seconds.
    pub const fn expires_soon(&self, now: i64) -> bool {
        self.expires.saturating_sub(now) < WARNING_SECONDS
    }

    /// Runs `connecting`, and also returns the certificate of its TLS handshake.
    pub(crate) async fn observe<T>(connecting: impl Future<Output = T>) -> (T, Option<Self>) {
        let observed = async {
            let connection = connecting.await;
            (connection, PRESENTED.with(Cell::get))
        };
        PRESENTED.scope(Cell::new(None), observed).await
    }

    /// The verifier calls this for a chain that it has accepted. `leaf` is in DER.
    pub(super) fn report(leaf: &[u8], intermediates: &[CertificateDer<'_>], now: i64, is_verified: bool) {
        // The chain was accepted, so an issuer that has expired already is not needed.
        let issuers = intermediates.iter().filter_map(|der| validity(der)).filter(|(_, end)| *end >= now);
        let earliest_expiring = issuers.chain(validity(leaf)).min_by_key(|(_, end)| *end);
        let earliest_expiring =
            earliest_expiring.map(|(issued, expires)| Self { issued, expires, is_verified });

        // This fails for handshakes that are not observed.
        let _ = PRESENTED.try_with(|presented| presented.set(earliest_expiring));
    }
}
