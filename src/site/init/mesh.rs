//! `init --mesh`: lets `quartermaster-mesh` create a mesh that the servers of the network may join.
//!
//! The provisioner doesn't depend on the mesh's code, so this runs its program: once to create the mesh, and once for
//! the settings that servers need to join.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use quartermaster_actors::broker::ServerAddress;
use quartermaster_common::child::{find_program, system_tool};
use tempfile::NamedTempFile;

use crate::site::{Site, SiteError};

const PROGRAM: &str = "quartermaster-mesh";
/// The mesh's directory, inside that of `init`.
pub(super) const FOLDER: &str = "mesh";

/// Refuses an address that a Choria broker has. Both kinds of broker listen on all addresses of their machine,
/// so the same port under another name gets a note.
pub(super) fn check_ports(site: &mut Site, brokers: &str) -> Result<(), SiteError> {
    // The mesh's program reports addresses that can't be read.
    let addresses = brokers.split(',').filter_map(|address| ServerAddress::parse(address.trim()).ok());

    for mesh_broker in addresses {
        let port = mesh_broker.port();
        let on_same_port: Vec<_> =
            site.description.brokers.iter().filter(|other| other.port() == port).collect();
        if on_same_port.iter().any(|other| other.host() == mesh_broker.host()) {
            let why = format!(
                "--mesh: the Choria broker already uses port {port} on {}; choose another port",
                mesh_broker.host()
            );
            return Err(SiteError::Usage(why));
        }

        let note = format!(
            "Warning: the Choria broker and the mesh broker both use port {port}, so they can't run on the same \
             machine."
        );
        if !on_same_port.is_empty() && !site.notes.contains(&note) {
            site.notes.push(note);
        }
    }
    Ok(())
}

/// Creates the mesh, and returns the settings with which a server joins it.
pub(super) fn create(site: &Site, brokers: &str) -> Result<BTreeMap<String, String>, SiteError> {
    let folder = site.dir.join(FOLDER);

    // The site's files are not on disk yet, so the program gets the CA in a temporary file.
    let roots = site.shared.trusted.as_deref().unwrap_or_default();
    let ca_file =
        temporary_file(roots).map_err(|source| SiteError::Write { path: std::env::temp_dir(), source })?;
    // A server joins with its Choria credentials, so the mesh must trust what signs them: the issuer's key in
    // a network with tokens, and otherwise the CA.
    let trust: [OsString; 2] = match site.shared.issuer {
        Some(key) => ["--issuer".into(), hex::encode(key).into()],
        None => ["--ca".into(), ca_file.path().into()],
    };
    run(&folder, ["init".into(), format!("--broker={brokers}").into()].into_iter().chain(trust))?;

    let settings = run(&folder, ["invite", "--choria"].map(OsString::from))?;
    serde_json::from_slice(&settings).map_err(|error| {
        SiteError::Mesh(format!(
            "the output of `quartermaster-mesh invite --choria` cannot be \
             parsed: {error}"
        ))
    })
}

fn temporary_file(text: &str) -> std::io::Result<NamedTempFile> {
    let file = NamedTempFile::new()?;
    std::fs::write(&file, text)?;
    Ok(file)
}

/// Looks for `quartermaster-mesh` beside this program, and then in the `PATH`.
fn find_mesh_program() -> Option<PathBuf> {
    if let Ok(own_path) = std::env::current_exe() {
        let beside = own_path.with_file_name(PROGRAM);
        if beside.is_file() {
            return Some(beside);
        }
    }
    find_program(Path::new(PROGRAM), &std::env::var_os("PATH").unwrap_or_default())
}

/// Runs `quartermaster-mesh` for the mesh in `folder`, and returns its standard output.
fn run(folder: &Path, arguments: impl IntoIterator<Item = OsString>) -> Result<Vec<u8>, SiteError> {
    let program = find_mesh_program().ok_or_else(|| {
        SiteError::Mesh(
            "it is not installed, either next to \
         `quartermaster` or in the PATH"
                .to_owned(),
        )
    })?;
    let mut command = system_tool(&program.to_string_lossy());
    // The variable would name the brokers of some other mesh.
    command.args(arguments).arg("--site").arg(folder).env_remove("QM_MESH_SERVER").stdin(Stdio::null());

    match command.output() {
        Ok(output) if output.status.success() => Ok(output.stdout),
        Ok(output) => Err(SiteError::Mesh(String::from_utf8_lossy(&output.stderr).trim().to_owned())),
        Err(error) => Err(SiteError::Mesh(format!("{}: {error}", program.display()))),
    }
}
