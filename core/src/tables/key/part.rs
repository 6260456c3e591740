//! Encoding of the parts that make up a key, and ranges of keys that begin with the same parts.
//!
//! Encoded parts sort in the same order as their values, and no encoded value is a prefix of
//! another value of the same type. Keys therefore sort part by part, and all keys with the same
//! leading parts are adjacent.

use std::marker::PhantomData;

use serde::{Deserialize, Serialize};

use crate::ids::{AttemptToken, RotationId, RunId, SessionId, TaskId};
use crate::jobs::CallStage;
use crate::run::RunOutcome;
use crate::tables::Table;
use crate::tables::audit::AuditLogPart;
use crate::time::Timestamp;

/// Buffer size for an encoded key. Every key that contains no string is shorter than this.
pub(super) const KEY_CAPACITY: usize = 40;

/// The bounds of a scan: an inclusive start key and an exclusive end key.
pub type KeyRange = (Vec<u8>, Vec<u8>);

/// An entry of the waiting queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WaitingEntry {
    /// A task's next occurrence, or the end of its pause.
    Task(TaskId),
    /// A delayed run.
    Run(RunId),
}

/// The place of a run in the ready list, which is ordered by these fields.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadyPosition {
    /// See [`crate::run::Run::worker_requirements_key`].
    pub class: u64,
    /// Priority of the run. Higher priorities sort first. A run that yields to other runs, such as
    /// a backfill run, gets a lower priority than any task can have.
    pub priority: i8,
    /// The [turn](crate::jobs::lanes) of a call, and 0 for other runs.
    pub turn: u64,
    /// Due time.
    pub due: Timestamp,
    /// Run.
    pub run: RunId,
}

/// The place of a [lane](crate::jobs::lanes) in a line.
///
/// The lanes' next calls start in the order of these fields.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct LinePosition {
    /// The turn of the lane's next call.
    pub turn: u64,
    /// Due time of the lane's front when it joined the line.
    pub due: Timestamp,
    /// Run number of that front.
    pub number: u64,
}

/// Names one of the stored task lists, such as failing or paused tasks. Each list is sorted by a
/// timestamp.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum TaskList {
    /// Tasks that need attention, see
    /// [`TaskStatus::failing_since`](crate::task::TaskStatus::failing_since).
    Failing = 1,
    /// Tasks that have unintentionally missed an occurrence, sorted by the time at which their
    /// latest miss was recorded.
    Missed = 2,
    /// Paused tasks, sorted by the time at which their pause began.
    Paused = 3,
    /// Tasks in the state FAILED, sorted by end time.
    Failed = 4,
    /// Tasks in the state TERMINATED, sorted by end time.
    Terminated = 5,
}

impl TaskList {
    /// All lists.
    pub const ALL: [TaskList; 5] = [
        TaskList::Failing,
        TaskList::Missed,
        TaskList::Paused,
        TaskList::Failed,
        TaskList::Terminated,
    ];
}

/// A value that can be part of a key.
pub trait KeyPart<'a>: Sized {
    /// Appends the value to a key.
    fn write(self, key: &mut Vec<u8>);

    /// Takes a value from the front of the bytes.
    fn read(bytes: &mut &'a [u8]) -> Option<Self>;
}

/// Implements `KeyPart` for unsigned integers by encoding them in big-endian order.
macro_rules! integer_parts {
    ($($type:ty),*) => {$(
        impl KeyPart<'_> for $type {
            #[inline]
            fn write(self, key: &mut Vec<u8>) {
                key.extend_from_slice(&self.to_be_bytes());
            }

            #[inline]
            fn read(bytes: &mut &[u8]) -> Option<Self> {
                let (first, rest) = bytes.split_first_chunk()?;
                *bytes = rest;
                Some(Self::from_be_bytes(*first))
            }
        }
    )*};
}

integer_parts!(u8, u32, u64, u128);

/// Implements `KeyPart` for structs by encoding their fields in the given order.
macro_rules! struct_parts {
    ($($type:ident { $($field:tt),* })*) => {$(
        impl KeyPart<'_> for $type {
            #[inline]
            fn write(self, key: &mut Vec<u8>) {
                $(self.$field.write(key);)*
            }

            #[inline]
            fn read(bytes: &mut &[u8]) -> Option<Self> {
                Some(Self { $($field: KeyPart::read(bytes)?),* })
            }
        }
    )*};
}

struct_parts! {
    TaskId { 0 }
    RunId { task, number }
    AttemptToken { index, position }
    SessionId { 0 }
    RotationId { 0 }
    LinePosition { turn, due, number }
}

/// The turn is written as its length and its significant bytes. That keeps its order, and nearly
/// all of these keys short enough to be stored inline.
impl KeyPart<'_> for ReadyPosition {
    fn write(self, key: &mut Vec<u8>) {
        self.class.write(key);
        self.priority.write(key);

        let zero_bytes = self.turn.leading_zeros() as usize / 8;
        let turn = &self.turn.to_be_bytes()[zero_bytes..];
        key.push(turn.len() as u8);
        key.extend_from_slice(turn);

        self.due.write(key);
        self.run.write(key);
    }

    fn read(bytes: &mut &[u8]) -> Option<Self> {
        let class = KeyPart::read(bytes)?;
        let priority = KeyPart::read(bytes)?;

        let length = usize::from(u8::read(bytes)?);
        let mut turn = [0; 8];
        turn[8usize.checked_sub(length)?..].copy_from_slice(bytes.split_off(..length)?);
        let turn = u64::from_be_bytes(turn);

        Some(Self { class, priority, turn, due: KeyPart::read(bytes)?, run: KeyPart::read(bytes)? })
    }
}

/// Implements `KeyPart` for `bool` and simple enums by encoding the value's number in one byte.
macro_rules! enum_parts {
    ($($type:ty: $values:expr;)*) => {$(
        impl KeyPart<'_> for $type {
            fn write(self, key: &mut Vec<u8>) {
                key.push(self as u8);
            }

            fn read(bytes: &mut &[u8]) -> Option<Self> {
                let number = u8::read(bytes)?;
                $values.into_iter().find(|value| *value as u8 == number)
            }
        }
    )*};
}

enum_parts! {
    bool: [false, true];
    RunOutcome: [Self::Finished, Self::Failed];
    AuditLogPart: [Self::Cluster, Self::Tasks];
    TaskList: Self::ALL;
    CallStage: Self::ALL;
}

/// An `i8` in a key is a priority. It is stored inverted, so that the highest priority sorts first:
/// `-128..=127` becomes `255..=0`.
impl KeyPart<'_> for i8 {
    fn write(self, key: &mut Vec<u8>) {
        key.push((127 - i16::from(self)) as u8);
    }

    fn read(bytes: &mut &[u8]) -> Option<Self> {
        Some((127 - i16::from(u8::read(bytes)?)) as i8)
    }
}

/// The sign bit is flipped, so that instants before 1970 sort first.
impl KeyPart<'_> for Timestamp {
    fn write(self, key: &mut Vec<u8>) {
        ((self.as_millis() ^ i64::MIN) as u64).write(key);
    }

    fn read(bytes: &mut &[u8]) -> Option<Self> {
        Some(Self::from_millis((u64::read(bytes)? as i64) ^ i64::MIN))
    }
}

/// A string is terminated by a zero byte. No name contains a zero byte, because names with control
/// characters are rejected when they are submitted.
impl<'a> KeyPart<'a> for &'a str {
    fn write(self, key: &mut Vec<u8>) {
        key.extend_from_slice(self.as_bytes());
        key.push(0);
    }

    fn read(bytes: &mut &'a [u8]) -> Option<Self> {
        let len = bytes.iter().position(|byte| *byte == 0)?;
        let (string, rest) = bytes.split_at(len);
        *bytes = &rest[1..];
        str::from_utf8(string).ok()
    }
}

/// `None` is encoded as the empty string. This is unambiguous, because names are never empty.
impl<'a> KeyPart<'a> for Option<&'a str> {
    fn write(self, key: &mut Vec<u8>) {
        self.unwrap_or_default().write(key);
    }

    fn read(bytes: &mut &'a [u8]) -> Option<Self> {
        let name = <&str>::read(bytes)?;
        Some(if name.is_empty() { None } else { Some(name) })
    }
}

impl KeyPart<'_> for WaitingEntry {
    fn write(self, key: &mut Vec<u8>) {
        match self {
            Self::Task(id) => {
                key.push(1);
                id.write(key);
            }
            Self::Run(id) => {
                key.push(2);
                id.write(key);
            }
        }
    }

    fn read(bytes: &mut &[u8]) -> Option<Self> {
        match u8::read(bytes)? {
            1 => TaskId::read(bytes).map(Self::Task),
            2 => RunId::read(bytes).map(Self::Run),
            _ => None,
        }
    }
}

/// The first parts of a key. `Rest` lists the types of the missing parts as nested pairs, so the
/// compiler checks each part that is added.
#[derive(Debug)]
pub struct KeyPrefix<Rest> {
    pub(crate) table: Table,
    pub(crate) bytes: Vec<u8>,
    rest: PhantomData<Rest>,
}

impl<Rest> KeyPrefix<Rest> {
    pub(super) fn new(table: Table, tag: &[u8]) -> Self {
        let mut bytes = Vec::with_capacity(KEY_CAPACITY);
        bytes.extend_from_slice(tag);
        Self { table, bytes, rest: PhantomData }
    }

    /// Returns the range of all keys with this prefix.
    pub fn all(self) -> KeyRange {
        let end = end_of_prefix(self.bytes.clone());
        (self.bytes, end)
    }
}

impl<'a, Next: KeyPart<'a>, Rest> KeyPrefix<(Next, Rest)> {
    /// Appends the next key part to this prefix.
    pub fn with(mut self, part: Next) -> KeyPrefix<Rest> {
        part.write(&mut self.bytes);
        KeyPrefix { table: self.table, bytes: self.bytes, rest: PhantomData }
    }

    /// Returns the range of the keys whose next part equals `part`. If `part` is `None`, returns
    /// the range of all keys with this prefix.
    pub fn matching(self, part: Option<Next>) -> KeyRange {
        match part {
            Some(part) => self.with(part).all(),
            None => self.all(),
        }
    }

    /// Returns the range of the keys whose next part is `first` or sorts after it.
    pub fn starting_at(self, first: Next) -> KeyRange {
        let end = end_of_prefix(self.bytes.clone());
        (self.with(first).bytes, end)
    }

    /// Returns the range of the keys whose next part is `last` or sorts before it.
    pub fn until(self, last: Next) -> KeyRange {
        let start = self.bytes.clone();
        (start, end_of_prefix(self.with(last).bytes))
    }
}

/// Returns the exclusive upper bound for a scan of all keys that start with `prefix`. For example,
/// the bound for the prefix `ab` is `ac`.
pub(super) fn end_of_prefix(mut prefix: Vec<u8>) -> Vec<u8> {
    while let Some(last) = prefix.pop() {
        if last < u8::MAX {
            prefix.push(last + 1);
            return prefix;
        }
    }

    // The prefix is empty or has only bytes of 0xff, so none of its bytes can be incremented.
    vec![u8::MAX; KEY_CAPACITY]
}
