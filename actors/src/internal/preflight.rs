//! Constructors with which the daemon and the commands set up preflight checks, which predict what reprovisioning
//! would do to a server. They are here so that `rollout`, which uses the checks, need not import their module.

use std::sync::Arc;

use crate::link::{LinkHandle, Servers, SrvResolver};
use crate::preflight::Rehearser;
use crate::preflight::programs::ExternalPrograms;
use crate::preflight::site::RehearsalSite;
use crate::rollout::servers::FactReader;

impl RehearsalSite {
    /// Creates the runner of preflight checks from the deployment's settings, rules and keys.
    ///
    /// `programs` are the helper, the providers and the provider steps on which a renewal depends. `brokers` are those
    /// on which the deployment listens for servers in provisioning mode, and `link` is our connection to them.
    /// `resolver` looks up the SRV records that name brokers.
    pub fn into_rehearser(
        self,
        programs: ExternalPrograms,
        brokers: Servers,
        resolver: Arc<dyn SrvResolver>,
        link: Option<LinkHandle>,
    ) -> Rehearser {
        Rehearser::with_resolver(self, programs, brokers, resolver, link)
    }
}

impl FactReader {
    /// Creates the reader that fetches current facts from running servers. It only asks a server if the rules, the
    /// helper or a provider step may read that server's facts, which `rehearser` knows.
    pub fn new(rehearser: Arc<Rehearser>) -> Self {
        Self { are_facts_read: Box::new(move |host| rehearser.reads_facts(host)) }
    }
}
