//! Stores the facts of snapshots beside the servers' records, in the journal and in a cluster's bucket. Unlike the
//! rest of `snapshot`, this code takes the lock in `servers`.

pub(crate) mod facts;
pub(crate) mod shared_facts;
