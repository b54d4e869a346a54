//! The NATS connection of the client, the engine, the vault and the command line. Credentials are read for every connection attempt. Watchers create their own consumers,
//! because those of the library can't be restricted with permissions.

mod connect;
mod consumer;
mod credentials;
mod feed;
mod frames;

pub use connect::{Bus, BusError, BusSettings};
pub(crate) use connect::{is_local, wants_tls};
pub use consumer::{StreamEvent, StreamFilter, read_all, watch};
pub use credentials::{Credentials, CredentialsError};
pub(crate) use feed::MachineFeed;
pub use frames::{ConsumerError, DeliverPolicy, StreamEntry};
