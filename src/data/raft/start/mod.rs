//! Opens, restores or imports the files of a member.

pub(crate) mod data_dir;
pub(crate) mod imported;
pub(crate) mod open;
pub(crate) mod pair;
pub(crate) mod restore;
pub(crate) mod stopped;
