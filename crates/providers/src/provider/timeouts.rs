//! How long a provider may take to answer each method of its protocol. The fields that `section!` lists below
//! can be set in the configuration file.

use std::time::Duration;

use quartermaster_common::section;

#[derive(Debug, Clone, Copy)]
pub struct Timeouts {
    pub schema: Duration,
    /// From the start of the process to its answer to `describe`.
    pub describe: Duration,
    /// From writing the request to the answer. Also applies to `x/lookup` and `x/validate`.
    pub configure: Duration,
    /// From writing the request to the answer. `None` means no timeout. The timeout of the call or the action
    /// takes precedence.
    pub execute: Option<Duration>,
    /// The longest time that one write may be blocked.
    pub write: Duration,
    /// The whole shutdown. The request is sent at the start, standard input is closed after 3/5, SIGTERM is
    /// sent after 4/5 and SIGKILL at the end.
    pub shutdown: Duration,
    /// How long to wait for the answer to a cancelled call if the provider doesn't support `x/cancel`.
    pub abandon: Duration,
    /// How long to wait for the answer after sending `x/cancel`.
    pub cancel: Duration,
    /// Send a ping after this long without a frame, if the provider supports it.
    pub ping_every: Duration,
    /// How long to wait for the answer to a ping.
    pub ping: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            schema: Duration::from_secs(10),
            describe: Duration::from_secs(5),
            configure: Duration::from_secs(30),
            execute: Some(Duration::from_mins(10)),
            write: Duration::from_secs(30),
            shutdown: Duration::from_secs(5),
            abandon: Duration::from_secs(2),
            cancel: Duration::from_secs(10),
            ping_every: Duration::from_secs(30),
            ping: Duration::from_secs(10),
        }
    }
}

section! {
    Timeouts:
    /// Timeout for the `schema` subcommand.
    schema, in MILLISECOND..;
    /// Timeout for starting and answering `describe`.
    describe, in MILLISECOND..;
    /// Timeout for `configure`, and for read-only requests such as lookups.
    configure, in MILLISECOND..;
    /// Timeout for an action that declares none. 0s: no timeout.
    execute;
    /// Timeout for sending one message.
    write, in MILLISECOND..;
    /// Grace period before a stopping process is killed.
    shutdown, in MILLISECOND..;
    /// Timeout for the response to a canceled call.
    cancel, in MILLISECOND..;
}

const MILLISECOND: Duration = Duration::from_millis(1);
