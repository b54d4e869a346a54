//! Operating system facilities that the mesh's services share: private files, Unix sockets that only permitted
//! users can connect to, bounded reads of lines that may contain secrets, and background tasks.

pub(crate) mod lines;
pub(crate) mod peers;
pub(crate) mod private;
pub(crate) mod tasks;
