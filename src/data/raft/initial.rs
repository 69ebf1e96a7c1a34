//! Computes the identity and the initial members from the `--initial-*` flags, exactly as etcd does.
//! This applies only to a member without a log. Otherwise, the identity comes from the log.

use std::collections::{BTreeMap, BTreeSet};

use kv_interfaces::{Fault, LocalCause, Reason, reason};
use kv_net::Url;
use kv_state::cluster;
use kv_text::go;

use crate::identity::Identity;
use crate::log::entry::Peer;

/// The value of `--initial-cluster-state`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum InitialState {
    /// This member founds the cluster with the others in `--initial-cluster`.
    #[default]
    New,
    /// The cluster exists and knows this member under this identity. `None` if the identity comes from the log.
    Existing(Option<Identity>),
}

/// `--initial-cluster`, parsed. `programs/server/config/mod.rs` explains why it can hold an error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialCluster {
    text: String,
    members: Result<BTreeMap<String, Vec<Url>>, Reason>,
}

impl InitialCluster {
    /// Parses `name=url[,name=url...]`. Repeated names collect URLs, and empty items are skipped.
    pub fn parse(text: &str) -> InitialCluster {
        InitialCluster {
            text: text.to_string(),
            members: Url::parse_members(text),
        }
    }

    /// The value as it was entered, for the server's log.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Returns the peer URLs by member name, or etcd's message for an invalid value.
    pub fn members(&self) -> Result<&BTreeMap<String, Vec<Url>>, Reason> {
        self.members.as_ref().map_err(Reason::clone)
    }

    /// Fails unless the member `name` is listed, and no URL is listed twice. Returns the peer URLs by member name.
    pub fn check(&self, name: &str) -> Result<&BTreeMap<String, Vec<Url>>, Reason> {
        let members = self.members()?;
        if !members.contains_key(name) {
            let text = format!(
                "couldn't find local name {} in the initial cluster configuration",
                go::quote_text(name)
            );
            return Err(Reason::new(LocalCause::NameNotListed, text));
        }

        let mut seen = BTreeSet::new();
        if !members.values().flatten().all(|url| seen.insert(url)) {
            let members = canonical(members);
            return Err(reason!("initial cluster {members} has duplicate url"));
        }
        Ok(members)
    }

    /// Fails unless the URLs of the member `name` are exactly those of `--initial-advertise-peer-urls`.
    pub fn check_advertised(&self, name: &str, advertised: &[Url]) -> Result<(), Reason> {
        let listed = &self.check(name)?[name];
        let of_member = |urls| canonical(&BTreeMap::from([(name.to_string(), urls)]));
        let mut missing = listed.clone();
        let mut extra = advertised.to_vec();
        missing.retain(|url| !advertised.contains(url));
        extra.retain(|url| !listed.contains(url));

        if !missing.is_empty() {
            return Err(reason!(
                "--initial-cluster has {} but missing from --initial-advertise-peer-urls={}",
                of_member(missing),
                texts(advertised).join(",")
            ));
        }
        if !extra.is_empty() {
            return Err(reason!(
                "--initial-advertise-peer-urls has {} but missing from --initial-cluster={}",
                texts(&extra).join(","),
                of_member(advertised.to_vec())
            ));
        }
        Ok(())
    }
}

/// The flags that are used only when the data directory is new.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialFlags {
    pub name: String,
    pub cluster: InitialCluster,
    pub token: String,
    pub state: InitialState,
    /// The value of `--initial-advertise-peer-urls`. The server has already checked that these URLs match this member's
    /// URLs in `cluster`, or resolve to the same addresses.
    pub advertise_peer_urls: Vec<Url>,
}

impl Default for InitialFlags {
    fn default() -> InitialFlags {
        InitialFlags {
            name: "default".into(),
            cluster: InitialCluster::parse("default=http://localhost:2380"),
            token: "etcd-cluster".into(),
            state: InitialState::New,
            advertise_peer_urls: vec![
                Url::parse("http://localhost:2380").expect("a valid literal"),
            ],
        }
    }
}

/// This member's identity and the cluster's first configuration. `members` is empty if it joins an existing cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) identity: Identity,
    pub(crate) members: BTreeMap<u64, Peer>,
}

impl InitialFlags {
    /// The identity and the members that the flags describe.
    pub(crate) fn plan(&self) -> Result<Plan, Fault> {
        match self.state {
            InitialState::New => self.founders(),
            InitialState::Existing(Some(identity)) => Ok(Plan {
                identity,
                members: BTreeMap::new(),
            }),
            InitialState::Existing(None) => Err(Fault::WrongFiles(
                "cannot determine which cluster member this is: the data directory has no log"
                    .into(),
            )),
        }
    }

    /// The plan of a new cluster.
    pub(crate) fn founders(&self) -> Result<Plan, Fault> {
        let members = self.cluster.check(&self.name);
        let members = members.map_err(Fault::Misconfigured)?;

        // The first entry must be identical on all founders, but their flags may name each other differently.
        // So names are left empty, and each member publishes its own later.
        let is_alone = members.len() == 1;
        let mut by_id = BTreeMap::new();
        let mut own = 0;
        for (name, urls) in members {
            let peer_urls = texts(urls);
            let id = cluster::member_id(&peer_urls, &self.token);
            if *name == self.name {
                own = id;
            }

            let peer = Peer {
                peer_urls,
                name: if is_alone {
                    name.clone()
                } else {
                    String::new()
                },
                joins: false,
            };
            if by_id.insert(id, peer).is_some() || id == 0 {
                return Err(Fault::Misconfigured(reason!(
                    "member exists with identical ID {id:x}"
                )));
            }
        }

        let ids: Vec<u64> = by_id.keys().copied().collect();
        Ok(Plan {
            identity: Identity {
                cluster_id: cluster::cluster_id(&ids),
                member_id: own,
            },
            members: by_id,
        })
    }
}

/// Returns the URLs as sorted text, from which a member's ID is computed.
fn texts(urls: &[Url]) -> Vec<String> {
    let mut texts: Vec<String> = urls.iter().map(Url::to_string).collect();
    texts.sort();
    texts
}

fn canonical(members: &BTreeMap<String, Vec<Url>>) -> String {
    let pairs = members.iter();
    let pairs = pairs.flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")));
    let mut pairs: Vec<String> = pairs.collect();
    pairs.sort();
    pairs.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn initial(name: &str, cluster: &str, advertised: &str) -> InitialFlags {
        InitialFlags {
            name: name.into(),
            cluster: InitialCluster::parse(cluster),
            advertise_peer_urls: Url::parse_list(advertised).expect("URLs"),
            ..InitialFlags::default()
        }
    }

    #[test]
    fn initial_clusters_are_read_as_etcd_reads_them() {
        let cases = [
            ("a=http://h:1", "a=http://h:1"),
            ("b=http://h:2,a=http://h:1", "a=http://h:1,b=http://h:2"),
            ("a=http://h:2,,a=http://h:1,", "a=http://h:1,a=http://h:2"),
            ("a=unix:///run/x", "a=unix:///run/x"),
            ("a=https://[::1]:1", "a=https://[::1]:1"),
        ];
        for (text, read) in cases {
            let cluster = InitialCluster::parse(text);
            assert_eq!(canonical(cluster.members().expect(text)), read);
        }
        let refused = [
            ("a", "empty URL given for \"a\""),
            ("a=", "empty URL given for \"a\""),
            (
                "a=ftp://h:1",
                "URL scheme must be http, https, unix, or unixs",
            ),
            (
                "a=http://h",
                "URL address does not have the form \"host:port\"",
            ),
            ("a=http://h:1/path", "URL must not contain a path"),
        ];
        for (text, reason) in refused {
            let error = InitialCluster::parse(text).members().expect_err(text).text;
            assert!(error.contains(reason), "{text}: {error}");
        }
    }

    #[test]
    fn flags_that_contradict_each_other_are_refused() {
        let cases = [
            (
                "b",
                "a=http://h:1",
                "http://h:1",
                "couldn't find local name \"b\"",
            ),
            (
                "a",
                "a=http://h:1,b=http://h:1",
                "http://h:1",
                "initial cluster a=http://h:1,b=http://h:1 has duplicate url",
            ),
        ];
        for (name, cluster, advertised, reason) in cases {
            let error = initial(name, cluster, advertised).plan().expect_err(reason);
            assert!(error.to_string().contains(reason), "{error}");
        }
        let cases = [
            (
                "a=http://h:1",
                "http://h:2",
                "--initial-cluster has a=http://h:1 but missing from --initial-advertise-peer-urls=http://h:2",
            ),
            (
                "a=http://h:1",
                "http://h:1,http://h:2",
                "--initial-advertise-peer-urls has http://h:2 but missing from \
                 --initial-cluster=a=http://h:1,a=http://h:2",
            ),
        ];
        for (cluster, advertised, reason) in cases {
            let advertised = Url::parse_list(advertised).expect("URLs");
            let checked = InitialCluster::parse(cluster).check_advertised("a", &advertised);
            let error = checked.expect_err(reason).text;
            assert!(error.contains(reason), "{error}");
        }
        let existing = |identity| InitialFlags {
            state: InitialState::Existing(identity),
            ..InitialFlags::default()
        };
        assert!(existing(None).plan().is_err());
        let identity = Identity {
            cluster_id: 1,
            member_id: 2,
        };
        let plan = existing(Some(identity))
            .plan()
            .expect("the identity is given");
        assert_eq!((plan.identity, plan.members.len()), (identity, 0));
    }

    #[test]
    fn founders_get_the_same_members_even_with_different_names() {
        let one = initial("a", "a=http://h:1,b=http://h:2", "http://h:1").plan();
        let other = initial("c", "x=http://h:1,c=http://h:2", "http://h:2").plan();
        let (one, other) = (one.expect("a plan"), other.expect("a plan"));
        assert_eq!(one.members, other.members);
        assert_eq!(one.identity.cluster_id, other.identity.cluster_id);
    }

    #[test]
    fn a_member_may_be_listed_by_name_and_advertise_its_address() {
        let initial = initial("a", "a=http://member:2", "http://127.0.0.1:2");
        let plan = initial.plan().expect("the server has compared them");
        let own = &plan.members[&plan.identity.member_id];
        assert_eq!(own.peer_urls, ["http://member:2"]);
        let advertised = &initial.advertise_peer_urls;
        assert!(initial.cluster.check_advertised("a", advertised).is_err());
    }

    #[test]
    fn ids_are_those_that_etcd_computes() {
        let plan = InitialFlags::default().plan().expect("the defaults");
        assert_eq!(plan.identity.member_id, 0x8e9e_05c5_2164_694d);
        assert_eq!(plan.identity.cluster_id, 0xcdf8_1819_4e3a_8c32);
        let cluster = "infra1=http://127.0.0.1:12380,infra2=http://127.0.0.1:22380,\
                       infra3=http://127.0.0.1:32380";
        let three = InitialFlags {
            token: "etcd-cluster-1".into(),
            ..initial("infra1", cluster, "http://127.0.0.1:12380")
        };
        let plan = three.plan().expect("three members");
        assert_eq!(plan.identity.cluster_id, 0xef37_ad9d_c622_a7c4);
        assert_eq!(plan.members.len(), 3);
        assert!(plan.members.contains_key(&plan.identity.member_id));
    }
}
