//! Makes `HttpClient` back off when a server responds with status 429 and `Retry-After` (RFC 9110, section 10.2.3).
//!
//! The delay applies to all requests of a client. It has a lower and an upper limit, so that a wrong header can
//! neither cause a busy loop nor block requests for days.

use std::time::{Duration, UNIX_EPOCH};

use parking_lot::{Mutex, MutexGuard};
use quartermaster_common::clock;
use reqwest::StatusCode;
use reqwest::header::{DATE, HeaderMap, RETRY_AFTER};
use tokio::time::Instant;

/// The delays before each repetition if the server names none.
const DEFAULT_DELAYS_MS: [u64; 4] = [100, 300, 600, 1_100];
/// A mistake in `Retry-After` must neither cause a busy loop nor end all requests for days.
const MIN_PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_mins(5);

/// The time until which the server wants no request. It applies to all requests of a client, because the server counts
/// them together.
#[derive(Default)]
pub(crate) struct RateLimit(Mutex<Option<Instant>>);

impl RateLimit {
    fn lock(&self) -> MutexGuard<'_, Option<Instant>> {
        self.0.lock()
    }

    /// `None` if a request may be sent now.
    pub(crate) fn paused_until(&self) -> Option<Instant> {
        self.lock().filter(|until| *until > Instant::now())
    }

    /// Takes note of a response to a request that has been repeated this often. Returns when to send it again,
    /// or `None` if the response is final.
    pub(crate) fn retry_at(
        &self,
        status: StatusCode,
        headers: &HeaderMap,
        repetitions: usize,
    ) -> Option<Instant> {
        let is_limited = status == StatusCode::TOO_MANY_REQUESTS;
        if !is_limited && status != StatusCode::SERVICE_UNAVAILABLE {
            return None;
        }

        let Some(delay) = retry_after(headers) else {
            let delay = DEFAULT_DELAYS_MS.get(repetitions).filter(|_| is_limited)?;
            return Some(Instant::now() + Duration::from_millis(*delay));
        };

        let until = Instant::now() + delay.clamp(MIN_PAUSE, MAX_PAUSE);
        let mut paused_until = self.lock();
        *paused_until = (*paused_until).max(Some(until));

        // After 503, a request may have had an effect, so only later ones wait.
        is_limited.then_some(until)
    }
}

fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text = |name| headers.get(name)?.to_str().ok().map(str::trim);
    let value = text(RETRY_AFTER)?;
    if let Ok(seconds) = value.parse() {
        return Some(Duration::from_secs(seconds));
    }

    // A date is by the server's clock, which may differ from ours.
    let since_epoch = |date: &str| httpdate::parse_http_date(date).ok()?.duration_since(UNIX_EPOCH).ok();
    let own_time = || Duration::from_secs(clock::now().seconds().unsigned_abs());
    let sent = text(DATE).and_then(since_epoch).unwrap_or_else(own_time);
    Some(since_epoch(value)?.saturating_sub(sent))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let date = ("date", "Fri, 31 Dec 1999 23:59:00 GMT");

        for (value, seconds) in [
            ("120", Some(120)),
            ("Fri, 31 Dec 1999 23:59:59 GMT", Some(59)),
            ("Fri, 31 Dec 1999 23:58:00 GMT", Some(0)),
            ("-1", None),
            ("soon", None),
        ] {
            let found = retry_after(&headers(&[date, ("retry-after", value)]));
            assert_eq!(found, seconds.map(Duration::from_secs), "{value}");
        }
    }

    #[test]
    fn only_a_named_delay_holds_other_requests() {
        let named = headers(&[("retry-after", "60")]);

        for (status, headers, repetitions, is_repeated, holds) in [
            (429, &named, 9, true, true),
            (429, &HeaderMap::new(), 3, true, false),
            (429, &HeaderMap::new(), 4, false, false),
            (503, &named, 0, false, true),
            (503, &HeaderMap::new(), 0, false, false),
            (200, &named, 0, false, false),
        ] {
            let limit = RateLimit::default();
            let retry_at = limit.retry_at(status.try_into().unwrap(), headers, repetitions);

            assert_eq!(
                (retry_at.is_some(), limit.paused_until().is_some()),
                (is_repeated, holds),
                "{status}"
            );
        }
    }
}
