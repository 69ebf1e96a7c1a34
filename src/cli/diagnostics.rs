//! Local diagnostics for a failure: the process that holds a port or directory, free disk space, a file's owner.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::path::PathBuf;

use kv_base::text::human_size;

/// Facts that explain why a command failed, such as the process that holds a port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Diagnostics {
    pub text: String,
    /// Values for the upper-case placeholders in advice, such as 57 for `REVISION`.
    pub names: Vec<(&'static str, String)>,
}

impl Diagnostics {
    pub fn new(text: impl Into<String>) -> Diagnostics {
        Diagnostics {
            text: text.into(),
            names: Vec::new(),
        }
    }

    pub fn with(mut self, name: &'static str, value: impl ToString) -> Diagnostics {
        self.names.push((name, value.to_string()));
        self
    }

    /// Replaces the known placeholders in `advice`.
    pub fn fill(&self, advice: &str) -> String {
        let known = |advice: String, (name, value): &(&str, String)| advice.replace(name, value);
        self.names.iter().fold(advice.to_string(), known)
    }
}

/// Inspects this machine for the cause of the error in `message`.
pub fn of(message: &str) -> Option<Diagnostics> {
    if message.contains("address already in use") {
        let port = message.split_whitespace().find_map(port)?;
        let sockets = listeners(port);
        let holder = holder(|target| sockets.iter().any(|socket| socket == target))?;
        return Some(Diagnostics::new(format!("Port {port} is used by {holder}")));
    }
    let path = message.split_whitespace().find_map(path)?;
    if message.contains("is in use by another process") {
        let path = path.canonicalize().ok()?;
        let holder = holder(|target| Path::new(target).starts_with(&path))?;
        return Some(Diagnostics::new(format!("It is used by {holder}")));
    }
    if message.contains("no space left on device") {
        return free_space(&path).map(Diagnostics::new);
    }
    if message.contains("permission denied") {
        let (file, user) = (path.metadata().ok()?, rustix::process::geteuid().as_raw());
        let (owner, mode) = (file.uid(), file.mode() & 0o7777);
        let path = path.display();
        let text = format!(
            "{path} belongs to user {owner} (mode {mode:o}), but this program runs as user {user}"
        );
        return Some(Diagnostics::new(text));
    }
    None
}

/// Extracts the port from a word such as `127.0.0.1:2379:`.
fn port(word: &str) -> Option<u16> {
    let word = word.trim_end_matches([':', ',']);
    word.rsplit_once(':')?.1.parse().ok()
}

/// If `word` is a path, returns it or its nearest existing ancestor.
fn path(word: &str) -> Option<PathBuf> {
    let word = word.trim_matches(|c: char| "\"',:;()[]".contains(c));
    let path = Path::new(word);
    let is_path = word.contains('/') && !word.contains("://");
    let mut parents = path.ancestors().filter(|path| !path.as_os_str().is_empty());
    is_path
        .then(|| parents.find(|path| path.exists()))?
        .map(Path::to_path_buf)
}

/// Describes the free space of the file system that contains `path`.
fn free_space(path: &Path) -> Option<String> {
    let disk = rustix::fs::statvfs(path).ok()?;
    let free = human_size(disk.f_bavail * disk.f_frsize);
    let all = human_size(disk.f_blocks * disk.f_frsize);
    Some(format!(
        "{free} of {all} are free on the disk of {}",
        path.display()
    ))
}

/// Returns the sockets that listen on a port, in the form of the link targets in `/proc/PID/fd`.
fn listeners(port: u16) -> Vec<String> {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"];
    let text: String = tables
        .iter()
        .filter_map(|table| fs::read_to_string(table).ok())
        .collect();
    let end = format!(":{port:04X}");
    let socket = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        // State 0A is TCP_LISTEN.
        let listens = fields.get(3) == Some(&"0A") && fields[1].ends_with(&end);
        listens.then(|| fields.get(9).map(|inode| format!("socket:[{inode}]")))?
    };
    text.lines().filter_map(socket).collect()
}

/// Describes another process that has a file open whose path satisfies `wanted`.
fn holder(wanted: impl Fn(&str) -> bool) -> Option<String> {
    let processes = fs::read_dir("/proc").ok()?.flatten();
    let numbers = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let mut others = numbers.filter(|pid| *pid != std::process::id());
    let pid = others.find(|pid| {
        let files = fs::read_dir(format!("/proc/{pid}/fd"))
            .into_iter()
            .flatten();
        let mut targets = files
            .flatten()
            .filter_map(|file| fs::read_link(file.path()).ok());
        targets.any(|target| target.to_str().is_some_and(&wanted))
    })?;
    let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let line: String = line.replace('\0', " ").chars().take(60).collect();
    Some(format!("process {pid}: {}", line.trim_end()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_and_paths_are_extracted_from_messages() {
        let message = "listen tcp 127.0.0.1:2379: bind: address already in use";
        assert_eq!(message.split_whitespace().find_map(port), Some(2379));
        let message = "open /proc/none/file: no space left on device";
        let found = message.split_whitespace().find_map(path);
        assert_eq!(found, Some(PathBuf::from("/proc")));
    }

    #[test]
    fn a_listening_socket_is_found_by_its_port() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        assert_eq!(listeners(port).len(), 1);
    }

    #[test]
    fn known_placeholders_in_advice_are_replaced() {
        let diagnostics = Diagnostics::new("").with("REVISION", 57);
        assert_eq!(
            diagnostics.fill("kv compaction REVISION"),
            "kv compaction 57"
        );
    }
}
