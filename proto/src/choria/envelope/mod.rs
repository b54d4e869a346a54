//! The three layers around a payload (transport, secure and message) in both generations.
//!
//! A request is built in two steps, because the signature covers the exact text of the inner layer: [`request_body`] returns
//! that text, the owner of the key creates a [`Proof`] for it, and [`seal_request`] combines both. A host opens the result with
//! [`open_request`]. For replies, use [`seal_reply`] and [`open_reply`].

mod error;
mod message;
mod transport;
mod v1;
mod v2;

pub use error::{Layer, WireError};
pub use message::{
    Generation, OpenReply, OpenRequest, Proof, Reply, Request, open_reply, open_request, request_body,
    seal_reply, seal_request, seal_signed_reply, v1_id,
};
