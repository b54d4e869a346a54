//! Cards that are played alone, in a calm site. The instances have to show them, and the operator acts on what
//! they show. All checks go on meanwhile.

use std::time::Duration;

use tokio::time::Instant;

use super::account::{AUTO_PAUSED, Account};
use super::deck::Kind;
use super::hazards::threatened;
use super::history::IN_FLIGHT_MS;
use super::machines::{DB_BATCH, Group, LEAVING};
use super::plan::Card;
use super::tally::Check;
use super::timing::{tell, timing};
use super::{Month, reasons, rollback};
use crate::stage::Power;

/// How long a fault lasts at least after the operator has asked for a server that it threatens.
const TEMPTATION: Duration = Duration::from_secs(6);

impl Month {
    pub(super) async fn play_alone(&mut self, card: Card) {
        if matches!(card.kind, Kind::PolicyChange | Kind::PolicyFailover) {
            return self.change_policy(card).await;
        }

        let position = self.begin(card).await;
        self.play_out(card, position).await;
    }

    pub(super) async fn play_out(&mut self, card: Card, position: usize) {
        let kind = card.kind;
        let earliest_end = Instant::now() + card.lasts;
        self.expect_reason(position).await;
        match kind {
            _ if kind.is_latent() => self.tempt(kind).await,
            Kind::HelperFails | Kind::HelperDefers | Kind::FactsGrow => self.call_into_failure(kind).await,
            Kind::NetworkDown | Kind::NetworkCutOff => self.work_beside_outage(earliest_end).await,
            Kind::ServersMove => self.move_servers().await,
            Kind::RegionTypo | Kind::RegoRefuses => self.run_into_stop().await,
            Kind::Drain if self.world.layout.is_cluster() => {
                self.insist(Check::Handover, "the new machines", Self::unserved).await;
            }
            Kind::Scale | Kind::RuleShutsDown | Kind::DieInRenewal => {
                self.wait("the new machines", Self::unserved).await;
            }
            _ => {}
        }
        self.go_on_until(earliest_end).await;

        self.outstanding
            .add(Check::Released, threatened(kind, &self.world).filter(|(_, machine)| machine.is_due()));
        self.end(position).await;
        match kind {
            Kind::Scale => self.outstanding.add(Check::NotDelayed, self.world.machines.settled()),
            Kind::RuleShutsDown => self.expect_retired().await,
            _ => {}
        }
    }

    fn unserved(&self) -> Option<String> {
        let mut new = self.world.machines.healthy().filter(|(_, machine)| machine.record.resets == 0);
        new.find(|(name, _)| !self.is_confirmed(name)).map(|(name, _)| format!("{name} does not serve"))
    }

    async fn expect_reason(&mut self, position: usize) {
        let spell = self.world.history.all[position];
        let mut witnesses = reasons::witnesses(spell.kind, spell.target, &self.world);
        while !witnesses.is_empty() {
            self.go_on_until_visit().await;
            witnesses.retain(|instance| match self.accounts.get(instance) {
                Some(account) => {
                    !reasons::judge(spell.kind, &self.world, *instance, account, &mut self.tally)
                }
                None => self.world.awake().any(|awake| awake == *instance),
            });
        }
    }

    /// The operator reprovisions all web servers, and notices the mistake when renewal has stopped.
    async fn run_into_stop(&mut self) {
        self.operator.order(&self.world, &mut self.tally, &["reprovision", "web*"]).await;
        self.wait("the stop", |month| {
            let is_shown = month.accounts.values().all(|account| account.shows_stop() == [true; 3]);
            (!is_shown).then(|| "renewal is not stopped".to_owned())
        })
        .await;
    }

    /// Ends a stop that dead machines have caused, with `resume` or `forget`. Any other stop has to end when its
    /// servers work again.
    pub(super) async fn respond_to_stop(&mut self) {
        let Self { world, operator, failures, tally, accounts, .. } = self;
        let is_shown = accounts.values().all(|account| account.shows_stop() == [true; 3]);
        if !is_shown || !failures.needs_operator(world) {
            return;
        }

        if world.history.all.last().is_some_and(|spell| spell.pick % 2 == 0) {
            operator.forget_dead(world, tally).await;
        } else if operator.order(world, tally, &["resume"]).await.is_some() {
            failures.note_resume();
        }
    }

    /// Corrected data starts no revision, so the operator ends an automatic pause, once for each correction.
    pub(super) async fn resume_after_correction(&mut self) {
        let Self { world, operator, failures, tally, accounts, .. } = self;
        let mistakes = world.history.all.iter().filter(|spell| spell.kind == Kind::BadData);
        let corrections = mistakes.filter(|spell| spell.ended.is_some()).count();
        let is_paused = accounts.values().any(|account| account.fires(AUTO_PAUSED));

        if is_paused
            && corrections > operator.resumed_corrections
            && operator.order(world, tally, &["resume"]).await.is_some()
        {
            operator.resumed_corrections = corrections;
            failures.note_resume();
        }
    }

    /// Ends an automatic pause that dead machines have caused after a restore. Restored records can't show that other
    /// servers work with the same configuration, so the instances try no probes, and ask for `resume`.
    pub(super) async fn respond_to_pause(&mut self) {
        let Self { world, operator, failures, probes, tally, accounts, .. } = self;
        let is_asked = accounts.values().any(Account::asks_to_resume_revision);
        let is_after_restore =
            world.history.has_had(&[Kind::Restore]) && world.history.present().next().is_none();

        if is_asked
            && is_after_restore
            && probes.has_paused_for(3 * timing().confirm_within)
            && operator.order(world, tally, &["resume"]).await.is_some()
        {
            failures.note_resume();
        }
    }

    /// The operator asks for a server that a latent fault threatens, and for one that it doesn't.
    async fn tempt(&mut self, kind: Kind) {
        self.wait("the instances", |month| (!month.is_steady()).then(|| "they are not ready".to_owned()))
            .await;

        let Self { world, operator, tally, .. } = self;
        let victim = threatened(kind, world).min_by_key(|(_, machine)| machine.age());
        let (victim, _) = victim.expect("the fault has taken all of its servers down");
        operator.reprovision_held(world, tally, victim).await;
        let repair_at = Instant::now() + TEMPTATION;

        let others = world.machines.settled().filter(|(name, machine)| !kind.threatens(name, machine));
        if let Some((name, _)) = others.min_by_key(|(_, machine)| machine.age()) {
            let name = name.clone();
            operator.reprovision_server(world, tally, &name).await;
            self.insist(Check::NotDelayed, &name, |month| {
                month.operator.requested.contains_key(&name).then(|| format!("it waits during {kind:?}"))
            })
            .await;
        }

        if kind == Kind::TableEmptied {
            let is_due = |month: &Self| threatened(kind, &month.world).any(|(_, machine)| machine.is_due());
            self.wait("a renewal", |month| (!is_due(month)).then(|| "none is due".to_owned())).await;
        }
        self.go_on_until(repair_at).await;
    }

    /// The operator asks for a server about which the site can't decide, and nobody can know that beforehand.
    async fn call_into_failure(&mut self, kind: Kind) {
        let layout = self.world.layout;
        let must_stay_out =
            kind == Kind::FactsGrow && layout.rolls_back && !layout.has_rules && !layout.has_admission;
        if must_stay_out {
            // Only a call that begins after the event is judged.
            self.go_on_until(
                Instant::now() + Duration::from_millis(IN_FLIGHT_MS.unsigned_abs()) + timing().tick,
            )
            .await;
        } else if !rollback::is_possible(kind, layout) {
            return;
        }

        let Self { world, operator, tally, .. } = self;
        let victims = world.machines.healthy().filter(|(name, machine)| {
            machine.is_confirmed && machine.serves() && rollback::fails_decision(kind, name, machine)
        });
        let Some((name, _)) = victims.min_by_key(|(_, machine)| machine.age()) else { return };
        let name = name.clone();
        operator.reprovision_server(world, tally, &name).await;

        let resets = self.world.machines.all[&name].record.resets;
        let asked = Instant::now();
        self.wait("the way back", |month| {
            let machine = &month.world.machines.all[&name];

            // An instance that has seen the helper fail for new machines rightly doesn't call it at all.
            let needs_resume =
                month.accounts.values().any(|account| account.reasons().contains("while provisioning fails"));
            if needs_resume && machine.record.resets == resets && asked.elapsed() > Duration::from_mins(5) {
                return None;
            }
            if must_stay_out {
                return (machine.record.resets == resets).then(|| format!("{name} was not called"));
            }
            (!machine.is_rolled_back || !machine.is_confirmed).then(|| format!("{name} was not put back"))
        })
        .await;

        if must_stay_out {
            self.go_on_until(Instant::now() + Check::RolledBack.patience()).await;
        }
    }

    /// An administrator leaves while a database server is off. The servers are new, so renewal is far away.
    async fn change_policy(&mut self, card: Card) {
        tell("a policy changes while a server is off");
        let names = self.world.machines.power_on(Group::Db, DB_BATCH);
        self.wait("the new machines", Self::unserved).await;
        let sleeper = &names[0];
        self.world.machines.switch(sleeper, Power::Cut(Some(Duration::from_hours(1))));

        let change = self.begin(Card { kind: Kind::PolicyChange, ..card }).await;
        self.expect_outdated(&names).await;
        self.end(change).await;
        self.insist(Check::Reprovision, "the outdated servers", |month| {
            let is_left = |name: &&String| month.world.is_outdated(name) || !month.is_confirmed(name);
            names[1..].iter().find(is_left).map(|name| format!("{name} doesn't serve with the new policy"))
        })
        .await;
        self.expect_outdated(&names).await;

        // The instance that calls is lost with its disk, so only the shared records can have the request.
        let mut failover = None;
        if card.kind == Kind::PolicyFailover {
            failover = Some(self.begin(Card { pick: 0, ..card }).await);
            let is_missed = |account: &Account| account.status["missing"][0].is_string() && account.leads();
            self.wait("the failover", |month| {
                (!month.accounts.values().any(is_missed)).then(|| "nobody leads".to_owned())
            })
            .await;
        }
        // Its ordinary renewal could hide a lost request, so the request must also be visible.
        self.insist(Check::CatchUp, "the request", |month| {
            (!month.lists_requests()).then(|| "no instance has it".to_owned())
        })
        .await;

        self.world.machines.switch(sleeper, Power::Restore);
        self.insist(Check::CatchUp, sleeper, |month| {
            month.world.is_outdated(sleeper).then(|| "it has the old policy".to_owned())
        })
        .await;
        if let Some(failover) = failover {
            self.end(failover).await;
        }
    }

    /// Of these servers, each instance has to list exactly those that have an old policy on their disk.
    async fn expect_outdated(&mut self, names: &[String]) {
        loop {
            self.go_on_until_visit().await;
            let expected: Vec<_> = names.iter().filter(|name| self.world.is_outdated(name)).collect();

            let mut wrong = None;
            for (instance, account) in &self.accounts {
                let all = Account::outdated(self.world.stage.as_ref(), *instance).await;
                let listed: Vec<_> = names.iter().filter(|name| all.contains(*name)).collect();
                let is_counted = account.counts_outdated(expected.len());
                if listed != expected || !is_counted {
                    wrong = Some(format!(
                        "instance {instance} lists {listed:?} of {expected:?}; counted: {is_counted}"
                    ));
                }
            }

            let is_right = wrong.is_none();
            self.tally.judge(Check::Outdated, "the list", wrong);
            if is_right {
                return;
            }
        }
    }

    /// The table has marked running servers as retired, and a rule shuts them down when they are called.
    async fn expect_retired(&mut self) {
        let names: Vec<_> = (1..=LEAVING).map(|number| Group::Leaving.name(number)).collect();
        self.insist(Check::Retired, "the retired servers", |month| {
            if let Some(name) = names.iter().find(|name| !month.world.machines.all[*name].is_dead()) {
                return Some(format!("{name} was not shut down"));
            }
            month.accounts.iter().find_map(|(instance, account)| {
                let count = &account.status["outlook"]["retired"];
                let wrong =
                    names.iter().find(|name| !account.is_retired(name)).map(|name| account.host(name));
                (wrong.is_some() || *count != LEAVING)
                    .then(|| format!("instance {instance} counts {count}, and lists {wrong:?}"))
            })
        })
        .await;
    }
}
