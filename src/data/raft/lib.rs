//! Consensus: the only crate that knows openraft.
//!
//! A [`Node`] acknowledges a write only after a majority has synced it. A linearizable read sees all acknowledged writes,
//! and a [`Tail`] yields each change once, in order.
//!
//! | module | responsibility |
//! |---|---|
//! | [`node`] | [`Node`], and the background tasks of a member |
//! | [`propose`] | batches proposals into log entries, or forwards them to the leader |
//! | [`log`] | openraft's entries on the write-ahead log |
//! | [`apply`] | applies committed entries; sends, receives and installs snapshots |
//! | [`tail`] | follows the applied changes, for watchers |
//! | [`peers`] | connections to the other members, and what is known about them |
//! | [`role`] | the leader, as this member knows it |
//! | [`timing`] | all times that judge a link or change the leader |
//! | [`admission`] | decides whether a member founds a cluster, joins it, waits, is replaced or stops; moves damaged data away |
//! | [`start`] | opens, restores or imports the files of a member |
//! | [`options`] [`initial`] [`config`] | the options of a member, and the settings of openraft that follow from them |

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod admission;
mod apply;
mod config;
mod fatal;
mod identity;
mod initial;
mod log;
mod node;
mod options;
mod peers;
mod propose;
mod role;
mod start;
mod tail;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod timing;

pub use admission::repair;
pub use apply::applier::OverQuota;
pub use apply::hashes::diverged_members;
pub use apply::recent_changes::AppliedChange;
pub use fatal::Fatal;
pub use identity::Identity;
pub use initial::{InitialCluster, InitialFlags, InitialState};
pub use log::entry::check_level;
pub use node::{Blocked, LeaseService, LogJoin, Node, Stall, Stalls, Status};
pub use options::{Environment, MembershipRules, Options};
pub use peers::Peers;
pub use peers::wire::{Connect, Lane, Wire};
pub use propose::KEPT_COPIES;
pub use start::data_dir::{is_blank, member_dirs, remove_unfinished};
pub use start::imported::Imported;
pub use start::pair::check_pair;
pub use start::restore::Restore;
pub use start::stopped::{Loaded, StoppedMember, apply_entry, depends_on_keys};
pub use tail::{PastEvents, Tail};
pub use timing::Timing;
