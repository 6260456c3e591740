//! Verbs for the policy `needs`. The releaser of a script reads only what effects name, like the
//! leader's, so a missing effect shows.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::sync::Arc;

use sched_core::calendar::Calendar;
use sched_core::dependencies::needs::{PairingInputs, needed_runs, plan_release};
use sched_core::run::Run;
use sched_core::schedule::{Calendars, ClosedTimes, Zones};
use sched_core::tables::codec::{Kind, decode};
use sched_core::tables::{Key, Table, View, decode_run};
use sched_core::task::TaskStatus;
use sched_core::{Command, CommandWithOrigin, LeaderHint, RunId};

use super::ScriptRunner;
use super::show::show_state;
use super::words::{Line, run_id};

#[derive(Default)]
pub(super) struct Releaser {
    ranges: BTreeSet<(Vec<u8>, Vec<u8>)>,
    pub(super) planned: Vec<(RunId, Command)>,
}

impl Releaser {
    pub(super) fn note_effects(&mut self, effects: &[LeaderHint]) {
        for effect in effects {
            if let LeaderHint::WakeReleaser { task, at } = effect {
                self.ranges.insert(Key::needs_range(*task, *at));
            }
        }
    }
}

struct Utc;

impl Zones for Utc {
    fn zone(&self, _: &str) -> Option<jiff::tz::TimeZone> {
        Some(jiff::tz::TimeZone::UTC)
    }
}

impl ScriptRunner {
    /// - `release` plans and proposes, after what `plan-release` has only planned.
    /// - `release RUN` proposes one planned release.
    /// - `new-releaser` is that of a new leader, which reads all runs with unmet needs.
    /// - `needs TASK` shows the task's runs with their needs and inputs.
    /// - `work RUN ok|fail …` assigns a run to the worker `w` and completes it.
    pub(super) fn run_needs_verb(&mut self, out: &mut String, line: &Line<'_>) {
        match line.verb {
            "new-releaser" => self.releaser.ranges = [Key::needs_range(None, None)].into(),
            "plan-release" => self.plan_releases(),
            "needs" => self.show_needs(out, line.plain[0]),
            "work" => {
                let run = line.plain[0];
                let verdict = line.plain[1];
                let options: Vec<String> =
                    line.options.iter().map(|(key, value)| format!("{key}={value}")).collect();
                let said = self.run(&format!(
                    "assign {run}>w\ncomplete {run} {verdict} {}",
                    options.join(" ")
                ));
                let _ = writeln!(out, "{run}: {}", said.lines().last().expect("a reply"));
            }
            _ if !line.plain.is_empty() => {
                let planned = &mut self.releaser.planned;
                let position = planned.iter().position(|(run, _)| *run == run_id(line.plain[0]));
                let (_, command) = planned.remove(position.expect("the release is planned"));
                self.apply(
                    out,
                    self.term,
                    vec![CommandWithOrigin::from_leader(command)],
                    vec![None],
                );
            }
            _ => {
                self.plan_releases();
                if self.releaser.planned.is_empty() {
                    let _ = writeln!(out, "nothing to release");
                }
                for (run, command) in std::mem::take(&mut self.releaser.planned) {
                    let _ = write!(out, "release {run}: ");
                    self.apply(
                        out,
                        self.term,
                        vec![CommandWithOrigin::from_leader(command)],
                        vec![None],
                    );
                }
            }
        }
    }

    fn plan_releases(&mut self) {
        let mut runs = BTreeSet::new();
        for (from, to) in std::mem::take(&mut self.releaser.ranges) {
            let keys = self.tables.scan(Table::Groups, &from, &to, usize::MAX).expect("readable");
            runs.extend(keys.iter().map(|(key, _)| decode_run(key).expect("a run")));
        }
        let mut calendars = |task: &TaskStatus| {
            let compile = |name: &String| {
                let calendar: Calendar =
                    self.read(&Key::Calendar(&task.namespace, name)).expect("calendar");
                (name.clone(), Arc::new(ClosedTimes::compile(&calendar.spec, &Utc).expect("valid")))
            };
            Ok(Calendars::new(task.bounds.calendars.iter().map(compile).collect(), 0))
        };
        let mut inputs = PairingInputs { zones: &Utc, calendars: &mut calendars };
        let plan =
            |run| Some((run, plan_release(&self.tables, &mut inputs, run).expect("readable")?));
        let planned: Vec<_> = runs.into_iter().filter_map(plan).collect();
        self.releaser.planned.extend(planned);
    }

    fn show_needs(&self, out: &mut String, task: &str) {
        let [from, to] = [0, u64::MAX]
            .map(|number| Key::Run(RunId::new(run_id(&format!("{task}:1")).task, number)).encode());
        for (_, value) in self.tables.scan(Table::Runs, &from, &to, 1000).expect("readable") {
            let run: Run = decode(Kind::Run, &value).expect("run");
            let mut line = format!(
                "  run {} at={} {}",
                run.id,
                run.scheduled_at.as_millis(),
                show_state(run.state)
            );
            for needed in needed_runs(&self.tables, &run).expect("readable") {
                let _ = write!(line, " needs={needed}");
            }
            for (name, bytes) in &run.inputs {
                let _ = write!(line, " {name}={:.20}", String::from_utf8_lossy(bytes));
            }
            let _ = writeln!(out, "{}", format!("{line} {}", run.reason).trim_end());
        }
    }
}
