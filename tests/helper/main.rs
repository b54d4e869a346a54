//! Tests the sample helpers, `quartermaster helper test`, and the provisioner as PID 1.
#![cfg(test)]

mod dry_runs;
mod folder;
mod init;
mod inserted;
mod inventories;
mod preloaded;
mod provided;
mod rules;
mod samples;
mod scripts;
mod support;
mod verb;
mod wrapped;
