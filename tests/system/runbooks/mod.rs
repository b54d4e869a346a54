//! Tests every remedy: a drill causes a fault, does what the product or its manual says, and requires recovery.
//!
//! Commands are taken from the advice and run as they stand. For a step in words, the drill quotes the words.
//! Failed servers wait an hour for their next attempt, so none recovers by chance.

pub mod advice;
mod alerts;
mod clusters;
mod instance;
pub mod machine;
mod names;
mod preflight;
mod renewal;
mod replies;
mod routes;
pub mod scene;
mod servers;
mod steps;

use std::collections::BTreeSet;

use quartermaster_actors::model::{FailureReason, PreflightReason};

use self::scene::Scene;

/// Defines tests. The drills of one test share a scene, and each must cure exactly the topics beside it.
macro_rules! drills {
    ($($test:ident in $scene:ident { $($drill:path => [$($topic:literal),+],)+ })+) => {
        const DRILLED: &[&str] = &[$($($($topic,)+)+)+];

        $(
            #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
            async fn $test() {
                let mut scene = Scene::$scene();
                $(
                    Box::pin($drill(&mut scene)).await;
                    scene.end_drill(&[$($topic),+]).await;
                )+
            }
        )+
    };
}

drills! {
    faulty_images in plain {
        servers::image_with_other_token => ["wrong_token"],
        servers::expired_jwt => ["expired_jwt", "ServersRefused"],
        servers::invalid_jwt => ["invalid_jwt"],
        servers::mistyped_token => ["wrong_token"],
    }
    faulty_servers in plain {
        servers::key_proof => ["key_proof"],
        servers::invalid_reply => ["invalid_reply"],
        servers::refused => ["refused"],
        servers::came_back => ["came_back", "ServersComeBack"],
    }
    unavailable_servers in plain {
        servers::no_reply => ["no_reply", "CallsFail"],
        servers::busy => ["busy"],
    }
    faulty_helpers in plain {
        replies::helper => ["helper", "HelperFails", "ManyFailures"],
        replies::unfit_reply => ["unfit_reply"],
        replies::slow_helper => ["helper", "HelperIsSlow"],
        replies::signing => ["signing"],
        replies::update => ["update"],
    }
    lost_servers in tokens {
        replies::unconfirmed => ["unconfirmed", "ServersUnconfirmed", "PausedAutomatically"],
    }
    provider_steps in plain {
        steps::step => ["step"],
        steps::undo => ["undo", "StepsLeft"],
        steps::step_unknown => ["step_unknown"],
        steps::journal => ["undo", "journal"],
    }
    clones in plain {
        names::unexpected_return => ["UnexpectedReturns", "PausedForLong"],
        names::conflict => ["conflict", "ReplyConflict"],
        names::duplicate => ["duplicate", "Duplicates"],
        names::cloned => ["cloned"],
    }
    admission in tokens {
        names::pending => ["pending"],
        names::not_admitted => ["not_admitted"],
        names::pending_after_call => ["PendingAfterCall", "RenewalHeld", "RenewalStopped"],
    }
    forbidden_names in certificates {
        names::csr => ["csr"],
        names::name_refused => ["name_refused"],
    }
    faulty_rules in tokens {
        preflight::would_defer => ["would_defer", "RenewalWouldFail"],
        preflight::rules_fail => ["rules_fail"],
        preflight::reply_unfit => ["reply_unfit"],
        preflight::facts_changed => ["facts_changed"],
    }
    failed_decisions in tokens {
        preflight::lookup_failed => ["lookup_failed"],
        names::labels_unknown => ["labels_unknown"],
    }
    rollback_identity in plain {
        preflight::rollback => ["put_back"],
    }
    checked_programs in plain {
        preflight::helper_fails => ["helper_fails"],
        steps::provider_down => ["provider_down"],
    }
    broken_promises in tokens {
        preflight::would_refuse => ["would_refuse"],
        preflight::step_fails => ["step_fails"],
    }
    refused_calls in tokens {
        preflight::call_refused => ["call_refused"],
        preflight::caller_denied => ["caller_denied"],
        preflight::other_token => ["other_token"],
    }
    changed_keys in tokens {
        preflight::cannot_sign => ["cannot_sign", "Blocked"],
        renewal::signer_expires => ["IssuerExpires"],
        preflight::provisioning_jwt => ["provisioning_jwt"],
    }
    moved_broker in plain {
        routes::broker_gone => ["broker_gone"],
        routes::broker_silent => ["broker_silent"],
        routes::route_unknown => ["route_unknown"],
    }
    lost_state_with_tokens in tokens {
        preflight::facts_unknown => ["facts_unknown"],
        renewal::jwt_unknown => ["facts_unknown", "ExpiryUnknown"],
    }
    missed_renewals in plain {
        renewal::expiry_unknown => ["ExpiryUnknown"],
        renewal::stranded => ["ServersStranded"],
        renewal::late => ["RenewalIsLate"],
    }
    expired_while_off in certificates {
        renewal::locked_out => ["ServersLockedOut"],
    }
    limits in plain {
        instance::down => ["Down"],
        instance::files_run_out => ["FilesRunOut"],
        instance::too_few_workers => ["Stalled", "QueueIsOld", "SightingsDropped"],
        instance::full_disk => ["NotDurable"],
    }
    long_drain in plain {
        instance::long_drain => ["DrainingForLong"],
    }
    bugs in plain {
        instance::part_ended => ["PartEnded"],
    }
    lost_broker in plain {
        instance::connection => ["connection", "NotConnected", "DiscoveryFails"],
    }
    lost_network in plain {
        instance::network => ["NetworkUnreachable"],
    }
    elections in plain {
        clusters::no_leader => ["NoLeader"],
        clusters::two_leaders => ["TwoLeaders"],
    }
    frozen_instance in plain {
        clusters::claim_lost => ["internal", "ClaimsLost"],
    }
}

/// These are no faults.
const WITHOUT_DRILL: [&str; 2] = ["helper_decides", "not_rehearsed"];

#[test]
fn every_topic_has_a_runbook_and_a_drill() {
    let mut topics = BTreeSet::from(FailureReason::ALL.map(FailureReason::name));
    topics.extend(PreflightReason::ALL.iter().map(|reason| reason.name()));
    topics.extend(alerts::names());
    assert_eq!(advice::runbooks().into_keys().collect::<BTreeSet<_>>(), topics);

    let drilled: BTreeSet<_> = DRILLED.iter().copied().collect();
    assert_eq!(&topics - &drilled, BTreeSet::from(WITHOUT_DRILL));
}
