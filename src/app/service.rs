//! The control service. It uses the daemon's connection, or its own if `control` is configured with a login for another account
//! or broker.

use std::collections::BTreeMap;
use std::sync::Arc;

use quartermaster_actors::link::{LinkEvent, LinkHandle, LinkObserver, LinkParts};
use quartermaster_actors::service::{OPEN_TO_ALL, ServiceHandle, ServiceSettings};
use quartermaster_actors::supervise::{RestartPolicy, SupervisedChild};
use quartermaster_actors::vault::{VaultEnvironment, VaultKeeper};

use super::settings;
use crate::config::Config;
use crate::control::{self, ControlResponder};
use crate::operate::{Operator, rfc3339};

/// The control service of one instance.
pub(super) struct ControlService {
    link: LinkHandle,
    responder: ControlResponder,
    /// `None` if control is disabled.
    pub handle: Option<ServiceHandle>,
    children: Vec<Box<dyn SupervisedChild>>,
}

impl ControlService {
    /// Creates the service. It answers requests after [`ControlService::open`] has been called.
    pub fn build(config: &Config, daemon: &LinkHandle) -> Self {
        let responder = ControlResponder::new(&config.identity);
        let mut children: Vec<Box<dyn SupervisedChild>> = Vec::new();
        if !config.control.enabled {
            return Self { link: daemon.clone(), responder, handle: None, children };
        }
        let link = link(config, daemon, &mut children);
        let handle = ServiceHandle::new(service(config, &link, &responder));
        children.push(Box::new(handle.child(RestartPolicy::standard())));
        Self { link, responder, handle: Some(handle), children }
    }

    /// The child specs of its actors. Later calls return none.
    pub fn children(&mut self) -> Vec<Box<dyn SupervisedChild>> {
        std::mem::take(&mut self.children)
    }

    /// The connection used for control.
    pub const fn link(&self) -> &LinkHandle {
        &self.link
    }

    /// Returns current warnings for the operator; call it repeatedly.
    pub fn warnings(&self) -> Arc<dyn Fn() -> Vec<String> + Send + Sync> {
        let handle = self.handle.clone();
        Arc::new(move || {
            let open = handle.as_ref().is_some_and(|service| service.snapshot().open_to_all);
            open.then(|| OPEN_TO_ALL.to_owned()).into_iter().collect()
        })
    }

    /// Starts to answer requests.
    pub fn open(&self, operator: &Operator) {
        self.responder.open(operator.clone());
    }
}

/// The connection for control: the daemon's, or one with its own login, whose child specs are added to `children`.
pub(super) fn link(
    config: &Config,
    daemon: &LinkHandle,
    children: &mut Vec<Box<dyn SupervisedChild>>,
) -> LinkHandle {
    if !config.control.has_login() {
        return daemon.clone();
    }
    let (vault, keeper) = VaultKeeper::owned(settings::control_vault(config), VaultEnvironment::system());
    let parts = LinkParts::real(Arc::new(vault), Arc::new(crate::clock::now), log_changes("control"));
    let link = LinkHandle::new(settings::control_link(config), parts);
    children.push(Box::new(keeper));
    children.push(Box::new(link.child(RestartPolicy::standard())));
    link
}

fn service(config: &Config, link: &LinkHandle, responder: &ControlResponder) -> ServiceSettings {
    let (prefix, instance) = (config.control.subject_prefix.clone(), config.identity.clone());
    let metadata = [("site", config.site.clone()), ("instance", instance.clone())];
    ServiceSettings {
        name: control::SERVICE,
        version: env!("CARGO_PKG_VERSION"),
        description: "Provisions Choria servers",
        metadata: BTreeMap::from(metadata.map(|(key, value)| (key.to_owned(), value))),
        endpoints: control::endpoints(&prefix, &instance),
        started: rfc3339(crate::clock::now().seconds()),
        handler: responder.handler(),
        busy: responder.busy(),
        link: link.clone(),
        prefix,
        instance,
    }
}

/// Connection changes of the daemon's link are in the metrics; those of other links are only logged.
pub(super) fn log_changes(component: &'static str) -> LinkObserver {
    Arc::new(move |event| match event {
        LinkEvent::ConnectionChanged { connected: true, detail } => {
            tracing::info!(component, "Login `{component}`: {detail}");
        }
        LinkEvent::ConnectionChanged { detail, .. } => {
            tracing::warn!(component, "Login `{component}`: {detail}");
        }
        _ => {}
    })
}
