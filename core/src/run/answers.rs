//! Answers, which come from outside a run, and which its [waits](super::steps) take.
//!
//! An answer has a name, and a wait lists the names that it takes. An answer goes to the oldest
//! open wait for its name. Without one, it stays in the run's *mailbox*, from which each new wait
//! takes the oldest answer that it may. An answer for a call that does not exist yet is *held* by
//! the job.
//!
//! This file has the records. The commands are handled in `apply/steps/answers.rs`.

use serde::{Deserialize, Serialize};

use super::Run;
use crate::error::StorageFault;
use crate::hash::identity_hash;
use crate::limits::{RECOGNIZED_ANSWERS_MAX, STEP_OVERHEAD_BYTES};
use crate::tables::{View, keys};
use crate::time::Timestamp;

/// An answer that no wait has taken yet.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Answer {
    /// Name by which waits ask for it.
    pub name: String,
    /// The answer, as the JSON text that was sent.
    pub value: String,
    /// Name of the caller that has answered.
    pub by: String,
    /// Time of its arrival.
    pub at: Timestamp,
}

/// Identifies an answer in its run.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AnswerId {
    /// Orders the answers of a run by their arrival, from 1.
    pub number: u64,
    /// Name of the answer.
    pub name: String,
}

/// An answer that a wait takes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ExpectedAnswer {
    /// Name of the answer.
    pub name: String,
    /// A JSON Schema against which the leader checks answers while the wait is open, or empty.
    pub schema: String,
}

/// What a run's record knows about its answers.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Mailbox {
    /// Highest [`AnswerId::number`] so far.
    pub last_number: u64,
    /// The answers that no wait has taken, the oldest first. Each has a record of its own.
    pub unread: Vec<AnswerId>,
    /// Hashes of the latest answers, the oldest first.
    pub recent: Vec<u64>,
}

/// An answer for a call that does not exist yet.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HeldAnswer {
    /// Key of the call.
    pub key: String,
    /// The answer.
    pub answer: Answer,
}

impl Answer {
    /// Reads the answers in a run's mailbox, the oldest first.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn read_unread(view: &impl View, run: &Run) -> Result<Vec<Self>, StorageFault> {
        let count = run.steps.as_ref().map_or(0, |steps| steps.mailbox.unread.len());
        if count == 0 {
            return Ok(Vec::new());
        }
        keys::Answer::with(run.id).values(view, count)
    }

    /// Returns the size that the answer counts against the limit of its run's steps.
    pub fn bytes(&self) -> u64 {
        STEP_OVERHEAD_BYTES + (self.name.len() + self.value.len() + self.by.len()) as u64
    }

    /// Returns the answer as yes or no, if it is one of them.
    pub fn decision(&self) -> Option<bool> {
        self.value.parse().ok()
    }

    /// Returns the hash for detecting duplicate answers. It includes the sender, so that other
    /// callers cannot test guesses of a hidden value. The hash of a yes or no omits the sender.
    fn hash(&self) -> u64 {
        let sender = if self.decision().is_some() { "" } else { &self.by };
        identity_hash([self.name.as_str(), &self.value, sender].join("\0").as_bytes())
    }
}

impl ExpectedAnswer {
    /// Returns the size of its record, including the lengths of its texts.
    pub fn bytes(&self) -> usize {
        self.name.len() + self.schema.len() + 2 * size_of::<u32>()
    }
}

impl Mailbox {
    /// Notes the arrival of an answer, and returns its id.
    pub(crate) fn register(&mut self, answer: &Answer) -> AnswerId {
        if self.recent.len() == RECOGNIZED_ANSWERS_MAX {
            self.recent.remove(0);
        }
        self.recent.push(answer.hash());

        self.last_number += 1;
        AnswerId { number: self.last_number, name: answer.name.clone() }
    }

    /// Whether an answer repeats one of the latest answers.
    pub(crate) fn has_seen(&self, answer: &Answer) -> bool {
        self.recent.contains(&answer.hash())
    }
}
