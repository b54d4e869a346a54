//! The paths that earlier releases had for items that have moved or have another name.

pub mod bucket {
    pub use crate::bus::bucket::{BucketEvent, BucketWatcher};
}

pub mod bus {
    pub use crate::bus::{
        Bus, BusError, BusSettings, Credentials, StreamEntry, StreamEvent, StreamFilter, watch,
    };
}

pub mod seen {
    pub use crate::bus::seen::Seen;
}

pub mod templates {
    pub use crate::bus::fetch::{Cache, CacheError, Fetcher, TemplateStore, Unavailable};
    pub use crate::files::archive::FetchError;
}
