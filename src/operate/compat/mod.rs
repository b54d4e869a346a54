//! Keeps scripts working that were written for the first release. Responses still have its JSON fields ([`json`]),
//! and filters still accept its server states ([`states`]).

pub mod json;
pub mod states;
