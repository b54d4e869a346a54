//! Finds the port that a running nats-server listens on.

use std::{collections::HashMap, fs, path::Path};

/// The port of the server with this process ID, or `None` while it isn't listening. `folder` is its `--ports_file_dir`.
pub fn port_of(server: &Path, folder: &Path, pid: u32) -> Option<u16> {
    let name = server.file_name()?.to_string_lossy();
    let text = fs::read(folder.join(format!("{name}_{pid}.ports"))).ok()?;
    let ports: HashMap<String, Vec<String>> = serde_json::from_slice(&text).ok()?;
    ports.get("nats")?.first()?.rsplit(':').next()?.parse().ok()
}
