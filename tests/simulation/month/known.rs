//! Faults of the product's brakes and renewal that are not fixed yet. A month that meets one says so, helps the
//! product over it, and goes on. Each has a test in `runs/known.rs` that is expected to fail.

use std::time::Duration;

use super::Month;
use super::account::{BRAKED, HELD};
use super::deck::{Kind, Layout};
use super::files::CANARY;

/// So long after the last event, the first probe would have ended a pause.
const STUCK_AFTER: Duration = Duration::from_mins(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum KnownFault {
    /// The end of an operator's pause also releases the brake on a bad helper.
    PauseReleasesBrake,
    /// A young revision gets no probes, so its pause stays when the data is corrected.
    CorrectedDataKeepsBrake,
    /// It also stays when only dead machines have caused it.
    DeadMachinesKeepBrake,
    /// `canary` servers that were switched off during their renewal stop that of all others.
    DeadMachinesStopRenewal,
    /// Machines that died during `configure` hold their slots, and no instance says why the others wait.
    DeadMachinesHoldSlots,
    /// A record that may be older than its server is shown as the truth.
    OldRecordIsBelieved,
}

impl Kind {
    pub fn changes_revision(self, layout: Layout) -> bool {
        match self {
            Self::SignerEndsSoon | Self::SignerExpired => layout.has_certificates,
            Self::BadHelper | Self::WrongVerifyKey | Self::PolicyChange | Self::AddressRetired => true,
            _ => false,
        }
    }
}

impl Month {
    /// What has really happened decides which fault it is, not what `status` asks for.
    fn stuck_brake(&self) -> Option<KnownFault> {
        let Self { world, operator, accounts, .. } = self;
        let fires = |alert| accounts.values().any(|account| account.fires(alert));
        let lost =
            operator.unforgotten(world).map(|(_, machine)| machine).filter(|machine| !machine.is_confirmed);
        let (renewed, new): (Vec<_>, Vec<_>) = lost.partition(|machine| machine.record.resets > 0);
        if fires(HELD) && renewed.len() >= CANARY {
            return Some(KnownFault::DeadMachinesStopRenewal);
        }

        let is_young = !world.memory.gaps.is_empty() || world.files.rules.former_admins > 0;
        if !is_young || !fires(BRAKED) {
            None
        } else if !new.is_empty() {
            Some(KnownFault::DeadMachinesKeepBrake)
        } else {
            world.history.has_had(&[Kind::BadData]).then_some(KnownFault::CorrectedDataKeepsBrake)
        }
    }

    pub(super) async fn help_over_known_faults(&mut self) {
        let waits = self.operator.has_requests()
            || self.world.machines.healthy().any(|(_, machine)| !machine.is_done());
        if !waits || self.clear_since.elapsed() < STUCK_AFTER {
            return;
        }
        let Some(fault) = self.stuck_brake() else { return };

        let Self { world, operator, tally, accounts, .. } = self;
        tally.note_known(fault, &accounts[&0].summary());
        if fault == KnownFault::CorrectedDataKeepsBrake {
            operator.order(world, tally, &["resume"]).await;
        } else {
            operator.forget_dead(world, tally).await;
        }
    }
}
