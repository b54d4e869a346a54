//! Tests helpers under a running provisioner.

mod first_process;
mod provider_changes;
mod provider_ends;
mod provider_runs;
mod provider_site;
