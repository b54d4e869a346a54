//! How fast a site lives. A simulation has the shipped timeouts; real programs get shorter ones.

use std::time::Duration;

use quartermaster_common::simulator::is_simulated;

pub struct Timing {
    /// The life of a server's credential, in seconds.
    pub life: i64,
    /// How long an ordinary restart and its confirmation may take.
    pub round_trip: Duration,
    /// Time between two looks at the machines, and between two visits to the instances.
    pub tick: Duration,
    pub visit_every: Duration,
    /// `staging.confirm_within`
    pub confirm_within: Duration,
    /// `None` for that of Choria.
    pub restart: Option<Duration>,
    /// Longer than `confirm_within`.
    pub slow_restart: Duration,
    pub lock_time: Duration,
}

const SHIPPED: Timing = Timing {
    life: 3600,
    round_trip: Duration::from_secs(20),
    tick: Duration::from_secs(1),
    visit_every: Duration::from_secs(15),
    confirm_within: Duration::from_mins(2),
    restart: None,
    slow_restart: Duration::from_secs(150),
    lock_time: Duration::from_mins(2),
};

const SHORTENED: Timing = Timing {
    life: 270,
    round_trip: Duration::from_secs(10),
    tick: Duration::from_millis(500),
    visit_every: Duration::from_secs(2),
    confirm_within: Duration::from_secs(6),
    restart: Some(Duration::from_millis(300)),
    slow_restart: Duration::from_secs(8),
    // An instance that meets a lock waits two minutes, which no setting shortens.
    lock_time: Duration::from_secs(1),
};

pub fn timing() -> &'static Timing {
    if is_simulated() { &SHIPPED } else { &SHORTENED }
}

pub fn millis(time: Duration) -> i64 {
    time.as_millis().try_into().unwrap()
}

/// Writes an event to the test's output, and to the trace.
pub fn tell(what: &str) {
    eprintln!("{:>5} s  {what}", crate::model::process::elapsed().as_secs());
    crate::model::trace::note("test", what);
}
