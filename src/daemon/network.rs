//! How a program reaches brokers and name servers. A simulation replaces both.

use std::sync::Arc;

use quartermaster_actors::broker::{
    Broker, BrokerCredentials, LinkObserver, LinkParts, NatsBroker, SrvResolver, SystemResolver,
};

use crate::environment::{HostNames as _, MachineNames};

#[derive(Clone)]
pub struct NetworkAccess {
    pub broker: Arc<dyn Broker>,
    pub resolver: Arc<dyn SrvResolver>,
}

impl NetworkAccess {
    pub fn real() -> Self {
        let resolver = SystemResolver::with_domain(|| MachineNames.domain());
        Self { broker: Arc::new(NatsBroker), resolver: Arc::new(resolver) }
    }

    pub(super) fn link_parts(
        &self,
        credentials: Arc<dyn BrokerCredentials>,
        observer: LinkObserver,
    ) -> LinkParts {
        let Self { broker, resolver } = self.clone();
        let clock = Arc::new(quartermaster_common::clock::now);
        LinkParts { broker, resolver, ..LinkParts::real(credentials, clock, observer) }
    }
}
