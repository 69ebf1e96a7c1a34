//! Tests of the whole store: transcripts of commands, and a comparison with a model.

mod commands;
mod line;
mod model;
