//! A member with the memory limit that it chooses in a container of a given size.

use kv_api::etcdserverpb::kv_client::KvClient;
use tonic::transport::Channel;

use crate::harness::process::peak;
use crate::harness::{LONG_REQUESTS, Server, TempDir};

/// No cgroup enforces the size. [`Container::assert_fits`] checks the peak instead.
pub struct Container {
    pub server: Server,
    mebibytes: usize,
    _dir: TempDir,
}

/// Returns the default of `--memory-limit` in a container of this size.
pub fn limit_flag(mebibytes: usize) -> String {
    format!("--memory-limit={}MiB", mebibytes / 4 * 3)
}

impl Container {
    pub fn start(name: &str, mebibytes: usize, flags: &[&str]) -> Container {
        let (dir, limit) = (TempDir::new(name), limit_flag(mebibytes));
        let own = [&limit, LONG_REQUESTS, "--unsafe-no-fsync"];
        Container {
            server: Server::start(dir.path(), &[&own, flags].concat()),
            mebibytes,
            _dir: dir,
        }
    }

    /// Returns a client on a new connection, which accepts responses of any size.
    pub fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.server.channel()).max_decoding_message_size(usize::MAX)
    }

    /// Asserts that the member's resident memory has never exceeded the container.
    #[track_caller]
    pub fn assert_fits(&self) {
        let (peak, size) = (peak(&self.server) >> 20, self.mebibytes);
        assert!(peak < size, "peak of {peak} MiB in {size} MiB");
        println!("peak of {peak} MiB in {size} MiB");
    }
}
