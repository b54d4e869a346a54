//! Tests of the journal.
mod cuts;
mod doubts;
mod files;
mod formats;
mod history;
mod origin;
