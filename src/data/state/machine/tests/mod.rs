//! Tests of the state machine without consensus.

mod checkpoints;
mod commands;
mod limits;
