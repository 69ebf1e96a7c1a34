//! The commands, as a person or a script uses them, and the documents that show them.

pub mod bench;
pub mod completion;
pub mod console;
pub mod credentials;
pub mod doctor;
pub mod error_messages;
pub mod etcdctl;
pub mod etcdutl;
pub mod first_use;
pub mod guides;
pub mod help_examples;
pub mod history;
pub mod kv_extensions;
pub mod local_cluster;
pub mod readme;
