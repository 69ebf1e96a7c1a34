//! Starting a member: its identity, its data directory, and its admission by the other members.

pub(crate) mod data_dir;
pub(crate) mod imported;
pub(crate) mod initial;
pub(crate) mod open;
pub(crate) mod pair;
pub(crate) mod restore;
pub(crate) mod stopped;
