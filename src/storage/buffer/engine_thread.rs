//! The engine thread, which is the only writer to the engine.
//!
//! The thread freezes the buffered writes as one generation, and waits until their log entries are durable. Then it
//! commits and flushes the generation. So the engine is never ahead of the log, and after a crash it is at the end of
//! some generation. Between generations, the thread lets the engine free memory that reads have used.
//!
//! When the thread exits, all waiting callers are woken and get the reason, so none blocks forever.
//!
//! A simulation has no such thread and runs the same work as scheduled steps: see `runtime/worker.rs`.

use std::ops::ControlFlow;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use kv_base::tables::{Engine, Result, Table};
use kv_base::{Fault, metrics};
use kv_runtime::blocking::SimScheduler;
use kv_runtime::process_memory;
use tracing::warn;

use super::generation::Generation;
use super::record::Live;
use super::{Control, MAX_BACKLOG_BYTES, Shared, Stop, min_backlog_bytes, record};
use crate::engine::upkeep::Upkeep;
use crate::successor::{Ready, Replaced};

/// How often the engine thread checks whether the log entries of the writes that it is about to flush are durable.
const LOG_POLL: Duration = Duration::from_millis(1);

/// At `Tables::close`, how long the last flush waits for its log entries to become durable.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The shortest interval between two log lines about a full disk.
const LOG_NO_SPACE_EVERY: Duration = Duration::from_secs(60);

/// The requests that the engine thread handles in one step.
struct Step {
    stop: Option<Stop>,
    replacement: Option<(Ready, mpsc::SyncSender<Result<Replaced>>)>,
    compactions: Vec<mpsc::SyncSender<Result<()>>>,
    settling: Vec<mpsc::SyncSender<()>>,
}

impl Control {
    /// Returns when the engine thread must next run. `None` if there is no work.
    fn due(&self, interval: Duration) -> Option<Instant> {
        if self.full || self.is_awaited() {
            Some(Instant::now())
        } else {
            self.waiting_since.map(|since| since + interval)
        }
    }

    fn take(&mut self) -> Step {
        self.full = false;
        self.waiting_since = None;
        Step {
            stop: self.stop,
            replacement: self.replacement.take(),
            compactions: std::mem::take(&mut self.compactions),
            settling: std::mem::take(&mut self.settling),
        }
    }
}

/// The thread's main loop. Runs until a stop is requested or the engine fails.
pub(super) fn run(shared: &Shared) {
    /// Wakes the waiting callers if the engine panics.
    struct PanicGuard<'a>(&'a Shared);

    impl Drop for PanicGuard<'_> {
        fn drop(&mut self) {
            if std::thread::panicking() {
                let path = self.0.engine.path().display().to_string();
                self.0
                    .end(Some(Fault::damaged(path, "the engine panicked")));
            }
        }
    }

    let _guard = PanicGuard(shared);
    let fault = loop {
        match shared.serve(shared.next_step()) {
            Ok(ControlFlow::Continue(())) => {}
            Ok(ControlFlow::Break(())) => break None,
            Err(fault) => break Some(fault),
        }
    };
    shared.finish(fault);
}

impl Shared {
    /// Blocks until there is work.
    fn next_step(&self) -> Step {
        let mut control = self.control.lock();
        loop {
            match control.due(self.options.interval) {
                Some(due) if due <= Instant::now() => break,
                Some(due) => drop(self.work.wait_until(&mut control, due)),
                None => self.work.wait(&mut control),
            }
        }
        control.take()
    }

    /// Freezes the active generation, which makes it read-only, and returns it. `None` if nothing is buffered.
    fn freeze(&self) -> Option<Arc<Generation>> {
        let frozen = self.buffer.read().frozen.clone();
        if frozen.is_some() {
            // A previous attempt has already frozen writes for a flush, but their log entries were not durable yet.
            // Flush those writes first.
            return frozen;
        }
        let frozen = {
            let mut buffer = self.buffer.write();
            if buffer.active.is_empty() {
                return None;
            }
            debug_assert!(buffer.frozen.is_none(), "at most one generation is frozen");
            let successor = buffer.active.successor();
            let frozen = Arc::new(std::mem::replace(&mut buffer.active, successor));
            buffer.frozen = Some(frozen.clone());
            self.waiting_bytes.store(0, Ordering::Relaxed);
            // A generation that has grown during a reopen takes long to flush, so lower the limit gradually.
            let backlog = self.backlog_bytes.load(Ordering::Relaxed) / 2;
            self.backlog_bytes
                .store(min_backlog_bytes().max(backlog), Ordering::Relaxed);
            frozen
        };
        // Take the lock before notifying. Otherwise a writer that has just found the buffer full could miss the
        // wake-up.
        drop(self.control.lock());
        self.done.notify_all();
        Some(frozen)
    }

    /// Waits until the log is durable up to `index`. Returns false if the thread must stop first. The log will reach
    /// `index`, because applied entries are committed and are never truncated.
    fn wait_for_log(&self, index: u64) -> Result<bool> {
        if let Some(turns) = self.worker.scheduler() {
            return self.wait_for_simulated_log(index, turns);
        }
        let mut deadline = None;
        while (self.durable)() < index {
            let mut control = self.control.lock();
            match control.stop {
                Some(Stop::Immediately) => return Ok(false),
                Some(Stop::Flushed) => {
                    let until = *deadline.get_or_insert_with(|| Instant::now() + CLOSE_TIMEOUT);
                    if Instant::now() >= until {
                        return Ok(false);
                    }
                }
                None => {}
            }
            self.work.wait_for(&mut control, LOG_POLL);
        }
        Ok(true)
    }

    /// Like [`Shared::wait_for_log`], in a simulation. Drives the log only if a caller is waiting; otherwise returns
    /// false, and a later step tries again.
    fn wait_for_simulated_log(&self, index: u64, turns: &SimScheduler) -> Result<bool> {
        while (self.durable)() < index {
            let mut control = self.control.lock();
            if !control.is_awaited() {
                control.full = true;
                return Ok(false);
            }
            let stops = control.stop.is_some();
            drop(control);
            if !turns.give() {
                return if stops {
                    Ok(false)
                } else {
                    Err(Fault::Stopped("the write-ahead log is closed".into()))
                };
            }
        }
        Ok(true)
    }

    /// Commits one frozen set of buffered writes (a generation) to the engine, and makes it durable.
    fn persist(&self) -> Result<()> {
        let Some(generation) = self.freeze() else {
            return Ok(());
        };
        if !self.wait_for_log(generation.applied)? {
            return Ok(());
        }
        debug_assert!(
            generation.applied <= (self.durable)(),
            "the engine is never ahead of the durable log"
        );
        let mut live = self.live.lock().clone();
        let start = Instant::now();
        self.flushes.fetch_add(1, Ordering::Relaxed);
        // A deletion rewrites the other records of its page. Their size is unknown, so measure the process instead.
        let mut records = generation.changes(Table::Revisions);
        let before = records
            .any(|(_, value)| value.is_none())
            .then(process_memory::resident);
        let written = live.advance(&generation, &self.engine);
        let flushed = written.and_then(|()| self.engine.flush());
        if let Some(before) = before {
            self.engine
                .note_growth(process_memory::resident().saturating_sub(before));
            self.check_low_disk();
        }
        self.flushes.fetch_add(1, Ordering::Relaxed);
        flushed?;
        metrics::BACKEND_COMMIT.observe(start.elapsed().as_secs_f64());

        {
            // Update the counts and drop the generation under one lock, so that `Tables::live` does not count it twice.
            let mut buffer = self.buffer.write();
            debug_assert!(
                buffer
                    .frozen
                    .as_ref()
                    .is_some_and(|frozen| Arc::ptr_eq(frozen, &generation)),
                "a generation stays readable until the engine has it"
            );
            *self.live.lock() = live;
            buffer.frozen = None;
        }
        self.flushed.store(generation.applied, Ordering::Release);
        let before = std::mem::replace(&mut self.control.lock().persisted, generation.batches);
        debug_assert!(
            before < generation.batches,
            "generations are flushed in order, each once"
        );
        self.done.notify_all();
        Ok(())
    }

    fn check_low_disk(&self) {
        if self.free_space.get().is_some_and(|space| space.is_low()) {
            self.engine.note_low_disk();
        }
    }

    fn replace(&self, ready: Ready) -> Result<Replaced> {
        let mut buffer = self.buffer.write();
        let replaced = self.engine.replace(|| ready.open())?;
        let live = Live::read(&self.engine)?;
        self.id
            .store(record::id(&self.engine, &live)?, Ordering::Release);
        buffer.active = buffer.active.successor();
        buffer.active.applied = live.applied;
        buffer.frozen = None;
        self.waiting_bytes.store(0, Ordering::Relaxed);
        self.flushed.store(live.applied, Ordering::Release);
        *self.live.lock() = live;
        self.control.lock().persisted = buffer.active.batches;
        self.done.notify_all();
        Ok(replaced)
    }

    /// Runs `work`, during which nothing is flushed. Writers may buffer more meanwhile, so that they need not wait for it.
    pub(super) fn with_larger_backlog(&self, work: impl FnOnce() -> Result<()>) -> Result<()> {
        // A flush holds about three copies of its bytes in memory, and they must fit on the disk. Most of the free memory
        // stays for clients.
        let free = process_memory::spare() / 2;
        let bytes = (free / 4).clamp(min_backlog_bytes(), MAX_BACKLOG_BYTES);
        self.backlog_bytes.fetch_max(bytes, Ordering::Relaxed);
        drop(self.control.lock());
        self.done.notify_all();
        let result = work();
        // A writer that has found capacity must not block, because it holds the store's lock.
        let buffer = self.buffer.read();
        self.backlog_bytes.store(
            min_backlog_bytes().max(buffer.active.bytes + 1),
            Ordering::Relaxed,
        );
        result
    }

    fn compact(&self) -> Result<()> {
        metrics::DEFRAG_INFLIGHT.set(1);
        let timer = metrics::BACKEND_DEFRAG.start_timer();
        self.check_low_disk();
        let result = self.with_larger_backlog(|| self.engine.compact());
        timer.observe_duration();
        metrics::DEFRAG_INFLIGHT.set(0);
        result
    }

    /// Handles the requests of one step. Returns `Break` if the thread must exit.
    fn serve(&self, mut step: Step) -> Result<ControlFlow<()>> {
        if let Some(Stop::Immediately) = step.stop {
            return Ok(ControlFlow::Break(()));
        }
        if let Some((ready, reply)) = step.replacement.take() {
            // Ignore a send error: the caller may have stopped waiting.
            let _ = reply.send(self.replace(ready));
        }
        let damage = || self.free_space.get().and_then(|_| self.engine.read_only());
        let written = damage().map_or_else(|| self.write(&mut step), Err);
        written.or_else(|fault| {
            let damage = damage().ok_or(fault)?;
            self.note_damage(&damage);
            Ok(self.refuse(&mut step, damage))
        })
    }

    /// Flushes the buffer, and then runs the defragmentations and the upkeep.
    fn write(&self, step: &mut Step) -> Result<ControlFlow<()>> {
        self.persist()?;
        let mut compacted = None;
        for reply in step.compactions.drain(..) {
            // Ignore a send error: the caller may have stopped waiting.
            let _ = reply.send(compacted.get_or_insert_with(|| self.compact()).clone());
        }
        if step.stop.is_some() {
            return Ok(ControlFlow::Break(()));
        }
        self.flushes.fetch_add(1, Ordering::Relaxed);
        let refreshed = if self.engine.is_refresh_due() {
            self.with_larger_backlog(|| self.engine.refresh())
        } else {
            self.engine.refresh()
        };
        self.flushes.fetch_add(1, Ordering::Relaxed);
        refreshed?;
        for reply in step.settling.drain(..) {
            // Ignore a send error: the caller may have stopped waiting.
            let _ = reply.send(());
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Rejects the pending requests to the engine thread. The buffered changes stay in memory and in the log.
    fn refuse(&self, step: &mut Step, fault: Fault) -> ControlFlow<()> {
        for reply in step.compactions.drain(..) {
            // Ignore a send error: the caller may have stopped waiting.
            let _ = reply.send(Err(fault.clone()));
        }
        for reply in step.settling.drain(..) {
            let _ = reply.send(());
        }
        if step.stop.is_some() {
            return ControlFlow::Break(());
        }
        let mut control = self.control.lock();
        let logged = control.no_space_logged;
        if fault.is_full()
            && !self.has_capacity()
            && logged.is_none_or(|at| at.elapsed() >= LOG_NO_SPACE_EVERY)
        {
            control.no_space_logged = Some(Instant::now());
            warn!(
                path = %self.engine.path().display(),
                "the disk is full; this member applies no changes until there is space. Delete other files or enlarge the disk"
            );
        }
        control.refusal = Some(fault);
        control.flush_upto = control.persisted;
        control.waiting_since.get_or_insert_with(Instant::now);
        self.done.notify_all();
        ControlFlow::Continue(())
    }

    /// Reports the fault, then wakes the waiters. The order matters, because only the first reported fault counts. If
    /// Raft woke first, it would report "Raft has stopped" instead of "disk full", and the member would not restart
    /// itself.
    fn finish(&self, fault: Option<Fault>) {
        if let Some(fault) = &fault {
            (self.fatal)(fault.clone());
        }
        self.end(fault);
    }

    /// Marks the engine thread as exited and wakes all waiters.
    fn end(&self, fault: Option<Fault>) {
        let mut control = self.control.lock();
        control.ended = true;
        control.failed = fault;
        control.compactions.clear();
        control.settling.clear();
        control.replacement = None;
        self.done.notify_all();
    }
}

/// A simulation has no engine thread. These methods run that thread's work on the simulation's scheduler instead.
impl Shared {
    /// In a simulation, schedules the engine thread's work for the time when it is due, unless it is already scheduled
    /// earlier.
    pub(super) fn schedule_step(self: &Arc<Self>, turns: &SimScheduler, control: &mut Control) {
        let Some(due) = control.due(self.options.interval) else {
            return;
        };
        if control.scheduled_at.is_none_or(|at| due < at) {
            control.scheduled_at = Some(due);
            let shared = self.clone();
            let wait = due.saturating_duration_since(Instant::now());
            turns.take(wait.max(LOG_POLL), move || {
                shared.control.lock().scheduled_at.take_if(|at| *at == due);
                shared.step();
            });
        }
    }

    /// In a simulation, runs the engine thread's work if it is due, and schedules the next run.
    pub(super) fn step(self: &Arc<Self>) {
        let step = {
            let mut control = self.control.lock();
            if control.ended || control.busy {
                return;
            }
            let due = control.due(self.options.interval);
            let is_due = due.is_some_and(|due| due <= Instant::now());
            control.busy = is_due;
            is_due.then(|| control.take())
        };
        let done = step.map_or(Ok(ControlFlow::Continue(())), |step| self.serve(step));
        match done {
            Ok(ControlFlow::Continue(())) => {}
            Ok(ControlFlow::Break(())) => self.finish(None),
            Err(fault) => self.finish(Some(fault)),
        }
        let mut control = self.control.lock();
        control.busy = false;
        if let Some(turns) = self.worker.scheduler()
            && !control.ended
        {
            self.schedule_step(turns, &mut control);
        }
    }
}
