//! Sets up and runs the checks of a server's configuration against the broker networks that we know.
//!
//! The daemon builds these checks from its settings. `quartermaster check` and `helper test` run them too, so that
//! they predict the daemon's decision with the daemon's own code. A network is *monitored* if we have a connection to
//! it.
//!
//! A `KnownNetwork` is one broker network as our own files describe it: its brokers, its collectives (Choria's groups
//! of servers), what it trusts, and our client identity there. `default` is the network of the fleet connection, and
//! `fleet.networks` declares further ones. A `ReplyCheck` has the networks and settings against which a provisioning
//! attempt checks a configuration (`reply`) before it sends it. Both types are released, so the root package reaches
//! their private parts through these traits.

use quartermaster_proto::helper::HelperReply;
use quartermaster_proto::internal::PolicyCaller;

use crate::host::ReplyCheck;
use crate::model::network::BrokerSettings;
use crate::vault::KnownNetwork;
use crate::vault::networks::DeclaredNetworks;

/// The unreleased methods of [`KnownNetwork`]. Call those that take a reply on the network `default`, which holds
/// the other networks.
pub trait KnownNetworkExt {
    /// Adds the entries of `fleet.networks` to the network `default`.
    #[must_use]
    fn with_declared(self, declared: DeclaredNetworks) -> Self;

    /// The client identities with which the instances send reprovision requests in this network, our own first.
    fn fleet_callers(&self) -> Vec<PolicyCaller>;

    /// The monitored network to which this configuration sends its server, or else `default`.
    fn destination_of(&self, reply: &HelperReply) -> &KnownNetwork;

    /// Whether this configuration sends its server to a network that is not monitored.
    fn is_destination_unmonitored(&self, reply: &HelperReply) -> bool;

    /// Why a server with this configuration may not be found in any declared network.
    fn destination_warning(&self, reply: &HelperReply) -> Option<String>;

    /// Why a server with this configuration would certainly not be found in its monitored network.
    fn outside_collectives(&self, reply: &HelperReply) -> Option<String>;

    /// Why a server with this configuration could not be reprovisioned.
    fn renewal_obstacle(&self, reply: &HelperReply) -> Option<String>;
}

impl KnownNetworkExt for KnownNetwork {
    fn with_declared(mut self, declared: DeclaredNetworks) -> Self {
        self.declared = declared;
        self
    }

    fn fleet_callers(&self) -> Vec<PolicyCaller> {
        self.logins()
    }

    fn destination_of(&self, reply: &HelperReply) -> &KnownNetwork {
        self.of_reply(reply)
    }

    fn is_destination_unmonitored(&self, reply: &HelperReply) -> bool {
        self.placement_of(reply).is_unmonitored
    }

    fn destination_warning(&self, reply: &HelperReply) -> Option<String> {
        self.directory().warning(BrokerSettings::of(reply))
    }

    fn outside_collectives(&self, reply: &HelperReply) -> Option<String> {
        // Here and below, `Self::` selects the type's own method of the same name, so this is no recursion.
        Self::outside_collectives(self, reply)
    }

    fn renewal_obstacle(&self, reply: &HelperReply) -> Option<String> {
        Self::renewal_obstacle(self, reply)
    }
}

/// The unreleased methods of [`ReplyCheck`].
pub trait ReplyCheckExt {
    /// Tells the check whether renewal is enabled. By default it is not.
    ///
    /// Only then does the check look for reasons why the server could not be reprovisioned.
    #[must_use]
    fn with_renewal(self, is_enabled: bool) -> Self;

    /// Tells the check whether the canary rollout is enabled. By default it is not.
    ///
    /// If it is, and `strict` is set, the check refuses a configuration that has none of its network's collectives,
    /// because that server could never be confirmed.
    #[must_use]
    fn with_canary(self, is_enabled: bool) -> Self;
}

impl ReplyCheckExt for ReplyCheck {
    fn with_renewal(mut self, is_enabled: bool) -> Self {
        self.renews = is_enabled;
        self
    }

    fn with_canary(mut self, is_enabled: bool) -> Self {
        self.has_canary = is_enabled;
        self
    }
}
