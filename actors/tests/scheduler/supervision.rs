//! The scheduler or a host ends, hangs or is frozen.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_keeper_that_ends_in_any_way_leaves_no_host_behind() {
    for ending in [Ending::Stop, Ending::PanicInFuture, Ending::Hang] {
        run_local(async {
            let mut site = SimulatedFleet::start(roster(), FakeHelper::configuring()).await;
            site.add(names("web", 40), FakeHost::default());
            for name in names("web", 40) {
                site.announce(&name);
            }
            site.until(MINUTE, |site| site.hosts.restarted() >= 5).await;
            site.slot.addr().unwrap().do_send(Force(ending));
            sleep(Duration::from_millis(50)).await;
            site.start_keeper();
            site.discover_every(MINUTE);
            site.until(15 * MINUTE, |site| site.hosts.restarted() == 40).await;
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn no_host_counts_as_stuck_after_the_whole_process_was_frozen() {
    run_local(async {
        let slow = FakeHelper::new(2 * MINUTE, |_| Ok(r#"{"configuration":{"a":"b"}}"#.into()));
        let mut site = SimulatedFleet::start(roster(), slow).await;
        site.add(names("web", 8), FakeHost::default());
        site.discover_every(MINUTE);
        site.until(MINUTE, |site| site.helper.runs() == 8).await;
        tokio::time::advance(MINUTE).await;
        site.until(5 * MINUTE, |site| site.hosts.restarted() == 8).await;
        assert_eq!((site.scheduler.snapshot().failed, site.helper.runs()), (0, 8));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_hung_host_fails_alone_and_is_tried_again() {
    run_local(async {
        let slow = FakeHelper::new(Duration::from_secs(20), |_| Ok(r#"{"configuration":{"a":"b"}}"#.into()));
        let mut site = SimulatedFleet::start(roster(), slow).await;
        site.add(names("web", 8), FakeHost::default());
        site.discover_every(MINUTE);
        site.until(MINUTE, |site| site.helper.runs() == 8).await;
        let keeper = site.slot.addr().unwrap();
        assert_eq!(keeper.send(ForceHosts { ending: Ending::Hang, most: 1 }).await.unwrap(), 1);
        site.until(MINUTE, |site| site.hosts.restarted() == 7).await;
        site.until(MINUTE, |site| site.scheduler.snapshot().failed == 1).await;
        assert_eq!(site.scheduler.overview().await.unwrap().failures[0].cause, "stuck");
        site.until(5 * MINUTE, |site| site.hosts.restarted() == 8).await;
        assert_eq!(site.hosts.configured_twice(), Vec::<String>::new());
        assert_eq!(site.scheduler.snapshot().failed, 1);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_keeper_that_hangs_and_is_replaced_lets_no_host_be_configured_twice() {
    run_local(async {
        let slow = FakeHelper::new(Duration::from_secs(2), |_| Ok(r#"{"configuration":{"a":"b"}}"#.into()));
        let mut site = SimulatedFleet::start(roster(), slow).await;
        site.add(names("web", 12), FakeHost::default());
        for name in names("web", 12) {
            site.announce(&name);
        }
        site.until(MINUTE, |site| site.helper.runs() == 12).await;
        // The old scheduler and its hosts still exist, but can no longer report to it.
        let old = site.slot.addr().unwrap();
        old.do_send(Force(Ending::Hang));
        sleep(Duration::from_secs(1)).await;
        site.start_keeper();
        site.until(5 * MINUTE, |site| site.hosts.restarted() == 12).await;
        sleep(5 * MINUTE).await;
        assert_eq!(site.hosts.configured_twice(), Vec::<String>::new());
        assert!(old.connected());
    })
    .await;
}

/// A scheduler that was stuck can handle a message after another one has taken over.
#[tokio::test(start_paused = true)]
async fn a_replaced_keeper_starts_no_attempts() {
    run_local(async {
        let slow = FakeHelper::new(Duration::from_secs(1), |_| Ok(r#"{"configuration":{"a":"b"}}"#.into()));
        let mut site = SimulatedFleet::start(roster(), slow).await;
        site.add(names("web", 2), FakeHost::default());
        let old = Slot::new("old", 1);
        old.set(site.slot.addr().unwrap());
        site.start_keeper();
        sleep(Duration::from_millis(1)).await;
        let handle = SchedulerHandle::new(old.clone(), site.settings.publish.subscribe());
        handle.noticed(SeenHost::Answered(Identity::parse("web0.example.net").unwrap())).unwrap();
        sleep(Duration::from_millis(100)).await;
        old.addr().unwrap().do_send(Stop);
        site.announce("web1.example.net");
        site.until(MINUTE, |site| site.hosts.restarted() == 2).await;
    })
    .await;
}
