//! The thread that writes the journal. It takes all queued records, syncs them together, and
//! reports that they are durable.

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use sched_engine::{Event, Record};
use tokio::sync::mpsc::UnboundedSender;

use super::file::JournalFile;

/// A command for the writer thread.
pub(super) enum WriterCommand {
    Write(Record),
    Renew,
}

#[derive(Default)]
struct State {
    /// Queued commands. Their number is bounded, because each attempt on this worker produces only
    /// a few records.
    orders: Vec<WriterCommand>,
    /// Deadline for executing the queued commands. It is `None` if the queue is empty.
    due: Option<Instant>,
    closed: bool,
}

#[derive(Default)]
pub(super) struct Queue {
    state: Mutex<State>,
    wake: Condvar,
}

/// A handle for sending commands to the code that writes the journal file.
pub(super) enum Writer {
    Thread {
        queue: Arc<Queue>,
        thread: Option<JoinHandle<()>>,
    },
    /// For tests: commands are executed on the caller's thread.
    Inline(Mutex<Box<FileWriter>>),
}

/// Executes commands on the journal file. Stops writing after the first error.
pub(super) struct FileWriter {
    file: Option<JournalFile>,
    events: UnboundedSender<Event>,
}

impl Writer {
    pub(super) fn start(
        file: JournalFile,
        events: UnboundedSender<Event>,
        inline: bool,
    ) -> io::Result<Self> {
        let mut scribe = FileWriter { file: Some(file), events };
        if inline {
            return Ok(Writer::Inline(Mutex::new(Box::new(scribe))));
        }
        let queue = Arc::new(Queue::default());
        let orders = queue.clone();
        let thread = std::thread::Builder::new().name("journal".to_owned()).spawn(move || {
            while let Some(orders) = wait_for_commands(&orders) {
                scribe.execute(orders);
            }
        })?;
        Ok(Writer::Thread { queue, thread: Some(thread) })
    }

    /// Queues a command, which is executed within `max_delay`.
    pub(super) fn submit(&self, order: WriterCommand, max_delay: Duration) {
        match self {
            Writer::Thread { queue, .. } => {
                let mut state = queue.state.lock();
                state.orders.push(order);
                let due = Instant::now() + max_delay;
                if state.due.is_none_or(|known| due < known) {
                    state.due = Some(due);
                    drop(state);
                    queue.wake.notify_one();
                }
            }
            Writer::Inline(scribe) => scribe.lock().execute(vec![order]),
        }
    }

    /// Executes the queued commands, and ends the thread.
    pub(super) fn close(&mut self) {
        match self {
            Writer::Thread { queue, thread } => {
                queue.state.lock().closed = true;
                queue.wake.notify_one();
                if let Some(thread) = thread.take()
                    && thread.join().is_err()
                {
                    tracing::error!("the thread that writes the journal has failed");
                }
            }
            Writer::Inline(scribe) => scribe.get_mut().file = None,
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.close();
    }
}

/// Waits until the queued commands are due, and returns them. Returns `None` once the queue is
/// closed and empty.
fn wait_for_commands(queue: &Queue) -> Option<Vec<WriterCommand>> {
    let mut state = queue.state.lock();
    loop {
        let left = state.due.map(|due| due.saturating_duration_since(Instant::now()));
        match left {
            None if state.closed => return None,
            None => queue.wake.wait(&mut state),
            Some(left) if left.is_zero() || state.closed => {
                state.due = None;
                return Some(std::mem::take(&mut state.orders));
            }
            Some(left) => {
                queue.wake.wait_for(&mut state, left);
            }
        }
    }
}

impl FileWriter {
    fn execute(&mut self, orders: Vec<WriterCommand>) {
        // Sending fails only if the worker has ended, and then nobody needs the event.
        let notify = |event| drop(self.events.send(event));
        if let Some(file) = &mut self.file
            && let Err(error) = execute_on(file, orders, notify)
        {
            // Nothing more may be appended, because the file's contents are unknown after a failed
            // write or sync.
            self.file = None;
            tracing::error!(
                %error,
                "the worker's journal cannot be written: the worker takes no more work"
            );
            notify(Event::JournalFailed(error.to_string()));
        }
    }
}

fn execute_on(
    file: &mut JournalFile,
    orders: Vec<WriterCommand>,
    notify: impl Fn(Event),
) -> io::Result<()> {
    let append = |file: &mut JournalFile, records: Vec<Record>| -> io::Result<()> {
        if !records.is_empty() {
            notify(Event::Written(file.append(records)?, file.state()));
        }
        Ok(())
    };
    let mut records = Vec::with_capacity(orders.len());
    for order in orders {
        match order {
            WriterCommand::Write(record) => records.push(record),
            WriterCommand::Renew => {
                append(file, std::mem::take(&mut records))?;
                file.replace_with_new_journal()?;
                // Record the nonce with which the worker will open its next session.
                append(file, vec![Record::Opening { number: rand::random() }])?;
                notify(Event::Renewed(file.state()));
            }
        }
    }
    append(file, records)
}
