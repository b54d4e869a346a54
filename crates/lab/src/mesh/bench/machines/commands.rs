//! Times the commands with which operators look at a mesh, for the phase `commands`.

use std::time::Instant;

use super::phases::median;
use crate::mesh::fleet::FleetMesh;
use quartermaster_emulator::stage::LabError;

/// How often each is timed. The median counts.
const REPEATS: usize = 3;
/// Stands for a directory that doesn't exist yet.
const NEW_DIRECTORY: &str = "DIR";

/// Arguments of `quartermaster-mesh`. The directory `declared` has the state that is in effect.
const TIMED: [&str; 16] = [
    "status",
    "report web1",
    "report",
    "show web1",
    "show",
    "needs web1",
    "needs",
    "config list @web",
    "machine list",
    "group list",
    "rollout status",
    "vault list",
    "export DIR",
    "check declared",
    "render declared web1",
    "diff declared --no-prune",
];

/// The seconds that each command takes.
pub(super) async fn time_commands(mesh: &FleetMesh) -> Result<Vec<(&'static str, f64)>, LabError> {
    let mut times = Vec::new();
    for line in TIMED {
        let mut seconds = Vec::new();
        for repeat in 0..REPEATS {
            let began = Instant::now();
            mesh.run(&line.replace(NEW_DIRECTORY, &format!("export{repeat}"))).await?;
            seconds.push(began.elapsed().as_secs_f64());
        }
        times.push((line, median(seconds)));
    }
    Ok(times)
}
