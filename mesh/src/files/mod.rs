//! From templates and values to the content of files. Nothing here needs a broker.

pub mod archive;
pub mod check;
pub(crate) mod encoding;
pub(crate) mod fill;
pub(crate) mod managed;
pub mod offline;
pub(crate) mod template;
pub(crate) mod yaml_value;
