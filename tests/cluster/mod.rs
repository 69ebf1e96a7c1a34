//! Clusters of real members: replication, membership, discovery, and moves from and to etcd.

mod diagnoses;
mod discovery;
mod drills;
mod etcd_export;
mod etcd_import;
mod etcd_replay;
mod follow;
mod guards;
mod join;
mod killed_starts;
mod kubernetes;
mod leaderless;
mod membership_disk_loss;
mod membership_founders;
mod membership_restore;
mod replication;
