//! Tests of the journal, which is an instance's local database.
mod facts;
mod files;
mod formats;
mod history;
mod image;
mod interruptions;
mod origin;
mod unreadable;
