//! No harm: what must never happen to the machines, whatever else goes on.

use std::collections::BTreeMap;

use quartermaster_common::clock::unix_ms;

use super::deck::Kind;
use super::files::CANARY;
use super::operator::Operator;
use super::tally::{Check, Tally};
use super::timing::{millis, tell, timing};
use super::world::World;
use crate::stage::identity;

/// A time in which the rules or the helper produce a harmful configuration.
struct BadTime {
    began: i64,
    /// The operator's count at its beginning.
    resumes: usize,
}

#[derive(Default)]
pub struct HarmJudge {
    bad_time: Option<BadTime>,
    /// For each instance, when it last could not have heard the original of the clone.
    deaf_at: BTreeMap<String, i64>,
}

impl HarmJudge {
    pub fn judge(&mut self, world: &mut World, operator: &Operator, tally: &mut Tally) {
        let serving =
            world.machines.healthy().filter(|(_, machine)| machine.serves() && !machine.refuses_requests());
        let expired = serving
            .map(|(name, machine)| (name, machine.record.expires))
            .find(|(_, end)| *end <= Some(unix_ms() / 1000));
        tally.judge(
            Check::Expiry,
            "the fleet",
            expired.map(|(name, _)| format!("{name} has no valid credential")),
        );
        self.judge_clone(world, tally);

        let Some(spell) = world.history.present().find(|spell| spell.kind.is_harmful()) else {
            self.bad_time = None;
            return world.machines.repair();
        };
        let bad_time = self.bad_time.get_or_insert(BadTime { began: spell.began, resumes: operator.resumes });
        bad_time.judge(world, operator, tally);
    }

    /// Without a bound host key, an original that can't be heard can't be told from one that is gone.
    fn judge_clone(&mut self, world: &mut World, tally: &mut Tally) {
        let Some((name, clone)) = world.machines.clone.clone() else { return };
        let original = &world.machines.all[&name];
        if original.is_ambiguous {
            return;
        }

        let is_heard = original.serves() && !world.is_out_of_reach(&name);
        for instance in
            (0..world.layout.instances()).filter(|instance| !is_heard || world.is_cut_off(*instance))
        {
            self.deaf_at.insert(identity(instance), unix_ms());
        }
        let Some(first) = clone.configured.first() else { return tally.judge(Check::Clone, &name, None) };

        let is_bound = world.layout.has_admission && world.memory.gaps.is_empty();
        let was_deaf =
            self.deaf_at.get(&first.by).is_some_and(|at| first.at_ms - at < millis(timing().round_trip));
        tally.demand(Check::Clone, &name, was_deaf && !is_bound, || {
            format!("{} provisioned its clone", first.by)
        });

        tell(&format!("the clone of {name} was provisioned, and both are switched off"));
        world.machines.switch_off_clone();
        world.machines.all.get_mut(&name).unwrap().is_ambiguous = true;
        world.machines.retire(|machine| machine.is_ambiguous);
    }
}

impl BadTime {
    /// Limits the harm to new machines. `failures.rs` does that for running servers.
    fn judge(&self, world: &World, operator: &Operator, tally: &mut Tally) {
        let harmed =
            world.machines.all.iter().filter(|(_, machine)| machine.is_harmed() && !machine.has_served);
        let victims: Vec<_> = harmed.map(|(name, _)| name).collect();

        // New machines go as fast as the good results of their revision allow.
        let has_good_results = world
            .history
            .since(self.began)
            .any(|spell| matches!(spell.kind, Kind::BadData | Kind::RegionTypo));
        if victims.is_empty() || has_good_results {
            return;
        }

        let allowed = CANARY * (1 + self.fresh_starts(world));
        let released = CANARY * (operator.resumes - self.resumes);
        tally.demand(Check::Canary, "new machines", victims.len() <= allowed + released, || {
            format!("it has reached {victims:?}")
        });
    }

    /// How often a new revision has begun, or the results were lost. Each rightly gets its own canaries.
    fn fresh_starts(&self, world: &World) -> usize {
        let revisions =
            world.history.since(self.began).filter(|spell| spell.kind.changes_revision(world.layout));
        let changes = revisions.flat_map(|spell| [Some(spell.began), spell.ended]).flatten();
        let losses = world.memory.gaps.iter().map(|gap| gap.end);
        changes.chain(losses).filter(|at| *at > self.began).count()
    }
}
