//! Tests the sample helpers, `quartermaster helper test`, and the provisioner as PID 1.
mod dry_runs;
mod fleet;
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
mod terminal;
mod validation;
mod verb;
mod wrapped;
