//! The members of an etcd cluster at one position of its log.

use std::collections::{BTreeMap, BTreeSet};

use kv_api::kvpb::membership::{Config, Node};
use kv_api::kvpb::{ClusterMemberAttrSetRequest, Membership};
use prost::Message;
use serde::Deserialize;

use super::messages::{ConfChange, MemberJson, SnapFile, Snapshot};

#[derive(Clone, Debug, Default)]
pub struct Members {
    pub current: BTreeMap<u64, MemberJson>,
    pub removed: BTreeSet<u64>,
}

/// A file or a directory in the v2 tree.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct TreeNode {
    value: String,
    children: Option<BTreeMap<String, TreeNode>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Tree {
    root: TreeNode,
}

impl TreeNode {
    fn at(&self, path: &[&str]) -> Option<&TreeNode> {
        path.iter()
            .try_fold(self, |node, name| node.children.as_ref()?.get(*name))
    }

    fn names(&self, path: &[&str]) -> impl Iterator<Item = &String> + use<'_> {
        let children = self.at(path).and_then(|node| node.children.as_ref());
        children.into_iter().flat_map(BTreeMap::keys)
    }
}

impl Members {
    /// Reads the contents of a `.snap` file. Also returns whether it has keys of the v2 API. `None` if it is invalid.
    ///
    /// The Raft configuration decides which members exist and vote. In early releases of 3.5, the other lists of
    /// members could be wrong.
    pub(crate) fn from_snap_file(bytes: &[u8]) -> Option<(Members, bool)> {
        let file = SnapFile::decode(bytes).ok();
        let file = file.filter(|file| crc32c::crc32c(&file.data) == file.crc)?;
        let snapshot = Snapshot::decode(&file.data[..]).ok()?;
        let Tree { root } = serde_json::from_slice(&snapshot.data).ok()?;

        let config = snapshot.metadata.conf_state;
        let mut members = Members::default();
        for &id in config.voters.iter().chain(&config.learners) {
            let part = |name| match root.at(&["0", "members", &format!("{id:x}"), name]) {
                Some(node) => serde_json::from_str(&node.value).ok(),
                None => Some(MemberJson::default()),
            };
            let member = MemberJson {
                id,
                peer_urls: part("raftAttributes")?.peer_urls,
                is_learner: config.learners.contains(&id),
                ..part("attributes")?
            };
            members.current.insert(id, member);
        }

        for name in root.names(&["0", "removed_members"]) {
            members.removed.insert(u64::from_str_radix(name, 16).ok()?);
        }

        let has_v2_keys = root.names(&["1"]).next().is_some();
        Some((members, has_v2_keys))
    }

    pub(crate) fn has_known(&self, id: u64) -> bool {
        self.current.contains_key(&id) || self.removed.contains(&id)
    }

    /// Applies a membership change from etcd's log. `member` is the member that it adds or updates. Returns false for a
    /// change that etcd rejects; rejected changes are in the log too.
    pub(crate) fn change(
        &mut self,
        change: &ConfChange,
        member: MemberJson,
        max_learners: usize,
    ) -> bool {
        let id = change.member_id;
        let others = || self.current.values().filter(|other| other.id != id);
        let is_taken =
            |url| others().any(|other| other.peer_urls.iter().flatten().any(|own| own == url));
        let is_free = !member.peer_urls.iter().flatten().any(is_taken);

        let is_learner = change.kind == ConfChange::ADD_LEARNER;
        let has_capacity =
            !is_learner || others().filter(|other| other.is_learner).count() < max_learners;
        let is_new = !self.has_known(id);

        match (change.kind, self.current.get_mut(&id)) {
            (ConfChange::ADD, Some(old)) if member.is_promote && old.is_learner => {
                old.is_learner = false;
            }
            (ConfChange::ADD | ConfChange::ADD_LEARNER, None)
                if !member.is_promote && is_new && is_free && has_capacity =>
            {
                let member = MemberJson {
                    id,
                    is_learner,
                    ..member
                };
                self.current.insert(id, member);
            }
            (ConfChange::UPDATE, Some(old)) if is_free => old.peer_urls = member.peer_urls,
            (ConfChange::REMOVE, Some(_)) => {
                self.current.remove(&id);
                self.removed.insert(id);
            }
            _ => return false,
        }
        true
    }

    pub(crate) fn set_attributes(&mut self, request: &ClusterMemberAttrSetRequest) {
        if let Some(member) = self.current.get_mut(&request.member_id)
            && let Some(attributes) = &request.member_attributes
        {
            member.name.clone_from(&attributes.name);
            member.client_urls.clone_from(&attributes.client_urls);
        }
    }

    /// The members as a Raft membership of kv.
    pub(crate) fn membership(&self) -> Membership {
        let members = self.current.values();
        let voters = members.clone().filter(|member| !member.is_learner);
        let voters: Vec<u64> = voters.map(|member| member.id).collect();

        let node = |member: &MemberJson| Node {
            id: member.id,
            peer_urls: member.peer_urls.clone().unwrap_or_default(),
            name: member.name.clone(),
            joins: false,
        };
        Membership {
            configs: Vec::from_iter((!voters.is_empty()).then_some(Config { voters })),
            nodes: members.map(node).collect(),
        }
    }
}
