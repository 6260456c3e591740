//! The thread that writes the journal. It takes all queued records, syncs them together, and
//! reports that they are durable.
//!
//! Each command is queued with a deadline. The thread sleeps until the earliest deadline, and then
//! executes the whole queue in order. So a record that may wait shares the sync of the next urgent
//! record, and records never overtake each other.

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
    /// Appends a record.
    Write(Record),
    /// Archives the journal, and continues with an empty journal that has a new id.
    Renew,
}

#[derive(Default)]
struct State {
    /// Queued commands. Their number is bounded, because each attempt on this worker produces only
    /// a few records.
    commands: Vec<WriterCommand>,
    /// Deadline for executing the queued commands. It is `None` if the queue is empty.
    due: Option<Instant>,
    /// Whether the thread is to execute the remaining commands at once, and then end.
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
    /// `None` after an error, or once an inline writer is closed. Commands are then dropped.
    file: Option<JournalFile>,
    events: UnboundedSender<Event>,
}

impl Writer {
    /// Starts the thread that writes `file`. If `inline` is set, there is no such thread.
    pub(super) fn start(
        file: JournalFile,
        events: UnboundedSender<Event>,
        inline: bool,
    ) -> io::Result<Self> {
        let mut file_writer = FileWriter { file: Some(file), events };
        if inline {
            return Ok(Writer::Inline(Mutex::new(Box::new(file_writer))));
        }

        let queue = Arc::new(Queue::default());
        let thread_queue = queue.clone();
        let thread = std::thread::Builder::new().name("journal".to_owned()).spawn(move || {
            while let Some(commands) = wait_for_commands(&thread_queue) {
                file_writer.execute(commands);
            }
        })?;
        Ok(Writer::Thread { queue, thread: Some(thread) })
    }

    /// Queues a command, which is executed within `max_delay`.
    pub(super) fn submit(&self, command: WriterCommand, max_delay: Duration) {
        match self {
            Writer::Thread { queue, .. } => {
                let mut state = queue.state.lock();
                state.commands.push(command);

                // Wake the thread only if it has to write earlier than planned.
                let due = Instant::now() + max_delay;
                if state.due.is_none_or(|current_due| due < current_due) {
                    state.due = Some(due);
                    drop(state);
                    queue.wake.notify_one();
                }
            }
            Writer::Inline(file_writer) => file_writer.lock().execute(vec![command]),
        }
    }

    /// Executes the queued commands, and ends the thread.
    pub(super) fn close(&mut self) {
        match self {
            Writer::Thread { queue, thread } => {
                queue.state.lock().closed = true;
                queue.wake.notify_one();

                let Some(thread) = thread.take() else { return };
                if thread.join().is_err() {
                    tracing::error!("the thread that writes the journal has failed");
                }
            }
            Writer::Inline(file_writer) => file_writer.get_mut().file = None,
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
        let time_left = state.due.map(|due| due.saturating_duration_since(Instant::now()));
        match time_left {
            None if state.closed => return None,
            None => queue.wake.wait(&mut state),
            Some(time_left) if time_left.is_zero() || state.closed => {
                state.due = None;
                return Some(std::mem::take(&mut state.commands));
            }
            Some(time_left) => {
                queue.wake.wait_for(&mut state, time_left);
            }
        }
    }
}

impl FileWriter {
    /// Executes commands, unless an earlier one has failed. The first error is reported as
    /// [`Event::JournalFailed`].
    fn execute(&mut self, commands: Vec<WriterCommand>) {
        let Some(file) = &mut self.file else { return };

        if let Err(error) = execute_on(file, commands, &self.events) {
            // Nothing more may be appended, because the file's contents are unknown after a failed
            // write or sync.
            self.file = None;
            tracing::error!(
                %error,
                "the worker's journal cannot be written: the worker takes no more work"
            );
            notify(&self.events, Event::JournalFailed(error.to_string()));
        }
    }
}

/// Executes commands in order. Consecutive records are appended together, so that they share a
/// sync.
fn execute_on(
    file: &mut JournalFile,
    commands: Vec<WriterCommand>,
    events: &UnboundedSender<Event>,
) -> io::Result<()> {
    let mut records = Vec::with_capacity(commands.len());
    for command in commands {
        match command {
            WriterCommand::Write(record) => records.push(record),
            WriterCommand::Renew => {
                let earlier_records = std::mem::take(&mut records);
                append_and_notify(file, earlier_records, events)?;
                file.replace_with_new_journal()?;

                // Record the nonce with which the worker will open its next session.
                let opening = Record::Opening { number: rand::random() };
                append_and_notify(file, vec![opening], events)?;
                notify(events, Event::Renewed(file.info()));
            }
        }
    }

    append_and_notify(file, records, events)
}

/// Appends records, if there are any, and reports that they are on disk.
fn append_and_notify(
    file: &mut JournalFile,
    records: Vec<Record>,
    events: &UnboundedSender<Event>,
) -> io::Result<()> {
    if records.is_empty() {
        return Ok(());
    }

    let awaited = file.append(records)?;
    notify(events, Event::Written(awaited, file.info()));
    Ok(())
}

fn notify(events: &UnboundedSender<Event>, event: Event) {
    // Sending fails only if the worker has ended, and then the event is not needed.
    let _ = events.send(event);
}
