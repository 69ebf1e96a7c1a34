//! A pool of connections for watches, lease renewals and other long-lived calls.
//!
//! Each such call occupies an HTTP/2 stream, and members limit the streams per connection. So the pool opens as many
//! connections as needed, and short calls never wait for a free stream. A lane is one set of connections.

use std::sync::Arc;

use kv_client::Client;
use parking_lot::Mutex;

/// Maximum number of streams on one lane (set of connections). It leaves streams for the short calls, and bounds the
/// events that stalled streams leave unread on one connection.
const STREAMS_PER_LANE: usize = 128;

/// The pool of lanes (sets of connections). A new stream uses the first lane with a free slot.
pub(crate) struct Lanes {
    lanes: Mutex<Vec<Lane>>,
}

/// A client with its own connections to the cluster. Each open stream holds a clone of `ticket`, so the reference count
/// of `ticket` shows how many streams use these connections.
struct Lane {
    client: Client,
    ticket: Arc<()>,
}

impl Lanes {
    /// Creates the pool with the connections of `client`, which short calls also use.
    pub(crate) fn new(client: Client) -> Lanes {
        let ticket = Arc::new(());
        let lanes = Mutex::new(vec![Lane { client, ticket }]);
        Lanes { lanes }
    }

    /// Returns the clients that the pool has added for long-lived calls.
    pub(crate) fn others(&self) -> Vec<Client> {
        let lanes = self.lanes.lock();
        lanes[1..].iter().map(|lane| lane.client.clone()).collect()
    }

    /// Reserves a stream slot until the returned ticket is dropped. Opens another set of connections if all are full.
    pub(crate) fn take(&self) -> (Client, Arc<()>) {
        let mut lanes = self.lanes.lock();
        let is_free = |lane: &Lane| Arc::strong_count(&lane.ticket) <= STREAMS_PER_LANE;
        let free = lanes.iter().position(is_free);
        let at = free.unwrap_or_else(|| {
            if let Ok(client) = lanes[0].client.with_new_connections() {
                let ticket = Arc::new(());
                lanes.push(Lane { client, ticket });
            }
            lanes.len() - 1
        });
        let taken = (lanes[at].client.clone(), lanes[at].ticket.clone());

        // Close unused sets of connections, except the first one, which the short calls use.
        let mut number = 0;
        lanes.retain(|lane| {
            number += 1;
            number == 1 || Arc::strong_count(&lane.ticket) > 1
        });
        taken
    }
}

#[cfg(test)]
mod tests {
    use kv_client::Config;

    use super::*;

    #[tokio::test]
    async fn lanes_open_when_full_and_close_when_unused() {
        let client = Client::connect(Config::new(["127.0.0.1:1"])).await;
        let lanes = Lanes::new(client.expect("connecting without a login cannot fail"));
        let mut tickets: Vec<_> = (0..2 * STREAMS_PER_LANE).map(|_| lanes.take().1).collect();
        assert_eq!(lanes.lanes.lock().len(), 2);
        tickets.pop();
        assert!(Arc::ptr_eq(&lanes.take().1, &tickets[STREAMS_PER_LANE]));
        tickets.remove(0);
        tickets.push(lanes.take().1);
        assert!(Arc::ptr_eq(&tickets[0], &tickets[2 * STREAMS_PER_LANE - 2]));
        tickets.truncate(1);
        drop(lanes.take());
        assert_eq!(lanes.lanes.lock().len(), 1);
    }
}
