//! Lets a test use a [`Store`] as the whole member.

use std::ops::Deref;

use kv_raft::Node;
use kv_raft::testing::cluster::TestMember;

use crate::Store;

impl Deref for Store {
    type Target = Node;

    fn deref(&self) -> &Node {
        &self.node
    }
}

impl TestMember for Store {
    fn on(node: Node) -> Store {
        Store::new(node)
    }

    fn node(&self) -> &Node {
        &self.node
    }
}
