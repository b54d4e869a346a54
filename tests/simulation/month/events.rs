//! What each card does to the site when it begins and when it ends.

use std::time::Duration;

use quartermaster_common::clock::unix_ms;
use tokio::time::sleep;

use super::Month;
use super::deck::{Kind, Subject};
use super::files::{CANARY, DEAD_BROKER, YEAR};
use super::history::Spell;
use super::machines::{Group, LEAVING, SPOT};
use super::networks::ARRIVALS;
use super::plan::Card;
use super::rules::MissingRows;
use super::steps;
use super::timing::{tell, timing};
use super::world::World;
use crate::model::instance::copy_folder;
use crate::stage::{TOKEN, identity};

impl Kind {
    /// Whether machines that are configured now don't come up, or refuse all requests.
    pub const fn is_harmful(self) -> bool {
        matches!(self, Self::BadHelper | Self::BadData | Self::RegionTypo | Self::RegoRefuses)
    }

    pub const fn pauses(self) -> bool {
        matches!(self, Self::Pause | Self::Maintenance)
    }
}

impl Month {
    /// Half of the picks select the instance that works, or its broker.
    fn target(&self, card: Card) -> usize {
        let layout = self.world.layout;
        let leader =
            self.accounts.iter().find(|(_, account)| account.leads()).map_or(0, |(instance, _)| *instance);
        let offset = [0, 0, 1, 2][card.pick % 4];
        if card.kind.subject() != Subject::Broker {
            return (leader + offset) % layout.instances();
        }

        let has_leader = |broker: &usize| self.world.stage.clients_of(*broker).contains(&identity(leader));
        ((0..layout.brokers).find(has_leader).unwrap_or(0) + offset) % layout.brokers
    }

    /// Returns its position in the history.
    pub(super) async fn begin(&mut self, card: Card) -> usize {
        let Card { kind, pick, .. } = card;
        let target = self.target(card);
        tell(&match kind.subject() {
            Subject::Instance => format!("{kind:?} of {}", identity(target)),
            Subject::Broker => format!("{kind:?} of broker{target}"),
            _ => format!("{kind:?}"),
        });

        let is_in_effect = self.give_orders(kind, target).await;
        let Self { world, operator, tally, .. } = self;
        let spell = Spell { kind, pick, target, began: unix_ms(), ended: None, is_in_effect };
        world.history.all.push(spell);
        world.write_files(kind);
        world.strike(spell);
        world.arrange();
        world.change_machines(card);

        // This request meets the failover.
        if matches!(kind, Kind::Kill | Kind::LoseDisk) && world.layout.is_cluster() {
            operator.reprovision(world, tally).await;
        }
        world.history.all.len() - 1
    }

    /// Returns false if the card has no certain effect, because its command has failed.
    async fn give_orders(&mut self, kind: Kind, target: usize) -> bool {
        let Self { world, operator, tally, accounts, .. } = self;
        match kind {
            Kind::Pause | Kind::Maintenance => operator.set_pause(world, tally, true).await,
            Kind::Reprovision => operator.reprovision(world, tally).await,
            Kind::OtherHostKey => return operator.accept_other_key(world, tally, accounts).await,
            Kind::NetworkDown | Kind::NetworkCutOff => {
                // They have been configured by then, but have not restarted yet.
                world.machines.power_on(Group::Regional, ARRIVALS);
                sleep(Duration::from_secs(2)).await;
            }
            Kind::Drain => {
                world.machines.power_on(Group::Fragile, 1);
                sleep(Duration::from_secs(3)).await;
                world.draining.insert(target);
                operator.order(world, tally, &["drain", "--instance", &identity(target)]).await;
            }
            _ => {}
        }
        true
    }

    pub(super) async fn end(&mut self, position: usize) {
        let Self { world, operator, tally, .. } = self;
        world.history.all[position].ended = Some(unix_ms());
        let spell = world.history.all[position];
        tell(&format!("{:?} ends", spell.kind));
        world.write_files(spell.kind);

        match spell.kind {
            Kind::BadBatch => drop(world.machines.power_on(Group::Web, 2 * CANARY)),
            Kind::Scale => world.machines.retire(|machine| machine.group == Group::Spot),
            Kind::Clone => world.machines.switch_off_clone(),
            Kind::Retire => operator.forget(world, tally, Group::Retiring.prefix()).await,
            Kind::DieInRenewal => drop(operator.order(world, tally, &["reprovision", "doomed*"]).await),
            Kind::RuleShutsDown => {
                world.files.change_rules(|rules| rules.has_retired = true);
                operator.retire_leaving(world, tally).await;
            }
            Kind::PolicyChange => drop(operator.order(world, tally, &["reprovision", "--outdated"]).await),
            Kind::PolicyLocksOut => world.machines.reset_locked_out(),
            Kind::OtherToken => world.kill_all(),
            Kind::Restore => {
                world.restore(spell);
                operator.expect_pause();
            }
            _ => {}
        }
        world.arrange();
    }
}

impl World {
    /// Makes the files that this kind concerns follow the cards in play.
    fn write_files(&mut self, kind: Kind) {
        let Self { files, history, machines, .. } = self;
        let has = |kind| history.has(kind);
        let short_life = timing().life * 4 / 5;

        match kind {
            Kind::HelperFails | Kind::HelperDefers | Kind::HelperBroken | Kind::BadData => {
                let fails = has(Kind::HelperFails).then_some("echo 'the database is down' >&2; exit 1");
                let defers =
                    has(Kind::HelperDefers).then_some(r#"echo '{"defer": true, "msg": "not yet"}'; exit"#);
                let in_real_runs =
                    fails.or(defers).map(|line| format!("case $request in *dry_run*) ;; *) {line} ;; esac"));
                let always = has(Kind::HelperBroken).then(|| "exit 2".to_owned());
                files.set_data(
                    &in_real_runs.into_iter().chain(always).collect::<Vec<_>>().join("\n"),
                    has(Kind::BadData).then_some(DEAD_BROKER),
                );
            }
            Kind::StepFails => steps::set_broken(files, has(kind)),
            Kind::BadHelper => files.set_broker_in_code(has(kind).then_some(DEAD_BROKER)),
            Kind::RegionTypo => files.change_code(|rules| rules.has_typos = has(kind)),
            Kind::RegoRefuses => files.change_code(|rules| rules.has_closed_rego = has(kind)),
            Kind::UnrelatedEdit => {
                let edits = history.all.iter().filter(|spell| spell.kind == kind).count();
                files.change_code(|rules| rules.edits = edits);
            }
            Kind::ServersMove => {
                files.set_moves(history.all.iter().filter(|spell| spell.kind == kind).count());
            }
            Kind::HelperStamps => files.change_code(|rules| rules.has_stamps = true),
            Kind::TableEmptied | Kind::RowsLost => {
                let all = has(Kind::TableEmptied).then_some(MissingRows::All);
                let some = has(Kind::RowsLost).then_some(MissingRows::Odd);
                files.change_rules(|rules| rules.missing = all.or(some).unwrap_or_default());
            }
            Kind::PolicyChange if has(kind) => files.change_rules(|rules| rules.former_admins += 1),
            Kind::PolicyLocksOut => files.change_rules(|rules| rules.locks_out = has(kind)),
            Kind::FactsGrow => machines.set_large_facts(has(kind)),
            Kind::OtherToken => files.settings["token"] = if has(kind) { "n3w-token" } else { TOKEN }.into(),
            Kind::WrongVerifyKey => files.write_verify_key(!has(kind)),
            // It has expired by every clock.
            Kind::SignerEndsSoon | Kind::SignerExpired if has(Kind::SignerExpired) => files.write_signer(-60),
            Kind::SignerEndsSoon | Kind::SignerExpired if has(Kind::SignerEndsSoon) => {
                files.write_signer(short_life);
            }
            Kind::SignerEndsSoon | Kind::SignerExpired => files.copy("good-signer", "signer"),
            Kind::LoginExpires => files.write_login(if has(kind) { -60 } else { YEAR }),
            Kind::OldCa if has(kind) => files.write_ca(timing().life - 10),
            Kind::CaEndsSoon if has(kind) => files.write_ca(short_life),
            Kind::OldCa | Kind::CaEndsSoon => files.write_ca(YEAR),
            _ => {}
        }
    }

    /// What happens once, at the beginning of a spell.
    fn strike(&mut self, spell: Spell) {
        match spell.kind {
            Kind::Kill | Kind::Maintenance => self.kill(spell.target),
            Kind::LoseDisk | Kind::PolicyFailover => self.lose_disk(spell.target),
            Kind::OtherToken => self.kill_all(),
            Kind::AddressRetired => {
                self.kill_all();
                self.stage.rename_brokers();
            }
            // A broker only looks at the certificate when a client connects.
            Kind::LoginExpires => self.stage.hang_up_instances(),
            Kind::BucketsLost => {
                self.stage.lose_buckets();
                self.note_lost_buckets();
            }
            Kind::BrokerLosesDisk => {
                self.arrange();
                self.stage.wipe_broker(spell.target);
                if self.layout.is_cluster() && self.layout.brokers == 1 {
                    self.note_lost_buckets();
                }
            }
            Kind::Restore => {
                self.stage.back_up_buckets();
                for state in (0..self.layout.instances()).map(|instance| self.files.state_of(instance)) {
                    copy_folder(&state, &state.with_extension("backup"));
                }
            }
            _ => {}
        }
    }

    fn restore(&mut self, spell: Spell) {
        let is_whole = spell.pick % 2 == 1 || !self.layout.is_cluster();
        for instance in (0..self.layout.instances()).filter(|instance| is_whole || *instance == spell.target)
        {
            self.kill(instance);
            let state = self.files.state_of(instance);
            copy_folder(&state.with_extension("backup"), &state);
            std::fs::File::create(state.join("restored")).unwrap();
        }

        if is_whole {
            self.stage.restore_buckets();
        }
        // Nobody knows which records are older than their servers.
        self.memory.lose_since(0);
    }

    fn change_machines(&mut self, Card { kind, pick, lasts, .. }: Card) {
        let machines = &mut self.machines;
        let arrivals: &[_] = match kind {
            Kind::Retire => return machines.retire(|machine| machine.group == Group::Retiring),
            Kind::PowerCut => return machines.cut_power(pick, lasts),
            Kind::Clone => return machines.start_clone(),
            Kind::Burst => {
                &[(Group::Web, 4 + pick % 12), (Group::Broken, 1), (Group::Slow, 1), (Group::Renamed, 2)]
            }
            Kind::NetworkDown | Kind::NetworkCutOff => &[(Group::Regional, ARRIVALS)],
            Kind::BadBatch => &[(Group::BadBatch, CANARY)],
            Kind::Scale => &[(Group::Spot, SPOT)],
            Kind::ShortVisit => &[(Group::Visitor, 6)],
            Kind::DieInAttempt => &[(Group::Fragile, 6)],
            Kind::DieInRenewal => &[(Group::Doomed, 6)],
            Kind::RuleShutsDown => &[(Group::Leaving, LEAVING)],
            // More than the brake may let through.
            Kind::BadHelper => &[(Group::Web, CANARY + 3)],
            // Give the fault something to act on.
            Kind::HelperFails
            | Kind::HelperDefers
            | Kind::StepFails
            | Kind::BadData
            | Kind::WrongVerifyKey
            | Kind::CaEndsSoon
            | Kind::FillDisk
            | Kind::Drain
            | Kind::RepliesLost
            | Kind::BrokerCutOff => &[(Group::Web, 2)],
            _ => &[],
        };
        for (group, count) in arrivals {
            machines.power_on(*group, *count);
        }
    }
}
