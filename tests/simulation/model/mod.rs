//! A site in one thread: the product's own instances, a model of the brokers, and emulated servers.

pub mod broker;
pub mod instance;
pub mod launch;
pub mod process;
mod servers;
pub mod trace;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use quartermaster_common::exit::Exit;
use quartermaster_emulator::emulate::EmulatorSettings;
use serde_json::Value;
use tokio::time::timeout;

use self::broker::Brokers;
use self::instance::Instance;
use self::process::Hardware;
use self::servers::SimulatedServers;
use crate::stage::{Dialler, Fault, FleetRequest, InstanceFiles, Servers, Stage, identity};

const MAX_INSTANCES: usize = 4;
const HTTP_TIMEOUT: Duration = Duration::from_secs(10);

pub struct SimulatedStage {
    pub brokers: Brokers,
    pub instances: BTreeMap<usize, Rc<Instance>>,
    hardware: [Rc<Hardware>; MAX_INSTANCES],
}

impl SimulatedStage {
    pub fn new(brokers: usize) -> Self {
        Self { brokers: Brokers::start(brokers), instances: BTreeMap::new(), hardware: Default::default() }
    }
}

impl Stage for SimulatedStage {
    fn urls(&self, dialler: Dialler) -> Vec<String> {
        self.brokers.lock().urls(dialler)
    }

    fn settings(&self, _: usize) -> Value {
        serde_json::json!({})
    }

    fn clients_of(&self, broker: usize) -> BTreeSet<String> {
        self.brokers.lock().clients_of(broker)
    }

    fn start(&mut self, instance: usize, files: InstanceFiles) {
        trace::note(&identity(instance), "starts");
        let hardware = Rc::clone(&self.hardware[instance]);
        let started = Instance::start(identity(instance), hardware, self.brokers.clone(), files);
        assert!(self.instances.insert(instance, started).is_none(), "it runs already");
    }

    fn kill(&mut self, instance: usize) {
        if let Some(running) = self.instances.remove(&instance) {
            self.brokers.lock().hang_up(&identity(instance));
            running.kill();
            trace::note(&identity(instance), "is gone");
        }
    }

    fn exited(&mut self, instance: usize) -> Option<bool> {
        Some(self.instances.get(&instance)?.exit.get()? == Exit::Success)
    }

    fn add_servers(&mut self, settings: EmulatorSettings) -> LocalBoxFuture<'_, Box<dyn Servers>> {
        Box::pin(async { Box::new(SimulatedServers::new(&self.brokers, settings)) as _ })
    }

    fn set(&mut self, fault: Fault, is_present: bool) {
        match fault {
            Fault::Frozen(instance) => self.hardware[instance].freeze(is_present),
            Fault::FullDisk(instance) => self.hardware[instance].is_disk_full.set(is_present),
            Fault::Skew(instance, seconds) => {
                self.hardware[instance].skew.set(if is_present { seconds } else { 0 });
            }
            _ => self.brokers.lock().set(fault, is_present),
        }
    }

    fn hang_up_instances(&mut self) {
        for instance in self.instances.keys() {
            self.brokers.lock().hang_up(&identity(*instance));
        }
    }

    fn wipe_broker(&mut self, _: usize) {
        // In a cluster, its peers have copies.
        if self.brokers.lock().count() == 1 {
            self.lose_buckets();
        }
    }

    fn lose_buckets(&mut self) {
        self.brokers.lock().lose_buckets();
    }

    fn back_up_buckets(&mut self) {
        self.brokers.lock().back_up_buckets();
    }

    fn restore_buckets(&mut self) {
        self.brokers.lock().restore_buckets();
    }

    fn rename_brokers(&mut self) {
        self.brokers.lock().renamed += 1;
    }

    fn take_requests(&self) -> Vec<FleetRequest> {
        self.brokers.lock().requests.take()
    }

    fn ask(
        &self,
        instance: usize,
        operation: &'static str,
        fields: Value,
    ) -> LocalBoxFuture<'_, Option<Value>> {
        Box::pin(async move {
            timeout(HTTP_TIMEOUT, self.instances.get(&instance)?.ask(operation, fields)).await.ok()?
        })
    }

    fn metrics(&self, instance: usize) -> LocalBoxFuture<'_, Option<String>> {
        Box::pin(async move { self.instances.get(&instance)?.metrics().await })
    }

    fn headline(&self, _: usize) -> Option<String> {
        None
    }

    fn command(&self, arguments: Vec<String>) -> LocalBoxFuture<'_, (i32, String)> {
        Box::pin(instance::command(&self.brokers, arguments))
    }
}
