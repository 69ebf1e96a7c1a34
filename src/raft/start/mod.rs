//! Starting a member: its identity, its data directory, and its admission by the other members.

pub mod data_dir;
mod founders;
pub mod imported;
pub mod initial;
pub mod newcomer;
pub mod open;
mod pair;
pub mod restore;
pub mod starts;
pub mod stopped;
