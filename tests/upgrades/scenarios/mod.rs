//! `plan`, `apply` and `undo` of HCL scenarios. The scenarios and the expected values are those of the tests, the example and the
//! documentation of 929d29f; exit codes and the wording for people are today's.

mod applied;
mod planned;
mod refused;
mod setup;
mod undone;
