//! When the next card may be played.

use std::time::{Duration, Instant};

use super::account::NOT_DURABLE;
use super::deck::{Card, Kind, Subject};
use super::events::Event;
use super::files::{CANARY, DUE_FROM};
use super::machines::{Group, Machine, SPOT};
use super::{Month, hazards};
use crate::support::proxy::now_ms;

/// No further fault begins while a server has used more of its life, so events alone make none expire.
const CATCH_UP_AT: i64 = 55;
/// Once a server has been off for this long, no event hits an instance while any lists it as `serving`.
const INTERRUPT_WITHIN: Duration = Duration::from_secs(25);

impl Month {
    /// Whether a request for any server would be carried out at once.
    fn is_calm(&self) -> bool {
        let world = &self.world;
        let is_in_order = world
            .machines
            .healthy()
            .all(|(_, machine)| machine.is_done() && world.remembers(machine, now_ms()));

        self.can_renew() && !self.operator.has_requests() && is_in_order
    }

    /// Instances learn of a helper's or a table's new CA when they give it to a server.
    pub(super) fn is_ca_known(&self) -> bool {
        let world = &self.world;
        let mut requests =
            world.machines.healthy().filter_map(|(_, machine)| machine.record.configured.last());
        requests.any(|request| request.at_ms > world.files.ca_replaced)
    }

    /// Machines that lose power during `configure` keep their slots for two minutes. A new revision then has
    /// no room for the two victims that it takes to pause it.
    fn are_slots_blocked(&self) -> bool {
        self.accounts.values().any(|account| {
            let used = account.status["rollout"]["unconfirmed"].as_u64().unwrap_or_default();
            let mut dead = self.world.machines.all.iter().filter(|(_, machine)| machine.is_dead());
            used + 2 > CANARY as u64 && dead.any(|(name, _)| account.is_committed_to(name))
        })
    }

    /// An instance counts a server's silence anew after each start, so a series of restarts could keep it
    /// from ever finding the server absent.
    fn awaits_absence(&self) -> bool {
        let machines = self.world.machines.all.iter();
        let gone =
            machines.filter(|(_, machine)| machine.is_dead() && machine.since.elapsed() > INTERRUPT_WITHIN);
        let mut listed =
            gone.flat_map(|(name, _)| self.accounts.values().filter_map(|account| account.host(name)));

        listed.any(|host| host["state"] == "serving")
    }

    /// Why this card can't be played yet.
    pub(super) fn obstacle(&self, card: Card, earliest: Instant) -> Option<&'static str> {
        let machines = &self.world.machines;
        let is_fault = card.kind.subject() != Subject::Machines;
        let is_busy = self.under_way.iter().any(|event| event.card.kind.subject() == card.kind.subject());
        let is_unseen = |event: &Event| event.card.kind.needs_work() && !event.witnesses.is_empty();
        let is_behind =
            machines.healthy().any(|(_, machine)| machine.serves() && machine.age() > CATCH_UP_AT);
        // JetStream itself doesn't survive a second failure before it has recovered from the first.
        let is_recovering = self.world.outages.iter().any(|outage| outage.kind.subject() == Subject::Broker);
        // A journal is saved up to 30 s after its disk has room again. A kill before that is the loss of a disk.
        let is_unsaved = self.accounts.values().any(|account| account.fires(NOT_DURABLE));
        let has_queue =
            self.accounts.values().any(|account| account.status["fleet"]["waiting"].as_u64() > Some(5));
        let needs_server = matches!(card.kind, Kind::Clone | Kind::Reprovision);
        let scaled_out =
            machines.all.values().filter(|machine| machine.group == Group::Spot && machine.serves());
        let is_under_way = |kind| self.under_way.iter().any(|event| event.card.kind == kind);
        // The records of a cluster are in JetStream and in memory. Losing both at once calls for a restore.
        let restarts_all = [Kind::OtherToken, Kind::AddressRetired]
            .into_iter()
            .any(|kind| is_under_way(kind) || self.world.outages.iter().any(|outage| outage.kind == kind));
        let has_harmed = machines.all.values().any(Machine::is_harmed);
        let releases_during_harm =
            |first: Kind, second: Kind| first.releases_brakes(self.world.layout) && second.is_harmful();
        let would_allow_second_canary = self.under_way.iter().any(|event| {
            releases_during_harm(card.kind, event.card.kind)
                || releases_during_harm(event.card.kind, card.kind)
        });
        let has_hazard = self.under_way.iter().any(|event| event.card.kind.knowable_reason().is_some());
        let is_issuer_ending =
            [Kind::OldCa, Kind::CaEndsSoon, Kind::SignerEndsSoon].into_iter().any(is_under_way);
        let would_gain_time = !is_issuer_ending && self.is_ca_known();
        // A server that is called just before its fault begins can't be protected.
        let has_victim =
            hazards::threatened(card.kind, &self.world).any(|(_, machine)| machine.age() < DUE_FROM - 2);

        let obstacles = [
            (Instant::now() < earliest, "it is too early"),
            (is_fault && is_busy, "an event with its subject has not ended"),
            (self.under_way.iter().any(is_unseen), "an event has not shown"),
            (is_fault && is_behind, "renewal has not caught up"),
            (card.kind.subject() == Subject::Broker && is_recovering, "a broker has just returned"),
            (card.kind.subject() == Subject::Instance && is_unsaved, "a journal is only in memory"),
            (card.kind.subject() == Subject::Instance && self.awaits_absence(), "a server is not absent yet"),
            (card.kind.needs_work() && !self.is_clear(), "the instances don't work"),
            (card.kind.needs_work() && has_queue, "servers are still in the queue"),
            (card.kind == Kind::BadHelper && self.are_slots_blocked(), "dead machines hold the slots"),
            (card.kind.is_story() && !self.is_calm(), "renewal has other work"),
            (card.kind.is_latent() && !has_victim, "its servers are about to be called back"),
            (is_fault && is_under_way(Kind::OtherHostKey), "the operator still has to accept a key"),
            (card.kind == Kind::LoseDisk && has_hazard, "the instances need their records"),
            (card.kind == Kind::BrokerLosesDisk && restarts_all, "it has the only copy of the records"),
            (card.kind.is_harmful() && has_harmed, "the victims of the last fault would count as its own"),
            (would_allow_second_canary, "the brakes would be released during a harmful fault"),
            (card.kind == Kind::Reprovision && has_hazard, "the call would fail"),
            (card.kind == Kind::Reprovision && !would_gain_time, "new credentials would not last longer"),
            (card.kind == Kind::ScaleIn && machines.coming_due().next().is_none(), "no server is due"),
            (card.kind == Kind::ScaleIn && scaled_out.count() < SPOT / 3, "too few of its machines serve"),
            (card.kind == Kind::Drain && !self.is_steady(), "the instances are not ready"),
            (needs_server && machines.youngest().is_none(), "no server has settled"),
            // A clone that starts during the call of its original can't be told from it.
            (card.kind == Kind::Clone && self.operator.has_requests(), "a server is about to be called back"),
        ];
        obstacles.into_iter().find_map(|(applies, why)| applies.then_some(why))
    }
}
