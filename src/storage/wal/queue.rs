//! The queue of records to write, and the thread that writes them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_base::Fault;
use kv_runtime::worker::Worker;
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::Done;
use super::index::Published;
use super::record::Record;
use super::writer::Writer;

/// Callers block while the queued records have more bytes than this.
pub(super) const QUEUE_BYTES: usize = 32 << 20;
/// Bytes charged for each queued record in addition to its data.
pub(super) const RECORD_BYTES: usize = 64;

/// Records to write, and an optional callback for when they are durable.
pub(super) struct Request {
    pub(super) records: Vec<Record>,
    pub(super) done: Option<Done>,
}

impl Request {
    pub(super) fn without_callback(record: Record) -> Request {
        Request {
            records: vec![record],
            done: None,
        }
    }
}

#[derive(Default)]
pub(super) struct Queue {
    pub(super) requests: Vec<Request>,
    pub(super) bytes: usize,
    /// The newest commit index. It is added to the next write.
    pub(super) committed: Option<Bytes>,
    /// Index that the next entry must have.
    pub(super) next: Option<u64>,
    /// The index after the last purged entry. An empty log continues there.
    pub(super) after_purge: Option<u64>,
    /// True while the log's thread is writing.
    pub(super) busy: bool,
    /// If a purged segment is waiting to be removed, how long to wait before removing it.
    pub(super) removal: Option<Duration>,
    /// Used only in simulations: true while a step that writes the queued records is scheduled.
    pub(super) scheduled: bool,
    pub(super) closing: bool,
    pub(super) failed: Option<Arc<Fault>>,
}

impl Queue {
    /// Returns true if no log record waits to be written.
    fn is_idle(&self) -> bool {
        self.requests.is_empty() && !(self.closing && self.committed.is_some())
    }

    /// Takes all queued requests, followed by the commit index.
    fn take(&mut self) -> Vec<Request> {
        self.bytes = 0;
        let mut requests = std::mem::take(&mut self.requests);
        let committed = self.committed.take().map(Record::Committed);
        requests.extend(committed.map(Request::without_callback));
        requests
    }
}

pub(super) struct Shared {
    /// The operations that wait to be written, in order.
    pub(super) queue: Mutex<Queue>,
    /// Notified when there is something to write.
    pub(super) work: Condvar,
    /// Notified when the queue was emptied.
    pub(super) drained: Condvar,
    /// The writer of the log.
    pub(super) writer: Mutex<Writer>,
    pub(super) published: Arc<Published>,
    pub(super) worker: Worker,
    pub(super) fatal: Box<dyn Fn(&Fault) + Send + Sync>,
}

impl Shared {
    /// Blocks while the log's write queue is full. Then adds `bytes` to the size of the queue, and returns its lock.
    pub(super) fn reserve(&self, bytes: usize) -> MutexGuard<'_, Queue> {
        let mut queue = self.queue.lock();
        while queue.failed.is_none() && queue.bytes > QUEUE_BYTES {
            self.worker.wait(&mut queue, &self.drained, |queue| {
                MutexGuard::unlocked(queue, || self.write_queued());
            });
        }
        queue.bytes += bytes;
        queue
    }

    pub(super) fn submit(self: &Arc<Self>, mut queue: MutexGuard<'_, Queue>, request: Request) {
        if let Some(fault) = queue.failed.clone() {
            drop(queue);
            if let Some(done) = request.done {
                done(Err(fault));
            }
            return;
        }
        queue.requests.push(request);
        drop(queue);
        // A simulation has no thread to wake, and schedules a write step instead.
        self.worker.call(&self.work, |turns| {
            if std::mem::replace(&mut self.queue.lock().scheduled, true) {
                return;
            }
            let for_worker = self.clone();
            turns.take(Duration::ZERO, move || {
                for_worker.queue.lock().scheduled = false;
                for_worker.write_queued();
            });
        });
    }

    /// The thread's main loop. Writes queued records until the log is closed.
    pub(super) fn run(&self) {
        let mut queue = self.queue.lock();
        loop {
            if !queue.is_idle() {
                self.write(&mut queue, Queue::take);
            } else if queue.closing {
                return;
            } else {
                self.wait_for_work(&mut queue);
            }
        }
    }

    /// Sleeps until notified. If the log stays idle for the removal pause, removes a purged segment.
    fn wait_for_work(&self, queue: &mut MutexGuard<'_, Queue>) {
        let Some(pause) = queue.removal else {
            return self.work.wait(queue);
        };
        if self.work.wait_for(queue, pause).timed_out() && queue.is_idle() {
            self.write(queue, |_| Vec::new());
        }
    }

    /// Writes the queued records in a simulation, where the log has no thread.
    pub(super) fn write_queued(&self) {
        let mut queue = self.queue.lock();
        if !queue.is_idle() {
            self.write(&mut queue, Queue::take);
        }
    }

    /// Writes the requests that `take` returns. The queue is unlocked meanwhile.
    fn write(&self, queue: &mut MutexGuard<'_, Queue>, take: fn(&mut Queue) -> Vec<Request>) {
        let batch = take(queue);
        self.drained.notify_all();
        queue.busy = true;
        let removal = MutexGuard::unlocked(queue, || self.write_batch(batch));
        queue.busy = false;
        // After a failed write, remove no more segments: a removal flushes the writer, which would repeat that write.
        queue.removal = removal.filter(|_| queue.failed.is_none());
    }

    /// Writes a batch, and returns [`Writer::next_removal`].
    fn write_batch(&self, batch: Vec<Request>) -> Option<Duration> {
        let mut writer = self.writer.lock();
        let mut batch = batch.into_iter();
        let mut written = Ok(());
        for request in batch.by_ref() {
            written = request
                .records
                .iter()
                .try_for_each(|record| writer.add(record));
            request
                .done
                .into_iter()
                .for_each(|done| writer.on_durable(done));
            if written.is_err() {
                break;
            }
        }
        if let Err(fault) = written.and_then(|()| writer.flush()) {
            let fault = Arc::new(fault);
            (self.fatal)(&fault);
            let waiting = writer.take_waiting();
            let rest = batch.filter_map(|request| request.done);
            for done in waiting.into_iter().chain(rest) {
                done(Err(fault.clone()));
            }
            self.fail(fault);
        }
        writer.next_removal()
    }

    /// Fails all queued and future requests. The first fault is the one that is reported.
    pub(super) fn fail(&self, fault: Arc<Fault>) {
        let mut queue = self.queue.lock();
        let fault = queue.failed.get_or_insert(fault).clone();
        let waiting = queue.take();
        drop(queue);
        self.drained.notify_all();
        for done in waiting.into_iter().filter_map(|request| request.done) {
            done(Err(fault.clone()));
        }
    }
}
