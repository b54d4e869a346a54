//! One emulated machine, and what its administrator can do on it.

use std::time::Duration;

use quartermaster_emulator::emulate::{EmulatorSettings, FaultPlan, Fleet, Network};

pub struct Machine {
    pub name: String,
    pub fleet: Fleet,
}

pub fn fault(name: &str) -> impl Fn(&mut EmulatorSettings) + use<> {
    let plan = FaultPlan::parse(&format!("{name}=all")).unwrap();
    move |settings| settings.faults = plan.clone()
}

/// Gives a machine this provisioning.jwt.
pub fn image(jwt: &str) -> impl Fn(&mut EmulatorSettings) + use<> {
    let network = Network::from_jwt(jwt).unwrap();
    move |settings| {
        settings.network.jwt.clone_from(&network.jwt);
        settings.network.claims = network.claims.clone();
    }
}

impl Machine {
    pub fn configures(&self) -> u64 {
        self.fleet.stats().configures
    }

    pub fn is_serving(&self) -> bool {
        self.fleet.stats().provisioned == 1
    }

    /// The last error in Choria's log.
    pub fn log(&self) -> String {
        self.fleet.server(&self.name).unwrap().record.last_error.unwrap_or_default()
    }

    /// When its token or certificate expires, in Unix seconds.
    pub fn expires(&self) -> i64 {
        self.fleet.server(&self.name).unwrap().record.expires.unwrap()
    }

    pub fn repair(&self) {
        self.fleet.alter(|settings| settings.faults = FaultPlan::default());
    }

    pub fn replace_jwt(&self, jwt: &str) {
        self.fleet.alter(image(jwt));
    }

    pub fn restart_choria(&self) {
        assert!(self.fleet.cut_power(&self.name, Some(Duration::from_millis(20))));
    }

    pub fn switch_off(&self) {
        assert!(self.fleet.cut_power(&self.name, None));
    }

    pub fn start_in_provisioning_mode(&self) {
        assert!(self.fleet.reset(&self.name));
    }
}
