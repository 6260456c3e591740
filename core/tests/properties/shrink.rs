//! Shrinks a failing history, and prints it as a golden script.

use crate::expectations::{Property, Violation};
use crate::history::{History, Step, Timing};
use crate::script::ScriptRunner;
use crate::world::{Trace, play};

/// Returns the command at which a property fails. Different commands usually mean different faults.
pub(crate) fn failing_command(trace: &Trace, violation: &Violation) -> String {
    trace.events.get(violation.at).map_or("", |event| event.command()).to_owned()
}

/// Removes steps and words for as long as the property fails at the same command.
pub(crate) fn shrink(mut history: History, (_, check): Property, command: &str) -> History {
    let fails = |history: &History| {
        let trace = play(history);
        check(&trace).is_err_and(|violation| failing_command(&trace, &violation) == command)
    };
    let mut size = history.steps.len().div_ceil(2);
    loop {
        let before = history.steps.clone();
        let mut end = history.steps.len();
        while end > 0 {
            let start = end.saturating_sub(size);
            let mut shorter = history.clone();
            shorter.steps.drain(start..end);
            if fails(&shorter) {
                history = shorter;
            }
            end = start;
        }
        if size > 1 {
            size = size.div_ceil(2);
            continue;
        }
        for position in 0..history.steps.len() {
            let with = |history: &History, step| {
                let mut simpler = history.clone();
                simpler.steps[position] = step;
                simpler
            };
            while let Some(simpler) = simplify(&history.steps[position])
                .into_iter()
                .map(|step| with(&history, step))
                .find(fails)
            {
                history = simpler;
            }
        }
        if history.steps == before {
            return history;
        }
    }
}

/// Returns the steps that have one detail less.
fn simplify(step: &Step) -> Vec<Step> {
    let mut steps = Vec::new();
    let mut add = |change: &dyn Fn(&mut Step)| {
        let mut simpler = step.clone();
        change(&mut simpler);
        steps.extend((simpler != *step).then_some(simpler));
    };
    add(&|step| step.policies.clear());
    add(&|step| step.timing = Timing::Plain);
    add(&|step| step.flag = false);
    for key in step.policies.keys() {
        add(&|step| _ = step.policies.remove(key));
    }
    for key in ["count", "until", "not_before", "jitter", "calendars", "expires", "on"] {
        add(&|step| _ = step.schedule.remove(key));
    }
    steps
}

/// Returns the golden script of a failing history, up to the violation, with the output that it has
/// now.
pub(crate) fn script(history: &History, (name, check): Property) -> String {
    let trace = play(history);
    let violation = check(&trace).expect_err("a history fails again");
    let mut script = format!("# {name}: {}\n", violation.message.replace('\n', "\n# "));
    let mut now = 0;
    let events = trace.events.iter().take(violation.at + 1);
    for event in events.filter(|event| !event.line.starts_with('#')) {
        if std::mem::replace(&mut now, event.after.now) != now {
            script += &format!("at {now}\n");
        }
        script += &format!("{}\n", event.line);
    }
    let Some(last) = trace.events.get(violation.at) else {
        return script + &trace.panic.map(|(line, _)| line).unwrap_or_default() + "\n";
    };
    script += "show\n";
    for (id, _) in last.after.tasks.iter().filter(|(_, task)| task.ledger_lines > 0) {
        script += &format!("ledger {id}\n");
    }
    format!("{script}---\n{}", ScriptRunner::new().run(&script))
}
