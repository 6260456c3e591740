//! Recognizes a line after its crontab was edited, so that it keeps its task, history and
//! overrides.
//!
//! Lines have no names, and people and tools rewrite them freely. So old and new lines of one user
//! are paired by a series of [`Likeness`] rules, the most certain first. A line that no rule pairs
//! is a new job.

use std::collections::{BTreeMap, BTreeSet};

use sched_crontab::{managed_name, shell};

use crate::{Line, LineId};

/// What an old and a new line must have in common, apart from their user.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Likeness {
    /// The name from Ansible, Puppet or Chef, in the same file.
    ManagedName,
    /// File, schedule and command.
    Everything,
    /// Schedule and command, in any file.
    ScheduleAndCommand,
    /// The command, in any file.
    Command,
    /// The command apart from numbers and hashes, which a deployment puts into paths.
    MaskedCommand,
    /// File, schedule and program, but not its arguments.
    Program,
}

impl Likeness {
    const ALL: [Self; 6] = [
        Self::ManagedName,
        Self::Everything,
        Self::ScheduleAndCommand,
        Self::Command,
        Self::MaskedCommand,
        Self::Program,
    ];

    /// Returns a text that is equal for lines with this likeness, or `None` if the rule does not
    /// apply to the line.
    fn key(self, line: &Line) -> Option<String> {
        let Line { user, file, schedule, command, .. } = line;
        let name = managed_name(&line.comment);

        let parts = match self {
            Self::ManagedName => format!("{file}\n{}", name?),
            Self::Everything => format!("{file}\n{schedule}\n{command}"),
            Self::ScheduleAndCommand => format!("{schedule}\n{command}"),
            Self::Command => command.clone(),
            Self::MaskedCommand => mask_numbers(command),
            Self::Program => format!("{file}\n{schedule}\n{}\n{name:?}", shell::program(command)),
        };
        Some(format!("{user}\n{parts}"))
    }

    /// Whether several alike lines are paired in their order. That is harmless if their commands
    /// are equal. Otherwise it would be a guess, and a pause could move to another job.
    fn pairs_several(self) -> bool {
        matches!(self, Self::Everything | Self::ScheduleAndCommand | Self::Command)
    }
}

/// Replaces each word that contains a digit.
fn mask_numbers(command: &str) -> String {
    let mut masked = String::new();
    for piece in command.split_inclusive(|c: char| !c.is_alphanumeric()) {
        let word = piece.trim_end_matches(|c: char| !c.is_alphanumeric());
        let separator = &piece[word.len()..];

        masked.push_str(if word.contains(char::is_numeric) { "0" } else { word });
        masked.push_str(separator);
    }
    masked
}

/// Gives each of `lines` the id of the old line that it continues, or else a new id. `previous` are
/// the lines of the last reading, and `vanished` are older ones. Returns the ids of `lines`.
pub(crate) fn assign_ids(
    lines: &mut [Line],
    previous: &[Line],
    vanished: &[&Line],
) -> BTreeSet<LineId> {
    let previous: Vec<&Line> = previous.iter().collect();
    let mut pairing = Pairing { unpaired: (0..lines.len()).collect(), lines, ids: BTreeSet::new() };

    for likeness in Likeness::ALL {
        pairing.pair(likeness, &previous);

        // The same program at the same time is too little, if weeks may lie between the two lines.
        if likeness != Likeness::Program {
            pairing.pair(likeness, vanished);
        }
    }

    let old_ids: BTreeSet<LineId> = previous.iter().chain(vanished).map(|line| line.id).collect();
    let Pairing { lines, unpaired, mut ids } = pairing;

    // Equal lines have the same first id. Each continues the search where the one before has ended.
    let mut latest_ids = BTreeMap::new();
    for index in unpaired {
        let first = first_id(&lines[index]);
        let id = latest_ids.entry(first).or_insert(first);
        while old_ids.contains(id) || !ids.insert(*id) {
            id.0 = id.0.wrapping_add(1);
        }
        lines[index].id = *id;
    }
    ids
}

struct Pairing<'a> {
    lines: &'a mut [Line],
    /// Positions of the new lines that have no id yet.
    unpaired: BTreeSet<usize>,
    /// The ids that new lines have taken.
    ids: BTreeSet<LineId>,
}

/// The old and new lines that are alike.
#[derive(Default)]
struct Group {
    old_ids: Vec<LineId>,
    new_positions: Vec<usize>,
}

impl Pairing<'_> {
    fn pair(&mut self, likeness: Likeness, old_lines: &[&Line]) {
        if self.unpaired.is_empty() {
            return;
        }

        let mut groups = BTreeMap::<String, Group>::new();
        for &position in &self.unpaired {
            if let Some(key) = likeness.key(&self.lines[position]) {
                groups.entry(key).or_default().new_positions.push(position);
            }
        }
        for old in old_lines.iter().filter(|old| !self.ids.contains(&old.id)) {
            if let Some(group) = likeness.key(old).and_then(|key| groups.get_mut(&key)) {
                group.old_ids.push(old.id);
            }
        }

        for Group { old_ids, new_positions } in groups.into_values() {
            let is_unique = old_ids.len() == 1 && new_positions.len() == 1;
            if !is_unique && !likeness.pairs_several() {
                continue;
            }

            for (id, position) in old_ids.into_iter().zip(new_positions) {
                self.lines[position].id = id;
                self.ids.insert(id);
                self.unpaired.remove(&position);
            }
        }
    }
}

/// Returns the id of a new line. It is a hash (FNV-1a) instead of a random number, so that the line
/// finds its task again after the machine was installed anew.
fn first_id(line: &Line) -> LineId {
    const OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0100_0000_01b3;

    let key = Likeness::ManagedName.key(line).or_else(|| Likeness::Everything.key(line));
    let bytes = key.unwrap_or_default().into_bytes();
    let mix = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(PRIME);
    LineId(bytes.into_iter().fold(OFFSET_BASIS, mix))
}

#[cfg(test)]
mod tests {
    use sched_crontab::{CrontabKind, read_crontab};

    use super::*;

    /// Reads system crontab lines that are separated by `|`, and numbers them from 1.
    fn lines(text: &str) -> Vec<Line> {
        let crontab = format!("{}\n", text.replace('|', "\n"));
        let jobs = read_crontab(crontab.as_bytes(), CrontabKind::System).unwrap();

        let to_line = |(id, job): (u64, sched_crontab::Job)| Line {
            id: LineId(id),
            user: job.user,
            schedule: job.schedule_text,
            command: String::from_utf8(job.command).unwrap(),
            comment: job.comment,
            ..Line::default()
        };
        (1..).zip(jobs).map(to_line).collect()
    }

    /// Returns the number of the old line that each new line continues, or 0.
    fn continued(new: &str, previous: &[Line], vanished: &[&Line]) -> Vec<u64> {
        let mut new = lines(new);
        assert_eq!(assign_ids(&mut new, previous, vanished).len(), new.len());
        new.iter().map(|line| if line.id.0 < 10 { line.id.0 } else { 0 }).collect()
    }

    #[test]
    fn edited_line_keeps_its_id() {
        for (old, new, expected) in [
            ("@daily ann a|@daily ann b", "@daily ann c|@daily ann b|@daily ann a", &[0, 2, 1][..]),
            ("@daily ann a", "@hourly ann a", &[1]),
            ("@daily ann a", "@daily root a", &[0]),
            ("@daily ann a|@daily ann a", "@daily ann a|@daily ann a|@daily ann a", &[1, 2, 0]),
            ("@daily ann a|@hourly ann a", "@hourly ann a|@weekly ann a", &[2, 1]),
            ("#Ansible: x|@daily ann a", "@daily ann a|#Ansible: x|@hourly ann b", &[0, 1]),
            ("#Ansible: x|@daily ann a 1", "#Ansible: y|@daily ann a b", &[0]),
            ("@daily ann cd r/2026a1 && a", "@hourly ann cd r/77f && a", &[1]),
            ("@daily ann report daily", "@daily ann nice report summary", &[1]),
            ("@daily ann php a|@daily ann php b", "@daily ann php c|@daily ann php d", &[0, 0]),
            ("@daily ann shard 1|@daily ann shard 2", "@daily ann shard 2", &[2]),
        ] {
            assert_eq!(continued(new, &lines(old), &[]), expected, "{old} -> {new}");
        }
    }

    #[test]
    fn vanished_line_returns_unless_only_its_program_is_the_same() {
        let old = lines("@daily ann php a");
        assert_eq!(continued("@hourly ann php a", &[], &[&old[0]]), [1]);
        assert_eq!(continued("@daily ann php b", &[], &[&old[0]]), [0]);
    }
}
