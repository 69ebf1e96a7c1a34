//! Serves many client watchers with few watches on the cluster.
//!
//! Every watcher is first created on the cluster, which checks its permission and sets its start revision. After that
//! it reads from one of two sources. It keeps its own watch while it is unsynced, or is the only watcher of its range.
//! Otherwise it reads a [`feed`]: one watch that all watchers with the same range and caller share. A watcher
//! switches sources at a revision boundary, so no event is skipped or sent twice, and its client does not notice.
//!
//! | | |
//! |---|---|
//! | [`stream`] | the task that serves one client stream |
//! | [`watchers`] | the watchers of one client stream, and their sources |
//! | [`hub`] | groups the watchers of the same range |
//! | [`lanes`] | connections for long-lived calls |
//! | [`feed`] | one watch on the cluster for many watchers |
//! | [`recent_events`] | the recent events of a feed |
//! | [`batch`] | encodes and filters the events of one response |
//! | [`notifier`] | wakes a stream whose watchers have something to read |

mod batch;
mod feed;
mod hub;
mod lanes;
mod notifier;
mod recent_events;
mod stream;
mod watchers;

pub(crate) use hub::Hub;
pub(crate) use stream::call;
