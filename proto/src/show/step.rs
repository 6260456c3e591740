//! The wording of steps and answers, which the command line and the dashboard share.

use super::format_number;
use crate::v1::{self, StepKind, StepState};

/// Number of the newest steps that a table shows. A run can have 10,000 steps.
const NEWEST_STEPS_MAX: usize = 200;

/// Maximum number of steps in a table. This leaves room for the 100 steps that a run can await at
/// once.
const SHOWN_STEPS_MAX: usize = 300;

/// Selects the steps for a table: the newest steps, and earlier steps that are still open. They
/// keep their order.
pub fn select_steps(steps: &[v1::Step]) -> Vec<&v1::Step> {
    let newest_start = steps.len().saturating_sub(NEWEST_STEPS_MAX);
    let (earlier, newest) = steps.split_at(newest_start);
    let earlier_open = earlier.iter().filter(|step| step.state() == StepState::Open);
    let mut selected: Vec<_> = earlier_open.chain(newest).collect();

    // Drop the oldest steps if there are still too many.
    let excess = selected.len().saturating_sub(SHOWN_STEPS_MAX);
    selected.split_off(excess)
}

/// Turns an answer that a person has typed into JSON. JSON stays as it is, `yes` and `no` are
/// booleans, and any other text is a string.
pub fn answer_to_json(text: &str) -> String {
    // Case is ignored, because a job might take the string "No" for an approval.
    match text.to_lowercase().as_str() {
        "yes" | "true" => true.to_string(),
        "no" | "false" => false.to_string(),
        _ if serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok() => text.to_owned(),
        _ => serde_json::Value::from(text).to_string(),
    }
}

impl v1::Step {
    /// Returns the time up to which the step has lasted. An open step lasts no longer than its run.
    pub fn lasted_until(&self, run: &v1::Run, now: i64) -> i64 {
        let end = self.ended_at_unix_ms.or(run.ended_at_unix_ms).unwrap_or(now);
        end.max(self.started_at_unix_ms)
    }

    /// Returns the step's progress, deadline, error or value, in one phrase.
    pub fn summary(&self, format_time: impl Fn(i64) -> String) -> String {
        let ended = format_number(self.ended.into());
        let total = format_number(self.total.into());

        // Failures come first.
        if self.failed > 0 {
            let failed = format_number(self.failed.into());
            return format!("{ended} of {total} ended, {failed} failed");
        }
        if matches!(self.state(), StepState::Failed | StepState::Retrying) {
            return self.error.clone();
        }

        // Progress or a deadline comes before the value.
        if self.kind() == StepKind::Gather {
            return format!("{ended} of {total} ended");
        }
        if self.state() == StepState::Open
            && let Some(until) = self.until_unix_ms
        {
            let mut text = format!("until {}", format_time(until));
            if !self.answer_names.is_empty() {
                text += &format!(", for {}", self.answer_names.join(" or "));
            }
            if !self.error.is_empty() {
                text += &format!("; it has dropped an answer: {}", self.error);
            }
            return text;
        }

        if self.kind() == StepKind::Sleep && !self.by.is_empty() {
            format!("ended by {}", self.by)
        } else if self.answer_names.len() > 1 && !self.by.is_empty() {
            format!("{} answered {}: {}", self.by, self.answer_name, self.value_json)
        } else if !self.by.is_empty() {
            format!("{} answered {}", self.by, self.value_json)
        } else if ["null", r#"{"$primitive":"undefined"}"#].contains(&self.value_json.as_str()) {
            String::new()
        } else {
            self.value_json.clone()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(kind: StepKind, state: StepState) -> v1::Step {
        v1::Step { kind: kind.into(), state: state.into(), ..Default::default() }
    }

    #[test]
    fn long_list_keeps_its_newest_and_its_open_steps() {
        let mut steps = vec![step(StepKind::Run, StepState::Finished); 10_000];
        steps[7] = step(StepKind::Wait, StepState::Open);
        steps[9_999] = step(StepKind::Run, StepState::Failed);
        let shown = select_steps(&steps);
        assert_eq!((shown.len(), shown[0], shown[200]), (201, &steps[7], &steps[9_999]));
        steps.fill(step(StepKind::Wait, StepState::Open));
        assert_eq!(select_steps(&steps).len(), 300);
    }

    #[test]
    fn typed_answers_become_json() {
        let object = r#"{"b": 1.0, "a": 2}"#;
        for (text, json) in [
            ("yes", "true"),
            ("No", "false"),
            ("\"no\"", "\"no\""),
            ("1 a", "\"1 a\""),
            (object, object),
        ] {
            assert_eq!(answer_to_json(text), json);
        }
    }

    #[test]
    fn summary_depends_on_kind_and_state() {
        let gather =
            v1::Step { total: 1000, ended: 640, ..step(StepKind::Gather, StepState::Open) };
        let wait = |state| v1::Step { until_unix_ms: Some(9), ..step(StepKind::Wait, state) };
        let run = |state| v1::Step {
            error: "boom".into(),
            value_json: "7".into(),
            ..step(StepKind::Run, state)
        };

        for (step, text) in [
            (gather.clone(), "640 of 1,000 ended"),
            (v1::Step { failed: 2, ..gather }, "640 of 1,000 ended, 2 failed"),
            (wait(StepState::Open), "until 9"),
            (
                v1::Step {
                    by: "ann".into(),
                    value_json: "true".into(),
                    ..wait(StepState::Finished)
                },
                "ann answered true",
            ),
            (run(StepState::Retrying), "boom"),
            (run(StepState::Finished), "7"),
        ] {
            assert_eq!(step.summary(|at| at.to_string()), text);
        }
    }
}
