//! Tests the built program as people, scripts and service managers use it: exit codes, closed streams and program names.
mod checks;
mod conventions;
mod definitions;
mod dropin;
mod moved;
mod pasted;
mod running;
mod schemas;
mod service;
mod site;
mod streams;
