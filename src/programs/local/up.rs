//! `kv local up`: starts the members, shows their logs, serves the control socket, and stops the members on exit.
//!
//! One event loop owns the cluster state. All other tasks only send it events: a member printed a line, answered or
//! exited, or a control request arrived.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::Duration;

use clap::Args;
use kv_cmdline::Failure;
use kv_runtime::signals::Signals;
use kv_runtime::task;
use kv_runtime::task::Task;
use kv_runtime::telemetry::Level;
use kv_text::quote_for_shell;
use rustix::fs::Mode;
use rustix::process::{Pid, Signal};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::unix::pipe;
use tokio::sync::{mpsc, oneshot};

use crate::control::{Action, Answer, MemberState, Request, State};
use crate::home::{ClusterDir, MAX_MEMBERS, Member, Options};
use crate::log_line::LogLine;
use crate::screen::Screen;
use crate::{control, dir_flag, process, status};

/// Capacity of the event queue: enough for a burst from all members at once, as at their start.
const QUEUED_EVENTS: usize = 256;

/// Time for all members to shut down cleanly. After it, they are killed.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Args)]
pub(crate) struct Up {
    /// Number of members [default: that of the existing cluster, or 3]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=MAX_MEMBERS))]
    members: Option<u16>,

    /// Use consecutive ports from this one on [default: 2379, 2380, 22379, 22380, 32379 and so on]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    base_port: Option<u16>,

    /// Delete the data of the existing cluster, and start with an empty one
    #[arg(long)]
    fresh: bool,

    /// Minimum level of the log lines to show: debug, info, warn or error
    #[arg(long, value_name = "LEVEL", default_value = "error", value_parser = level)]
    log_level: Level,

    /// Flags of `kv server`, for all members
    #[arg(last = true, value_name = "SERVER FLAGS")]
    flags: Vec<OsString>,
}

fn level(text: &str) -> Result<Level, &'static str> {
    Level::parse(text).ok_or("expected debug, info, warn or error")
}

/// An input of the event loop. The numbers are member indexes.
enum Event {
    Printed(usize, Vec<u8>),
    Answered(usize),
    Ended(usize),
    Control(Request, oneshot::Sender<Answer>),
    /// Ctrl-C or SIGTERM.
    Interrupted,
}

/// The state of one member's process. Processes are stored in the same order as the members.
struct Process {
    state: State,
    child: Option<Child>,
    log: File,
    /// The last warning, if `--log-level` hid it. It is shown as the likely reason if the process then exits.
    unshown: Option<String>,
    /// The task that turns the output and the exit of the process into events.
    follower: Option<Task>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// At least one running member has not answered a request yet.
    Starting,
    Ready,
    Stopping,
}

struct Cluster {
    home: ClusterDir,
    members: Vec<Member>,
    processes: Vec<Process>,
    phase: Phase,
    /// True if the members had data directories before this run of `kv local up`.
    had_data: bool,
    /// The last member that logged that it became leader.
    leader: Option<usize>,
    program: PathBuf,
    flags: Vec<OsString>,
    log_level: Level,
    screen: Screen,
    events: mpsc::Sender<Event>,
    /// The tasks that turn control requests and signals into events.
    listeners: task::Set,
}

impl Up {
    pub(crate) async fn run(self, dir: &Path) -> Result<(), Failure> {
        // Only this user may access the files created from here on.
        rustix::process::umask(Mode::RWXG | Mode::RWXO);
        let home = ClusterDir::lock(dir)?;
        let (events, mut inbox) = mpsc::channel(QUEUED_EVENTS);
        let mut cluster = self.prepare(home, events)?;

        let listening = cluster.listen().map_err(Failure::from);
        let ended = match listening.and_then(|()| cluster.start_all()) {
            Ok(()) => cluster.run(&mut inbox).await,
            Err(reason) => Err(reason),
        };

        cluster.end(&mut inbox).await;
        control::close(&cluster.home);
        cluster.screen.close().await;
        ended
    }

    fn prepare(self, home: ClusterDir, events: mpsc::Sender<Event>) -> Result<Cluster, Failure> {
        // Look up the binary's path only once, so that a member started after a rebuild runs the new binary.
        let program = std::env::current_exe()?;
        process::check(&program, &self.flags)?;
        let members = home.resolve_members(&Options {
            members: self.members,
            base_port: self.base_port,
            cluster_key_file: process::cluster_key_file(&self.flags)?,
            fresh: self.fresh,
        })?;
        let had_data = home.has_data(&members);

        let process = |member: &Member| {
            Ok(Process {
                state: State::Stopped,
                child: None,
                log: File::create(home.log(member))?,
                unshown: None,
                follower: None,
            })
        };
        let processes: io::Result<Vec<Process>> = members.iter().map(process).collect();

        let mut flags = self.flags;
        if self.log_level == Level::Debug {
            flags.insert(0, "--log-level=debug".into());
        }

        Ok(Cluster {
            processes: processes?,
            program,
            phase: Phase::Starting,
            had_data,
            leader: None,
            flags,
            log_level: self.log_level,
            screen: Screen::open(),
            home,
            members,
            events,
            listeners: task::Set::default(),
        })
    }
}

impl Cluster {
    /// Starts the tasks that turn control requests and signals into events.
    fn listen(&mut self) -> io::Result<()> {
        let listener = control::listen(&self.home)?;
        let events = self.events.clone();
        self.listeners.spawn("control socket", async move {
            while let Ok((stream, _)) = listener.accept().await {
                let events = events.clone();
                let answer = control::answer(stream, async move |request| {
                    let (reply, answer) = oneshot::channel();
                    let _ = events.send(Event::Control(request, reply)).await;
                    answer
                        .await
                        .unwrap_or_else(|_| Err("the cluster has stopped".into()))
                });
                task::detach("control request", answer);
            }
        });

        let mut signals = Signals::new()?;
        let events = self.events.clone();
        self.listeners.spawn("signals", async move {
            loop {
                signals.next().await;
                let _ = events.send(Event::Interrupted).await;
            }
        });
        Ok(())
    }

    fn start_all(&mut self) -> Result<(), Failure> {
        (0..self.members.len()).try_for_each(|at| self.start(at).map_err(Failure::from))
    }

    /// Handles events until a signal arrives. Fails if no member could start.
    async fn run(&mut self, inbox: &mut mpsc::Receiver<Event>) -> Result<(), Failure> {
        while let Some(event) = inbox.recv().await {
            match event {
                Event::Interrupted => break,
                event => self.take(event),
            }

            let starting = |process: &Process| process.state == State::Starting;
            if self.phase != Phase::Starting || self.processes.iter().any(starting) {
                continue;
            }
            if self.running() == 0 {
                return Err("no member could start; see the messages above".into());
            }

            self.phase = Phase::Ready;
            self.screen.show(&self.summary());
        }
        Ok(())
    }

    /// Stops all members, the leader last to avoid an election.
    async fn end(&mut self, inbox: &mut mpsc::Receiver<Event>) {
        self.phase = Phase::Stopping;
        let in_order = async {
            for leads in [false, true] {
                let group =
                    (0..self.members.len()).filter(|at| (self.leader == Some(*at)) == leads);
                let group: Vec<usize> = group.collect();
                for at in &group {
                    self.signal(*at, State::Stopping, Signal::TERM);
                }

                while group.iter().any(|at| self.processes[*at].child.is_some()) {
                    match inbox.recv().await {
                        // A second Ctrl-C kills the members at once.
                        Some(Event::Interrupted) | None => return,
                        Some(event) => self.take(event),
                    }
                }
            }
        };
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, in_order).await;

        for at in 0..self.members.len() {
            self.signal(at, State::Killed, Signal::KILL);
            self.reap(at);
        }
    }

    fn running(&self) -> usize {
        let processes = self.processes.iter();
        processes.filter(|process| process.child.is_some()).count()
    }

    fn take(&mut self, event: Event) {
        match event {
            Event::Printed(at, raw) => self.show(at, &raw),
            Event::Answered(at) => self.mark_running(at),
            Event::Ended(at) => self.reap(at),
            // Ignore a send error: the client may have disconnected.
            Event::Control(request, reply) => drop(reply.send(self.handle_request(request))),
            Event::Interrupted => {}
        }
    }

    fn print_for(&self, at: usize, text: &str) {
        self.screen.print_for(at, &self.members[at].name, text);
    }

    /// Appends a line to the member's log file, and prints it if its level is high enough.
    fn show(&mut self, at: usize, raw: &[u8]) {
        // Ignore errors: if the disk is full, the member reports that itself.
        let _ = self.processes[at].log.write_all(raw);
        match LogLine::read(String::from_utf8_lossy(raw).trim_end()) {
            LogLine::BecameLeader(term) => {
                self.leader = Some(at);
                self.print_for(at, &format!("is the leader in term {term}"));
            }
            LogLine::Message(level, text) if level >= self.log_level => {
                self.processes[at].unshown = None;
                self.print_for(at, &text);
            }
            LogLine::Message(Level::Warn, text) => self.processes[at].unshown = Some(text),
            LogLine::Message(..) => {}
        }
    }

    fn mark_running(&mut self, at: usize) {
        if self.processes[at].state == State::Starting {
            self.processes[at].state = State::Running;
        }
        self.print_for(
            at,
            &format!("accepts clients on {}", self.members[at].endpoint()),
        );
    }

    /// Returns the message for a ready cluster, with commands to copy.
    fn summary(&self) -> String {
        let endpoints = self.members.iter().map(Member::endpoint);
        let endpoints = endpoints.collect::<Vec<_>>().join(",");
        // With a key, a client uses TLS for addresses without a scheme.
        let key = self.members[0]
            .cluster_key_file
            .as_deref()
            .map(quote_for_shell);
        let key = key.map(|path| format!("\n    export ETCDCTL_CLUSTER_KEY_FILE={path}"));
        let key = key.unwrap_or_default();
        let dir = self.home.path();
        let flag = dir_flag(dir);
        let kept = if self.had_data {
            "\nThe members use their existing data; --fresh deletes it."
        } else {
            ""
        };

        format!(
            "
Ready: {} of {} members are running. Data directory: {}{kept}
In another terminal:

    export ETCDCTL_ENDPOINTS={endpoints}{key}
    kv put greeting hello
    kv local status{flag}
    kv local kill leader{flag}

Press Ctrl-C to stop the cluster.
",
            self.running(),
            self.members.len(),
            dir.display(),
        )
    }

    /// Reaps a member's process after it has closed its output or was killed, and reports how it ended.
    fn reap(&mut self, at: usize) {
        let process = &mut self.processes[at];
        let Some(mut child) = process.child.take() else {
            return;
        };

        let ended = child.wait();
        let complaint = process.unshown.take();
        let mut text = match process.state {
            State::Stopping => {
                process.state = State::Stopped;
                "stopped".to_string()
            }
            State::Killed => "killed".to_string(),
            _ => {
                process.state = State::Failed;
                match (ended, complaint) {
                    (Ok(status), Some(complaint)) if status.code().is_some() => {
                        format!("exited unexpectedly ({status}): {complaint}")
                    }
                    (Ok(status), _) => format!("exited unexpectedly ({status})"),
                    (Err(error), _) => format!("exited unexpectedly ({error})"),
                }
            }
        };

        let running = self.running();
        let all = self.members.len();
        let needed = all / 2 + 1;
        let lacks_quorum = all > 1 && running < needed;
        if lacks_quorum && self.phase != Phase::Stopping {
            text += &format!("; {running} of {all} members are running, a quorum needs {needed}");
        }
        self.print_for(at, &text);
    }

    fn handle_request(&mut self, Request(order): Request) -> Answer {
        if let Some((action, name)) = order {
            let found = self.members.iter().position(|member| member.name == name);
            let at = found.ok_or_else(|| {
                format!("unknown member {name}; `kv local status` lists the members")
            })?;
            match action {
                Action::Start => self.start(at)?,
                Action::Stop => self.signal(at, State::Stopping, Signal::TERM),
                Action::Kill => self.signal(at, State::Killed, Signal::KILL),
            }
        }

        let standing = |(member, process): (&Member, &Process)| MemberState {
            member: member.clone(),
            state: process.state,
            pid: process.child.as_ref().map(Child::id),
        };
        Ok(self
            .members
            .iter()
            .zip(&self.processes)
            .map(standing)
            .collect())
    }

    /// Starts a member unless it is already running.
    fn start(&mut self, at: usize) -> Result<(), String> {
        let member = &self.members[at];
        let process = &mut self.processes[at];
        if process.child.is_some() {
            return match process.state {
                State::Starting | State::Running => Ok(()),
                _ => Err(format!("{} is still stopping; try again", member.name)),
            };
        }
        if self.phase == Phase::Stopping {
            return Err("the cluster is stopping".into());
        }

        let settings = process::settings(&self.home, &self.members, member);
        let key = member.cluster_key_file.as_deref();
        let (child, output) = process::spawn(&self.program, &settings, key, &self.flags)
            .map_err(|error| format!("{}: {error}", self.program.display()))?;

        let pid = child.id();
        process.state = State::Starting;
        process.unshown = None;
        process.child = Some(child);
        let follow = follow(at, output, member.clone(), self.events.clone());
        process.follower = Some(task::spawn("follow member", follow));
        self.print_for(at, &format!("started, pid {pid}"));
        Ok(())
    }

    /// Sends a signal to the member's process, if there is one.
    fn signal(&mut self, at: usize, state: State, signal: Signal) {
        let process = &mut self.processes[at];
        if let Some(child) = &process.child {
            process.state = state;
            // The signal cannot hit another process: the PID is not reused before the child is reaped.
            let _ = rustix::process::kill_process(Pid::from_child(child), signal);
        }
    }
}

/// Sends events for a member's output lines, its first answer, and its exit.
async fn follow(at: usize, output: OwnedFd, member: Member, events: mpsc::Sender<Event>) {
    let printed = async {
        let mut output = BufReader::new(pipe::Receiver::from_owned_fd(output)?);
        loop {
            let mut line = Vec::new();
            if output.read_until(b'\n', &mut line).await? == 0 {
                return io::Result::Ok(());
            }
            let _ = events.send(Event::Printed(at, line)).await;
        }
    };

    let answers = async {
        status::first_answer(&member).await;
        let _ = events.send(Event::Answered(at)).await;
        std::future::pending::<()>().await;
    };

    tokio::select! {
        _ = printed => {}
        () = answers => {}
    }
    let _ = events.send(Event::Ended(at)).await;
}
