//! Compares the table of origins in the documentation with the rules. `make golden` rewrites it.
#![allow(
    clippy::disallowed_methods,
    reason = "these bans apply to the state machine, not to its tests"
)]

use sched_core::run::RunOrigin;
use sched_core::{RunId, TaskId, Timestamp};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/semantics.md");
const HEAD_END: &str = "counts for health and retention |\n|---|---|---|---|---|\n";

fn row(name: &str, origin: &RunOrigin) -> String {
    let pick = |rule: bool, yes, no| if rule { yes } else { no };
    let cells = [
        pick(
            *origin == RunOrigin::Call,
            "ignores it",
            pick(origin.yields(), "yields", "by `--overlap`"),
        ),
        pick(origin.is_sequential(), "one after the other", "side by side"),
        pick(origin.waits_for_resume(), "waits", "a line in the ledger"),
        pick(origin.is_current(), "yes", "no"),
    ];
    format!("| `{name}` | {} |\n", cells.join(" | "))
}

#[test]
fn documented_table_of_origins_matches_the_rules() {
    let after = |is_backfill| RunOrigin::After {
        run: RunId::new(TaskId(1), 1),
        scheduled_at: Timestamp::EPOCH,
        is_backfill,
    };
    let rows = [
        row("schedule", &RunOrigin::Scheduled),
        row("catch_up", &RunOrigin::CatchUp),
        row("manual", &RunOrigin::Manual(None)),
        row("after", &after(false)),
        row("backfill", &RunOrigin::Backfill(None)),
        row("call", &RunOrigin::Call),
    ];
    assert_eq!(row("backfill", &after(true)), rows[4]);
    let page = std::fs::read_to_string(PAGE).expect("readable page");
    let (before, rest) = page.split_once(HEAD_END).expect("head of the table");
    let written: String =
        rest.split_inclusive('\n').take_while(|line| line.starts_with('|')).collect();
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        let page = format!("{before}{HEAD_END}{}{}", rows.concat(), &rest[written.len()..]);
        std::fs::write(PAGE, page).expect("writable page");
    } else {
        assert_eq!(written, rows.concat(), "UPDATE_GOLDEN=1 rewrites docs/reference/semantics.md");
    }
}
