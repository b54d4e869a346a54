//! Tests of the steps of a run, with interruptions at every point, and of expressions.
mod calls;
mod expressions;
mod records;
mod walks;
mod world;
