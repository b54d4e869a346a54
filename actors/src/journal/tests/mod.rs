//! Tests of the journal.
mod cuts;
mod doubts;
mod facts;
mod files;
mod formats;
mod history;
mod origin;
