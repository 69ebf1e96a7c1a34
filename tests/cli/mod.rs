//! The commands, as a person or a script uses them, and the documents that show them.

mod archive;
mod bench;
mod completion;
mod concepts;
mod console;
mod credentials;
mod doctor;
mod endings;
mod error_messages;
mod etcdctl;
mod etcdutl;
mod first_use;
mod formats;
mod guides;
mod health;
mod help_examples;
mod history;
mod kv_extensions;
mod local_cluster;
mod process_one;
mod proxy;
mod readme;
mod security;
mod suggestions;
mod tls_move;
mod values;
