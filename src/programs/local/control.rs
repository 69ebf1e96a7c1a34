//! The control socket through which other commands reach the running `kv local up`. Request and reply are one JSON line
//! each.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use kv_cmdline::Failure;
use kv_runtime::os;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};

use crate::home::{ClusterDir, Member};

/// Timeout for a request to the running `up`.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Action {
    Start,
    Stop,
    Kill,
}

/// A request to the running `kv local up`: an action and the name of the member to apply it to, or `None` to only read
/// the state. The reply contains the state of all members.
#[derive(Serialize, Deserialize)]
pub(crate) struct Request(pub Option<(Action, String)>);

pub(crate) type Answer = Result<Vec<MemberState>, String>;

/// A member and the state of its process.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct MemberState {
    pub(crate) member: Member,
    pub(crate) state: State,
    /// The member's process ID. `None` if it is not running.
    pub(crate) pid: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum State {
    /// The process runs, but has not answered a request yet.
    Starting,
    Running,
    /// The process was sent SIGTERM.
    Stopping,
    Stopped,
    Killed,
    /// The process exited unexpectedly.
    Failed,
}

impl State {
    pub(crate) fn name(self) -> &'static str {
        match self {
            State::Starting => "starting",
            State::Running => "running",
            State::Stopping => "stopping",
            State::Stopped => "stopped",
            State::Killed => "killed",
            State::Failed => "failed",
        }
    }
}

/// Returns the path of the control socket. It is valid while `dir` is open.
fn socket(dir: &File, path: &Path) -> io::Result<PathBuf> {
    os::socket_path(dir, path, "control.sock")
}

/// Binds the control socket. The caller holds the directory lock, so an existing socket is stale and is removed.
pub(crate) fn listen(home: &ClusterDir) -> io::Result<UnixListener> {
    close(home);
    UnixListener::bind(socket(&home.dir, home.path())?)
}

/// Removes the socket file.
pub(crate) fn close(home: &ClusterDir) {
    // If the removal fails, the next `bind` reports the problem.
    let _ = socket(&home.dir, home.path()).and_then(fs::remove_file);
}

/// Reads one request from the connection, and replies with the result of `decide`.
pub(crate) async fn answer(
    stream: UnixStream,
    decide: impl AsyncFnOnce(Request) -> Answer,
) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let mut line = String::new();
    stream.read_line(&mut line).await?;
    let answer = match serde_json::from_str(&line) {
        Ok(request) => decide(request).await,
        Err(error) => Err(format!("invalid request: {error}")),
    };

    let mut text = serde_json::to_vec(&answer)?;
    text.push(b'\n');
    stream.write_all(&text).await
}

/// Sends a request to the `up` that runs the cluster in `path`.
pub(crate) async fn ask(path: &Path, request: &Request) -> Result<Vec<MemberState>, Failure> {
    let asked = async {
        let dir = File::open(path)?;
        let mut stream = BufReader::new(UnixStream::connect(socket(&dir, path)?).await?);
        let mut line = serde_json::to_string(request)?;
        line.push('\n');
        stream.write_all(line.as_bytes()).await?;

        line.clear();
        stream.read_line(&mut line).await?;
        serde_json::from_str::<Answer>(&line).map_err(io::Error::from)
    };

    let asked = tokio::time::timeout(REQUEST_TIMEOUT, asked).await;
    let Ok(answer) = asked else {
        let dir = path.display();
        return Err(format!(
            "the `kv local up` process of {dir} does not respond; if you suspended it with Ctrl-Z, run `fg`"
        ).into());
    };

    let answer = answer.map_err(|error| match error.kind() {
        // `UnexpectedEof` means that `up` exited during the request.
        io::ErrorKind::NotFound
        | io::ErrorKind::ConnectionRefused
        | io::ErrorKind::UnexpectedEof => Failure::from(format!(
            "no cluster is running in {}; start one with `kv local up`, or use --dir to select another directory",
            path.display()
        )),
        _ => Failure::from(error).context(path.display()),
    })?;
    answer.map_err(Failure::from)
}
