//! The emulated servers of a scenario, and what has happened to them.

use std::collections::BTreeMap;
use std::time::Duration;

use quartermaster_emulator::emulate::{EmulatedHistory, ServerPhase};

use super::wait::until_equal;
use crate::stage::{Power, Servers};

pub const WEB1: &str = "web1.example.net";

/// The servers keep running when this is dropped.
pub struct Fleet {
    pub names: Vec<String>,
    pub servers: Box<dyn Servers>,
}

impl Fleet {
    pub fn power_on(&self, name: &str) {
        self.servers.switch(name, Power::On);
    }

    pub fn power_off(&self, name: &str) {
        self.servers.switch(name, Power::Cut(None));
    }

    pub fn records(&self) -> impl Iterator<Item = EmulatedHistory> {
        self.names.iter().map(|name| self.servers.record(name))
    }

    pub fn count(&self, phase: ServerPhase) -> usize {
        self.records().filter(|record| record.phase == phase).count()
    }

    pub fn serving(&self) -> usize {
        self.count(ServerPhase::Provisioned)
    }

    pub fn configures(&self) -> u32 {
        self.records().map(|record| record.configures).sum()
    }

    pub fn lock_refusals(&self) -> u32 {
        self.records().map(|record| record.lock_refusals).sum()
    }

    /// How many configurations each instance has sent.
    pub fn shares(&self) -> BTreeMap<String, usize> {
        let mut shares = BTreeMap::new();
        for configured in self.records().flat_map(|record| record.configured) {
            *shares.entry(configured.by).or_default() += 1;
        }
        shares
    }

    pub async fn reaches(&self, timeout: Duration, phase: ServerPhase, count: usize) {
        until_equal(timeout, &format!("servers that are {phase:?}"), count, async || self.count(phase)).await;
    }

    pub async fn serves(&self, timeout: Duration) {
        self.reaches(timeout, ServerPhase::Provisioned, self.names.len()).await;
    }

    /// Waits until all serve, and have got this many configurations together.
    pub async fn serves_after(&self, timeout: Duration, configures: u32) {
        let look = async || (self.configures(), self.serving());
        until_equal(timeout, "configurations and serving servers", (configures, self.names.len()), look)
            .await;
    }
}
