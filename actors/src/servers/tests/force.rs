//! How long `reprovision --force` applies to a renewal.

use super::*;
use crate::servers::record::{ReprovisionRequest, ServerProvisioning};

#[test]
fn force_counts_as_of_the_start_of_the_renewal() {
    // The ages of the request and of the renewal, in seconds.
    for (requested, started, is_forced) in
        [(60, 30, true), (3 * DAY, 3 * DAY - 60, true), (DAY + 60, 30, false), (30, 3 * DAY, true)]
    {
        simulate(async move {
            let site = SimulatedTracker::renewing(0);
            let (tracker, host) = (site.tracker(), host(0));
            let apply = |event| tracker.store.apply(&mut tracker.store.lock_mut(), &host, event);
            let status = || tracker.store.renewal_status(&host);
            let case = format!("requested {requested} s and started {started} s ago");

            let expiring = credential(START - YEAR + 60);
            site.knows(&host, expiring);
            let at_ms = at(START - requested).millis();
            let request = ReprovisionRequest { at: at_ms, is_forced: true, ..ReprovisionRequest::default() };
            apply(RecordEvent::Requested(request));
            assert_eq!(status(), None, "{case}");

            let started = at(START - started).millis();
            let provisioning =
                ServerProvisioning { started, is_renewal: true, ..ServerProvisioning::default() };
            apply(RecordEvent::Reprovisioning(provisioning.clone()));
            let renewal = status().unwrap();
            assert!(renewal.is_emergency, "{case}");
            assert_eq!((renewal.is_forced, renewal.may_shut_down), (is_forced, is_forced), "{case}");
            assert_eq!(
                tracker.renewal.should_stay_in_provisioning_mode(&host, &expiring),
                !is_forced,
                "{case}"
            );

            apply(RecordEvent::Configuring(provisioning, Box::default(), None));
            assert_eq!(status().unwrap().is_forced, is_forced, "{case}, after the request was met");
        });
    }
}
