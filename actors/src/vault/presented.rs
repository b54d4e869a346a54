//! The certificate that a broker presents. The NATS client doesn't show it, so the verifier reports it to the
//! task that connects.

use std::cell::Cell;

use quartermaster_proto::choria::certificate::validity;
use rustls::pki_types::CertificateDer;

/// Of the certificates that a broker has presented, the one that expires first. Dates are Unix time in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PresentedCertificate {
    pub issued: i64,
    pub expires: i64,
    /// False if the login has no CA, and so accepts an expired certificate too.
    pub is_verified: bool,
}

tokio::task_local! {
    static PRESENTED: Cell<Option<PresentedCertificate>>;
}

impl PresentedCertificate {
    /// Whether an operator should be told, which is in its last 30 days.
    pub const fn ends_soon(&self, now: i64) -> bool {
        self.expires.saturating_sub(now) < 30 * 24 * 3600
    }

    /// Runs `connecting`, and also returns the certificate of its TLS handshake.
    pub(crate) async fn observe<T>(connecting: impl Future<Output = T>) -> (T, Option<Self>) {
        PRESENTED.scope(Cell::new(None), async { (connecting.await, PRESENTED.with(Cell::get)) }).await
    }

    pub(super) fn report(own: &[u8], intermediates: &[CertificateDer<'_>], now: i64, is_verified: bool) {
        // The chain was accepted, so an issuer that has expired already is not needed.
        let issuers = intermediates.iter().filter_map(|der| validity(der)).filter(|(_, end)| *end >= now);
        let first = issuers.chain(validity(own)).min_by_key(|(_, end)| *end);
        let first = first.map(|(issued, expires)| Self { issued, expires, is_verified });

        // This fails for handshakes that are not observed.
        let _ = PRESENTED.try_with(|presented| presented.set(first));
    }
}
