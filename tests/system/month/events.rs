//! What each event does to the site, and whom it affects.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::deck::{Card, Kind, Layout, Subject};
use super::files::{CANARY, DEAD_BROKER, LIFE, SHORT_LIFE, YEAR};
use super::hazards::threatened;
use super::machines::{Group, SPOT};
use super::network::Node;
use super::operator::Operator;
use super::reasons;
use super::rules::MissingRows;
use super::tally::Tally;
use super::world::{Outage, World};

/// The life of the login that expires, in seconds.
const LAST_SECONDS: u8 = 4;
const TOKEN: &str = "s3cret";
const OTHER_TOKEN: &str = "n3w-token";

impl Kind {
    /// Whether it is one of those in `stories.rs`, which need instances that can renew.
    pub const fn is_story(self) -> bool {
        self.is_latent() || matches!(self, Self::PolicyChange | Self::PolicyFailover | Self::RuleShutsDown)
    }

    /// Whether it only shows while instances work. It waits for that, and the next card waits until it has shown.
    pub const fn needs_work(self) -> bool {
        matches!(
            self,
            Self::Clone
                | Self::HelperFails
                | Self::HelperDefers
                | Self::BadHelper
                | Self::BadData
                | Self::WrongVerifyKey
                | Self::CaEndsSoon
                | Self::FillDisk
                | Self::Maintenance
        )
    }

    /// Whether machines that are configured now don't come up.
    pub const fn is_harmful(self) -> bool {
        matches!(self, Self::BadHelper | Self::BadData)
    }

    /// Whether its beginning or its end rightly lets another `canary` servers through.
    pub fn releases_brakes(self, layout: Layout) -> bool {
        match self {
            // Another file for the CA or for `jwt_verify_cert` begins a revision.
            Self::SignerEndsSoon | Self::SignerExpired => layout.has_certificates,
            Self::WrongVerifyKey => true,
            // A single instance has the only copy of its results.
            Self::LoseDisk => !layout.is_cluster(),
            // A pause ends with `resume`.
            _ => self.pauses(),
        }
    }

    pub const fn pauses(self) -> bool {
        matches!(self, Self::Pause | Self::Maintenance)
    }
}

pub struct Event {
    pub card: Card,
    /// The instances that still have to show its reason. It lasts until they have.
    pub witnesses: BTreeSet<String>,
    /// `None` while a story still needs it.
    pub earliest_end: Option<Instant>,
    began: Instant,
    instance: usize,
    broker: usize,
}

impl Event {
    pub async fn begin(card: Card, world: &mut World, operator: &mut Operator, tally: &mut Tally) -> Self {
        // Some events would hardly matter to a standby.
        let hits_leader =
            card.pick < 300 || matches!(card.kind, Kind::FillDisk | Kind::Maintenance | Kind::Kill);
        let leader = if hits_leader { world.leader() } else { None };
        let instance = leader.unwrap_or(card.pick % world.members.len());
        let identity = world.members[instance].identity.clone();

        let hits_one_instance = card.kind.subject() == Subject::Instance && !card.kind.is_latent();
        let mut broker = card.pick % world.layout.brokers;
        let mut victims = BTreeSet::new();
        if card.kind.subject() == Subject::Broker {
            let has_instance = |number: &usize| world.network.clients_of(*number).contains(&identity);
            broker = (0..world.layout.brokers).find(has_instance).unwrap_or(broker);
            victims =
                if world.layout.brokers == 1 { world.instances() } else { world.network.clients_of(broker) };
            world.tell(&format!("{:?} of broker{broker}", card.kind));
        } else if hits_one_instance {
            victims.insert(identity.clone());
            world.tell(&format!("{:?} of {identity}", card.kind));
        } else {
            world.tell(&format!("{:?}", card.kind));
        }

        match card.kind {
            Kind::Pause | Kind::Maintenance => operator.set_pause(world, tally, true).await,
            Kind::Reprovision => operator.reprovision(world, tally).await,
            Kind::LoseDisk if !world.layout.is_cluster() => operator.state_was_lost(),
            Kind::OtherHostKey => operator.accept_other_key(world, tally).await,
            Kind::Drain => {
                world.draining = Some(instance);
                world.held_down = Some(instance);
                operator.order(world, tally, &["drain", "--instance", &identity]).await;
            }
            _ => {}
        }

        let witnesses = reasons::witnesses(card.kind, world, &victims);
        if (hits_one_instance || card.kind.subject() == Subject::Broker) && card.kind != Kind::FillDisk {
            let ended = (card.kind == Kind::Maintenance).then(Instant::now);
            world.outages.push(Outage { kind: card.kind, victims, began: Instant::now(), ended });
        }
        let began = Instant::now();
        let earliest_end = (!card.kind.is_latent()).then_some(began + card.lasts);
        let event = Self { card, witnesses, earliest_end, began, instance, broker };
        event.change_site(world).await;
        world.hazards.begin(card.kind);
        event.change_machines(world);

        // This request meets the failover.
        if matches!(card.kind, Kind::Kill | Kind::LoseDisk) && world.layout.is_cluster() {
            operator.reprovision(world, tally).await;
        }
        event
    }

    async fn change_site(&self, world: &mut World) {
        let files = &mut world.files;
        match self.card.kind {
            Kind::HelperFails => files.write("mood", "echo 'the database is down' >&2; exit 1"),
            Kind::HelperDefers => files.write("mood", r#"echo '{"defer": true, "msg": "not yet"}'; exit"#),
            Kind::BadHelper => files.set_broker_in_code(Some(DEAD_BROKER)),
            Kind::BadData => files.set_broker_in_data(Some(DEAD_BROKER)),
            Kind::TableEmptied => files.change_rules(|rules| rules.missing = MissingRows::All),
            Kind::RowsLost => files.change_rules(|rules| rules.missing = MissingRows::Odd),
            Kind::AddressRetired => world.rename_brokers().await,
            Kind::AddressReused => {
                files.site.broker.restart();
                world.network.open_old_addresses(Some(files.site.broker.port())).await;
            }
            Kind::OtherToken => world.replace_token(TOKEN, OTHER_TOKEN),
            Kind::WrongVerifyKey => files.copy("issuer/fleet.public", "verify.public"),
            Kind::SignerEndsSoon => files.write_signer(SHORT_LIFE),
            Kind::SignerExpired => files.write_signer(-1),
            Kind::LoginExpires => files.write_login(LAST_SECONDS.into()),
            Kind::OldCa => files.write_ca(LIFE - 10),
            Kind::CaEndsSoon => files.write_ca(SHORT_LIFE),
            Kind::Maintenance => world.members[self.instance].kill(),
            Kind::Kill => world.stop(self.instance),
            Kind::LoseDisk => world.lose_disk(self.instance),
            Kind::Freeze => world.freeze(self.instance, Signal::STOP),
            Kind::FillDisk => world.members[self.instance].process().limit_files(Some(1)),
            Kind::InstanceCutOff => world.network.set_cut_off(Node::Instance(self.instance), true),
            Kind::BrokerDown | Kind::BrokerLosesDisk => world.network.brokers[self.broker].stop(),
            Kind::BrokerCutOff => world.network.set_cut_off(Node::Broker(self.broker), true),
            _ => {}
        }
    }

    fn change_machines(&self, world: &mut World) {
        let machines = &mut world.machines;
        let Card { kind, pick, lasts, .. } = self.card;
        match kind {
            Kind::Burst => {
                machines.power_on(Group::Web, 4 + pick % 12);
                machines.power_on(Group::Broken, 1);
                machines.power_on(Group::Slow, 1);
                machines.power_on(Group::Renamed, 2);
            }
            Kind::ScaleOut => machines.power_on(Group::Spot, SPOT),
            Kind::ScaleIn => world.switch_off(Group::Spot),
            Kind::Retire => world.switch_off(Group::Retiring),
            Kind::ShortVisit => machines.power_on(Group::Visitor, 6),
            Kind::PowerCut => machines.cut_power(pick, 3 * lasts),
            Kind::Clone => machines.start_clone(),
            // More than the brake may let through.
            Kind::BadHelper => machines.power_on(Group::Web, CANARY + 3),
            // Give the fault something to act on.
            Kind::HelperFails
            | Kind::HelperDefers
            | Kind::BadData
            | Kind::WrongVerifyKey
            | Kind::CaEndsSoon
            | Kind::FillDisk
            | Kind::BrokerCutOff => machines.power_on(Group::Web, 2),
            _ => {}
        }
    }

    /// What happens while it lasts.
    pub fn proceed(&mut self, world: &mut World) {
        let kind = self.card.kind;
        let outage = world.outages.iter_mut().find(|outage| outage.kind == kind);
        let has_expired = self.began.elapsed() > Duration::from_secs(u64::from(LAST_SECONDS) + 1);
        match (kind, outage) {
            // A broker only looks at the certificate when a client connects.
            (Kind::LoginExpires, None) if has_expired => {
                world.network.hang_up_instances();
                world.outages.push(Outage {
                    kind,
                    victims: world.instances(),
                    began: Instant::now(),
                    ended: None,
                });
            }
            (Kind::BrokerCutOff, Some(outage)) => {
                outage.victims = world.network.clients_of(self.broker);
                // An instance that has moved to another broker has nothing to report.
                self.witnesses.retain(|instance| outage.victims.contains(instance));
            }
            _ => {}
        }
    }

    /// Whether it may keep instances from provisioning.
    pub fn hinders_work(&self) -> bool {
        !matches!(self.card.kind.subject(), Subject::Machines | Subject::Ca)
            && self.card.kind != Kind::SignerEndsSoon
    }

    /// Whether it may keep servers from being renewed.
    pub fn hinders_renewal(&self) -> bool {
        self.card.kind.subject() != Subject::Machines
    }

    pub fn is_over(&self, world: &World) -> bool {
        let is_draining = self.card.kind == Kind::Drain && world.draining.is_some();
        let has_lasted = self.earliest_end.is_some_and(|end| end <= Instant::now());
        let holds_renewal = || threatened(self.card.kind, world).any(|(_, machine)| machine.is_due());
        let is_untried = self.card.kind == Kind::TableEmptied && !holds_renewal();
        has_lasted && self.witnesses.is_empty() && !is_draining && !is_untried
    }

    pub async fn end(self, world: &mut World, operator: &mut Operator, tally: &mut Tally) {
        let kind = self.card.kind;
        world.hazards.end(kind);

        let files = &mut world.files;
        match kind {
            Kind::Retire => operator.forget(world, tally, Group::Retiring.prefix()).await,
            Kind::HelperFails | Kind::HelperDefers => files.write("mood", ""),
            Kind::BadData => {
                files.set_broker_in_data(None);
                operator.may_need_resume = world.may_be_unproven();
            }
            Kind::BadHelper => files.set_broker_in_code(None),
            Kind::TableEmptied | Kind::RowsLost => {
                files.change_rules(|rules| rules.missing = MissingRows::None);
            }
            Kind::AddressRetired | Kind::AddressReused => world.network.open_old_addresses(None).await,
            Kind::OtherToken => world.replace_token(OTHER_TOKEN, TOKEN),
            Kind::OtherHostKey => operator.accept_real_key(world, tally).await,
            Kind::WrongVerifyKey => files.copy("plain/signer.public", "verify.public"),
            Kind::SignerEndsSoon | Kind::SignerExpired => files.copy("good-signer", "signer"),
            Kind::LoginExpires => files.write_login(YEAR),
            Kind::OldCa | Kind::CaEndsSoon => files.write_ca(YEAR),
            Kind::Kill | Kind::LoseDisk | Kind::Drain => world.held_down = None,
            Kind::Freeze => world.freeze(self.instance, Signal::CONT),
            Kind::FillDisk => world.members[self.instance].process().limit_files(None),
            Kind::InstanceCutOff => world.network.set_cut_off(Node::Instance(self.instance), false),
            Kind::BrokerDown => world.network.brokers[self.broker].restart(),
            Kind::BrokerLosesDisk => world.network.replace_broker(self.broker).await,
            Kind::BrokerCutOff => {
                assert!(!world.network.hears_peer(self.broker).await, "the brokers bypass the relays");
                world.network.set_cut_off(Node::Broker(self.broker), false);
            }
            _ => return,
        }

        world.end_outage(kind);
    }
}
