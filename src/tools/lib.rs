//! XXX

pub mod adopt;
pub mod bench;
pub mod etcdutl;
pub mod local;
