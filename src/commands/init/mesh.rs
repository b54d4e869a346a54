//! `init --mesh`: lets `quartermaster-mesh` create a mesh that the servers of the network may join.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;
use std::process::Stdio;

use quartermaster_runtime::child::{find_program, system_tool};

use crate::commands::site::{Site, SiteError};

const PROGRAM: &str = "quartermaster-mesh";
/// In the folder of `init`.
pub(super) const FOLDER: &str = "mesh";

/// Returns the settings with which a server joins.
pub(super) fn create(site: &Site, brokers: &str) -> Result<BTreeMap<String, String>, SiteError> {
    let folder = site.dir.join(FOLDER);
    let temporary = tempfile::NamedTempFile::new().and_then(|file| {
        std::fs::write(&file, site.shared.trusted.as_deref().unwrap_or_default()).map(|()| file)
    });
    let ca_file = temporary.map_err(|source| SiteError::Write { path: std::env::temp_dir(), source })?;
    let trust: [OsString; 2] = match site.shared.issuer {
        Some(key) => ["--issuer".into(), hex::encode(key).into()],
        None => ["--ca".into(), ca_file.path().into()],
    };
    run(&folder, ["init".into(), format!("--broker={brokers}").into()].into_iter().chain(trust))?;
    let settings = run(&folder, ["invite", "--choria"].map(OsString::from))?;
    serde_json::from_slice(&settings)
        .map_err(|error| SiteError::Mesh(format!("its settings cannot be read: {error}")))
}

/// Returns the output of the program, which is beside this one or in the `PATH`.
fn run(folder: &Path, arguments: impl IntoIterator<Item = OsString>) -> Result<Vec<u8>, SiteError> {
    let beside =
        std::env::current_exe().ok().map(|own| own.with_file_name(PROGRAM)).filter(|file| file.is_file());
    let program =
        beside.or_else(|| find_program(Path::new(PROGRAM), &std::env::var_os("PATH").unwrap_or_default()));
    let program = program.ok_or_else(|| SiteError::Mesh("it is not installed".to_owned()))?;
    let mut command = system_tool(&program.to_string_lossy());
    command.args(arguments).arg("--site").arg(folder).env_remove("QM_MESH_SERVER").stdin(Stdio::null());
    match command.output() {
        Ok(output) if output.status.success() => Ok(output.stdout),
        Ok(output) => Err(SiteError::Mesh(String::from_utf8_lossy(&output.stderr).trim().to_owned())),
        Err(error) => Err(SiteError::Mesh(format!("{}: {error}", program.display()))),
    }
}
