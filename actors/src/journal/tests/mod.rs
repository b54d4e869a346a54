//! Tests of the journal, which is an instance's local database.
mod interruptions;
mod unreadable;
mod facts;
mod files;
mod formats;
mod history;
mod origin;
