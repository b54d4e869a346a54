//! The shortest lists of events with which the product has failed a check.

use super::{Plan, assert_passes};

macro_rules! plans {
    ($($(#[$attribute:meta])* $name:ident: $plan:literal,)*) => {
        $(#[test]
        $(#[$attribute])*
        fn $name() {
            assert_passes(&Plan::parse($plan));
        })*
    };
}

plans! {
    draining_leader_hands_over: "0 election 1 Drain:0+5",
    forget_names_whom_it_leaves_out: "0 off 1 DieInAttempt:0+5",
    restarts_keep_no_dead_server_serving_slow: "0 off 1 Scale:0+30@0 Kill:0+1@400 Kill:0+1@800 Kill:0+1@1200 Kill:0+1@1600",
    kill_after_a_full_disk_loses_nothing: "0 off 1 FillDisk:0+30@0 Kill:0+1@33",
    start_on_a_full_disk_keeps_the_records: "0 off 1 Kill:0+10@0 FillDisk:0+40@5",
    restart_on_a_full_disk_keeps_the_records: "0 off 1 FillDisk:0+300@0 Kill:0+1@10",
    #[ignore = "long: many events"]
    server_that_two_instances_try_counts_once_slow: "89 shared 1 admission DieInAttempt:3+16@181 \
        CaEndsSoon:6+1@374 SignerEndsSoon:6+1@375 Burst:13+1@564 Scale:8+135@577 Drain:6+26@599",
    end_of_a_pause_leaves_the_canary_limit_on: "0 off 1 BadHelper:0+200@0 Pause:0+5@150",
    timestamps_end_no_pause: "0 off 1 dry_runs HelperStamps:0+1@0 BadHelper:0+200@5",
    resume_after_corrected_data_ends_the_pause_slow: "0 off 1 rules PolicyChange:0+1@0 BadData:0+200@2",
    dead_machines_keep_no_canary_limit_on_slow: "0 off 1 rules PolicyChange:0+1@0 BadBatch:0+150@2",
    resume_ends_a_stop_by_dead_machines: "0 off 1 max_failures=3 DieInRenewal:1+20@0",
    forget_ends_a_stop_by_dead_machines_slow: "0 off 1 DieInRenewal:0+20@0 Reprovision:0+1@600",
    refused_requests_stop_requested_renewal: "0 off 1 rules RegoRefuses:0+1",
    stop_outlasts_timestamps_edits_and_restarts: "0 off 1 dry_runs max_failures=2 HelperStamps:0+1@0 \
        BadHelper:0+600@0 UnrelatedEdit:0+1@380 Kill:0+5@440",
    stop_by_refusals_outlasts_a_failover_slow: "0 election 1 rules max_failures=2 RegoRefuses:0+360@0 LoseDisk:0+100@200",
    lost_servers_let_no_healthy_one_expire_slow: "0 off 1 rules max_failures=3 RegionTypo:0+3200@0 \
        UnrelatedEdit:0+1@900 Kill:0+5@1000",
    unrestarted_machines_keep_no_canary_limit_on_slow: "111 off 3 rules admission put_back Maintenance:4+181 \
        BrokerCutOff:2+139@88 LoseDisk:12+33@183 DieInAttempt:5+9@246 BrokerDown:10+108@248",
    #[ignore = "long: many events"]
    dying_batch_holds_no_other_renewal_up_slow: "135 off 3 admission put_back FillDisk:18+84 HelperFails:5+27 \
        BrokerDown:11+12@31 RepliesLost:15+27@78 DieInRenewal:18+20@80 Kill:5+38@389 Scale:1+21@516",
    dead_machines_hold_no_slots_slow: "0 off 1 rules PolicyChange:0+1@0 DieInAttempt:0+400@2 Kill:0+1@200",
    #[ignore = "long: many events"]
    renamed_server_is_not_sighted_twice_slow: "101 shared 1 certificates rules admission put_back Retire:5+207 \
        LoginExpires:3+156 DieInAttempt:5+54@23 Pause:11+9@43 Kill:8+122@60 BucketsLost:6+14@183",
    edited_policy_ends_the_promise: "0 off 1 rules PolicyEdited:3+1",
    removed_jwt_ends_the_promise_slow: "0 election 1 dry_runs JwtRemoved:9+1",
    ending_jwt_ends_the_promise_slow: "0 shared 1 rules admission JwtEndsSoon:15+1",
    old_record_is_not_believed: "0 off 1 Restore:0+200@0",
    failing_helper_takes_no_server_down: "0 off 1 put_back HelperFails:0+200",
    large_facts_take_no_server_down_slow: "0 off 1 certificates rules put_back FactsGrow:0+5",
    large_facts_skip_no_helper_slow: "0 off 1 certificates put_back FactsGrow:0+5",
    policy_locks_no_instance_out: "0 off 1 rules admission PolicyLocksOut:0+5",
    broken_helper_is_foreseen: "0 off 1 dry_runs HelperBroken:0+5",
    failing_step_takes_nothing_from_a_server: "0 off 1 steps StepFails:0+100",
    #[ignore = "long: many events"]
    server_with_steps_on_two_instances_counts_once_slow: "41 shared 1 rules admission put_back steps \
        AddressReused:7+10 AddressRetired:14+17 Freeze:16+9@68 BadData:1+189@70 Kill:12+15@218 Drain:8+26@251 \
        OtherHostKey:19+47@294 SignerExpired:19+116@309 BrokerDown:13+43@309 BadBatch:17+139@439",
    #[ignore = "long: many events"]
    lost_claim_ends_the_wait_for_a_slot_slow: "41 shared 1 rules admission put_back steps AddressReused:7+10 \
        AddressRetired:14+17 Freeze:16+9@68 BadData:1+189@70 Kill:12+15@218 Drain:8+26@251 OtherHostKey:19+47@294 \
        SignerExpired:19+116@309 BrokerDown:13+43@309 BadBatch:17+139@439 BrokerDown:15+210@586 InstanceCutOff:7+14@597",
    no_server_is_called_to_a_silent_address: "0 off 1 AddressDown:0+5",
    servers_move_and_their_network_stops: "0 off 1 rules networks ServersMove:0+1 NetworkDown:0+150",
    cluster_loses_one_network_slow: "0 election 1 networks NetworkCutOff:0+150",
    #[ignore = "long: many events"]
    request_keeps_a_record_that_the_watch_has_missed_slow: "1019 shared 1 certificates rules admission steps networks \
        SignerEndsSoon:17+2 ServersMove:7+121 NetworkCutOff:0+15 RegoRefuses:0+1380@0 ServersMove:11+24@15 \
        UnrelatedEdit:5+6@409 NetworkCutOff:4+56@436 ClockSkew:7+24@479 Restore:1+96@714 RepliesLost:6+95@820 \
        Maintenance:18+125@888 Kill:0+203@901",
    lost_broker_is_named_before_the_networks: "0 off 1 networks InstanceCutOff:0+5",
}
