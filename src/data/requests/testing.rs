//! Lets a test use a [`DataService`] as the whole member.

use std::ops::Deref;

use kv_raft::Node;
use kv_raft::testing::cluster::TestMember;

use crate::DataService;

impl Deref for DataService {
    type Target = Node;

    fn deref(&self) -> &Node {
        &self.node
    }
}

impl TestMember for DataService {
    fn on(node: Node) -> DataService {
        DataService::new(node)
    }

    fn node(&self) -> &Node {
        &self.node
    }
}
