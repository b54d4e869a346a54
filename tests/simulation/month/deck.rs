//! The layouts of a site, and the deck of events.

/// The seeds from this one on have a second broker network.
pub const FIRST_SEED_WITH_NETWORKS: u64 = 1000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layout {
    pub mode: &'static str,
    pub brokers: usize,
    /// Servers get certificates from Quartermaster, which logs in with one. Otherwise they get tokens.
    pub has_certificates: bool,
    /// Rules and a table decide what servers get. Otherwise a helper does.
    pub has_rules: bool,
    pub has_admission: bool,
    /// `renewal.put_back`
    pub rolls_back: bool,
    /// `helper_dry_run`
    pub has_dry_runs: bool,
    /// One step before `configure`, and one afterwards that runs only once.
    pub has_steps: bool,
    /// `fleet.networks` declares the network `east`, and the rules or the helper send some servers there.
    pub has_second_network: bool,
}

impl Layout {
    pub fn of(seed: u64) -> Self {
        let (mode, brokers) =
            [("off", 1), ("election", 3), ("shared", 3), ("off", 3), ("election", 1), ("shared", 1)]
                [usize::try_from(seed % 6).unwrap()];
        let has_certificates = (seed / 6 + 1) % 3 == seed % 3;
        let has_rules = seed / 3 % 3 != seed % 3;
        let has_admission = has_rules || seed % 2 == 1;
        Self {
            mode,
            brokers,
            has_certificates,
            has_rules,
            has_admission,
            rolls_back: seed % 5 != 4,
            has_dry_runs: !has_rules && seed % 11 >= 5,
            has_steps: seed % 7 >= 4,
            has_second_network: seed >= FIRST_SEED_WITH_NETWORKS,
        }
    }

    pub fn is_cluster(self) -> bool {
        self.mode != "off"
    }

    pub fn instances(self) -> usize {
        if self.is_cluster() { 3 } else { 1 }
    }

    pub fn permits(self, kind: Kind) -> bool {
        match kind {
            Kind::BrokerCutOff => self.brokers > 1,
            Kind::BucketsLost => self.is_cluster(),
            Kind::LoginExpires => self.has_certificates,
            Kind::OldCa | Kind::CaEndsSoon => !self.has_certificates,
            Kind::HelperFails | Kind::HelperDefers | Kind::HelperStamps => !self.has_rules,
            Kind::HelperBroken => self.has_dry_runs,
            Kind::StepFails => self.has_steps,
            Kind::TableEmptied
            | Kind::RowsLost
            | Kind::RuleShutsDown
            | Kind::PolicyChange
            | Kind::PolicyLocksOut => self.has_rules,
            Kind::PolicyFailover => self.has_rules && self.is_cluster(),
            Kind::OtherHostKey => self.has_admission,
            Kind::NetworkDown | Kind::NetworkCutOff | Kind::ServersMove => self.has_second_network,
            _ => true,
        }
    }
}

/// What an event happens to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subject {
    Machines,
    /// The helper, or the rules and their table.
    Helper,
    Address,
    Keys,
    Ca,
    Operator,
    Instance,
    Broker,
    /// The second broker network.
    Network,
}

/// Declares the kinds together with the deck, so that none can be left out of it.
macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident: $subject:ident, $cards:literal;)*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Kind { $($(#[$doc])* $kind),* }

        /// Each kind with its subject, and the number of its cards.
        pub const DECK: &[(Kind, Subject, usize)] = &[$((Kind::$kind, Subject::$subject, $cards)),*];
    };
}

kinds! {
    /// New machines, among them a broken one, a slow one, and some that the helper renames.
    Burst: Machines, 1;
    /// Broken machines cause an automatic pause, and good ones follow.
    BadBatch: Machines, 1;
    /// More machines arrive than an instance provisions at once. At the end, they are switched off together.
    Scale: Machines, 1;
    /// Six machines lose power for good while they are being configured.
    DieInAttempt: Machines, 1;
    /// Six servers are switched off for good as soon as they are called back.
    DieInRenewal: Machines, 1;
    /// Six new machines are switched off as soon as they are configured.
    ShortVisit: Machines, 1;
    PowerCut: Machines, 2;
    Clone: Machines, 1;
    /// Three servers are switched off, and the operator forgets them.
    Retire: Machines, 1;
    Reprovision: Machines, 2;
    /// These two only happen in real runs.
    HelperFails: Helper, 2;
    HelperDefers: Helper, 1;
    /// It fails in dry runs too.
    HelperBroken: Helper, 2;
    /// The step after `configure` does.
    StepFails: Helper, 3;
    /// The facts of some running servers no longer fit into a message.
    FactsGrow: Helper, 1;
    /// The helper's file or the rules name a dead broker.
    BadHelper: Helper, 1;
    /// The helper's data or the table does, so there is no new revision.
    BadData: Helper, 1;
    /// They name another dead broker for each region. One region keeps its broker.
    RegionTypo: Helper, 1;
    /// They give servers a Rego policy that refuses every request. No preflight check can foresee that.
    RegoRefuses: Helper, 1;
    /// They give all servers another `loglevel`, for good.
    UnrelatedEdit: Helper, 1;
    /// From now on, each response of the helper has the time, and a value that differs for each server.
    HelperStamps: Helper, 2;
    /// Only the header is left.
    TableEmptied: Helper, 1;
    RowsLost: Helper, 1;
    RuleShutsDown: Helper, 1;
    /// A policy changes while a server is off, and the operator runs `reprovision --outdated`.
    PolicyChange: Helper, 1;
    /// The rules give some servers a policy that permits the administrator, but not the instances.
    PolicyLocksOut: Helper, 1;
    /// A policy changes, and the instance that calls servers back is lost before that server returns.
    PolicyFailover: Instance, 1;
    /// The instances move to new addresses of the brokers, and those in the older provisioning.jwt are closed.
    AddressRetired: Address, 1;
    /// They are closed for a while, and nothing else changes.
    AddressDown: Address, 1;
    /// The addresses in that file lead to the broker of another network.
    AddressReused: Address, 1;
    /// The instances are restarted with another `token`, and later with the right one.
    OtherToken: Keys, 1;
    /// The operator accepts another machine's key for the name of a running server.
    OtherHostKey: Keys, 1;
    WrongVerifyKey: Keys, 1;
    /// The signer is `jwt_signing_token`, or the CA of the section `certificates`.
    SignerEndsSoon: Keys, 1;
    SignerExpired: Keys, 1;
    /// The certificate of the instances expires, and they lose their connections.
    LoginExpires: Keys, 1;
    /// The helper's CA is about to expire when the month begins, and all servers with it.
    OldCa: Ca, 1;
    CaEndsSoon: Ca, 1;
    Pause: Operator, 2;
    /// Nobody responds if renewal stops.
    Unattended: Operator, 1;
    /// The operator pauses, and then kills and starts an instance.
    Maintenance: Instance, 1;
    Kill: Instance, 5;
    Freeze: Instance, 3;
    /// The instance is drained while a machine keeps one of its cycles open.
    Drain: Instance, 2;
    LoseDisk: Instance, 1;
    FillDisk: Instance, 2;
    /// Its connections stay open, and their data arrives when the partition ends.
    InstanceCutOff: Instance, 3;
    RepliesLost: Instance, 2;
    /// Its clock jumps by 25 s, and later back.
    ClockSkew: Instance, 2;
    /// A backup is made, and restored at the end: of one instance, or for an odd pick of all with their buckets.
    Restore: Instance, 1;
    /// They are deleted while all connections stay.
    BucketsLost: Broker, 1;
    BrokerDown: Broker, 3;
    BrokerLosesDisk: Broker, 1;
    /// The same for a broker's connections to its peers. It keeps its clients.
    BrokerCutOff: Broker, 3;
    /// The broker of the second network stops while new servers are on their way there.
    NetworkDown: Network, 1;
    /// The same, but only the instances lose that network, and their connections stay open at first.
    NetworkCutOff: Network, 1;
    /// The table or the helper's data assigns some servers to the other network, for good. Renewal moves them.
    ServersMove: Machines, 1;
    /// The rest have no cards for a storm, and one of them ends each month. Here, policies are changed on machines.
    PolicyEdited: Machines, 0;
    /// Servers run without their provisioning.jwt, and so without the agent that obeys calls.
    JwtRemoved: Machines, 0;
    /// A server is installed again with a provisioning.jwt that ends before its renewal.
    JwtEndsSoon: Machines, 0;
}

impl Kind {
    pub fn subject(self) -> Subject {
        DECK.iter().find(|(kind, ..)| *kind == self).unwrap().1
    }

    /// Whether it only tests the promise, after everything else.
    pub fn is_last(self) -> bool {
        DECK.iter().any(|(kind, _, cards)| *kind == self && *cards == 0)
    }

    pub fn changes_revision(self, layout: Layout) -> bool {
        match self {
            Self::SignerEndsSoon | Self::SignerExpired => layout.has_certificates,
            Self::BadHelper
            | Self::RegionTypo
            | Self::RegoRefuses
            | Self::UnrelatedEdit
            | Self::HelperStamps
            | Self::WrongVerifyKey
            | Self::PolicyChange
            | Self::PolicyLocksOut
            | Self::AddressRetired => true,
            _ => false,
        }
    }
}
