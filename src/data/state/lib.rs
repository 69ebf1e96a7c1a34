//! The replicated state machine: keys, leases, users, members and the v2 tree.
//!
//! The effect of a command depends only on the command and the data, so all members get the same result. This crate has
//! no tasks, files or clocks. It reads through the `View` of its caller, returns its writes as a `Batch`, and gets the
//! time with each log entry. Start at [`machine::Machine::apply`].
//!
//! ```
//! use kv_api::etcdserverpb::PutRequest;
//! use kv_api::kvpb::Origin;
//! use kv_interfaces::tables::Memory;
//! use kv_state::machine::{Command, EntryContext, Machine, Options, command};
//!
//! let tables = Memory::default();
//! let options = Options::default();
//! let mut machine = Machine::restore(&tables, &options)?;
//!
//! let put = PutRequest { key: "color".into(), value: "blue".into(), ..Default::default() };
//! let entry = [command::proposal(1, None, Command::Put(put), Origin::default())];
//! let values = machine.values(&entry).map(|values| values.load(&tables));
//! let effect = machine.apply(EntryContext { index: 1, term: 1, ..Default::default() }, &entry, values)?;
//! assert_eq!(effect.outcomes[0].revision, 2);
//! assert_eq!(effect.outcomes[0].events[0].kv.value, "blue");
//!
//! // The caller stores the writes. A restart finds the same state in them.
//! tables.commit(&effect.writes);
//! assert_eq!(Machine::restore(&tables, &options)?.state_hash(), machine.state_hash());
//! # Ok::<(), kv_interfaces::Fault>(())
//! ```

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod auth;
pub mod cluster;
pub mod lease;
pub mod machine;
pub mod mvcc;
#[cfg(test)]
mod testing;
pub mod v2;
