//! Clusters of real members: replication, membership, discovery, and moves from and to etcd.

pub mod discovery;
pub mod etcd_export;
pub mod etcd_import;
pub mod etcd_replay;
pub mod follow;
pub mod kubernetes;
pub mod membership_disk_loss;
pub mod membership_founders;
pub mod membership_restore;
pub mod replication;
