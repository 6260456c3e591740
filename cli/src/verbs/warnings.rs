//! Prints the node's warnings about tasks that are accepted, but will not do what their owner
//! expects.

use std::collections::BTreeMap;

use sched_proto::v1;

use super::CommandContext;
use crate::output;

/// Maximum number of warnings to print. A large file could otherwise print a different warning for
/// every task.
const WARNINGS_PRINTED_MAX: usize = 20;

/// Maximum number of tasks that one warning names.
const NAMES_PER_WARNING_MAX: usize = 3;

/// Prints each distinct warning once, with the names of the tasks that it concerns. Prints nothing
/// if the output format is JSON or YAML.
pub(super) fn print_from_node<'a>(
    cluster: &CommandContext,
    tasks: impl IntoIterator<Item = &'a v1::TaskReply>,
) {
    if !cluster.is_human_readable() {
        return;
    }

    let mut names_by_warning: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for task in tasks {
        for warning in &task.warnings {
            let names = names_by_warning.entry(warning).or_default();
            if let Some(name) = task.name.as_deref() {
                names.push(name);
            }
        }
    }

    for (warning, names) in names_by_warning.iter().take(WARNINGS_PRINTED_MAX) {
        let prefix = format_names_prefix(names);
        output::print_warning(&format!("{prefix}{warning}"));
    }

    let more = names_by_warning.len().saturating_sub(WARNINGS_PRINTED_MAX);
    if more > 0 {
        output::print_notice(&format!("{more} more warnings; -o json has all of them"));
    }
}

/// Formats the task names in front of a warning, such as `a, b, c and 2 more: `.
fn format_names_prefix(names: &[&str]) -> String {
    match names.len() {
        0 => String::new(),
        1..=NAMES_PER_WARNING_MAX => format!("{}: ", names.join(", ")),
        count => {
            let first_names = names[..NAMES_PER_WARNING_MAX].join(", ");
            format!("{first_names} and {} more: ", count - NAMES_PER_WARNING_MAX)
        }
    }
}
