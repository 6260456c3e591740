//! Task parameters: checks their declarations and values, and substitutes the values into an
//! action.
//!
//! The placeholder `{param:NAME}` stands for one whole value, so there are no templates and no
//! quoting rules. A placeholder cannot be the program, image, user, folder, host, path or
//! recipient, so no value can bypass the namespace's rules. A program might execute its arguments,
//! variables or input as code. Parameters that are substituted into commands and containers must
//! therefore restrict their values, with a list of choices or a pattern.
//!
//! The leader checks the values when a run is requested, and again when it fills in the action for
//! a worker. The second check is needed because the task may have changed in between, and because a
//! downstream task inherits values that were checked only for the upstream task.

use std::sync::LazyLock;

use bytes::Bytes;
use sched_core::Rejection;
use sched_core::task::validate::{validate_name, validate_text, validate_trigger_params};
use sched_core::task::{ParamSpec, ParamSpecs, ScheduleKind, TaskSpec, with_param_defaults};
use sched_core::text::{closest_match, truncate_for_message};

use crate::action::Action;
use crate::limits::check_count;
use crate::pattern::compile_value_pattern;

/// Maximum number of choices for a parameter. A longer list would be unusable in a web form.
const CHOICES_MAX: usize = 100;
/// Maximum number of placeholders. It limits the size of the action after the values are filled in.
const PLACEHOLDERS_MAX: usize = 100;

// `expect` cannot fail: the expression is constant, and tests compile it.
static PLACEHOLDER: LazyLock<regex::bytes::Regex> = LazyLock::new(|| {
    regex::bytes::Regex::new(r"(?-u)\{param: ?(\w{1,64})\}").expect("a valid expression")
});

/// Checks a task's parameter declarations, and the placeholders in its action.
///
/// # Errors
/// Fails if a declaration or placeholder is invalid. The error gives the field's path in the task
/// document, and says what would be accepted.
pub fn check_declarations(task: &TaskSpec) -> Result<(), Rejection> {
    let defaults = task.params.iter();
    let defaults =
        defaults.map(|(name, spec)| (name.clone(), spec.default.clone().unwrap_or_default()));
    validate_trigger_params(&defaults.collect::<Vec<_>>())?;
    let kind = ScheduleKind::from_schedule(&task.schedule);
    for (name, spec) in &task.params {
        let field = format!("params.{name}");
        check_declaration(&field, spec)?;
        if spec.default.is_none() && !matches!(kind, ScheduleKind::Manual | ScheduleKind::Chained) {
            let problem = "needs a default, because the task starts by itself; add one, or use \
                           `schedule.manual`";
            return Err(Rejection::invalid(field, problem));
        }
    }
    if !PLACEHOLDER.is_match(&task.action.bytes) {
        return Ok(());
    }
    let blanks = task.params.keys().map(|name| (name.clone(), String::new()));
    let rest = fill(task, &blanks.collect::<Vec<_>>())?.encode_unchecked()?.bytes;
    let names = PLACEHOLDER.captures_iter(&rest);
    let mut names = names.map(|found| String::from_utf8_lossy(&found[1]).into_owned());
    names.find(|name| task.params.contains_key(name)).map_or(Ok(()), |name| {
        let problem = format!(
            "{{param:{name}}} must be a whole argument, variable, header, query value, JSON \
             string, input, subject or mail text; it cannot be the program, and a shell script \
             reads \"$SCHED_PARAM_{name}\""
        );
        Err(Rejection::invalid("action", problem))
    })
}

fn check_declaration(field: &str, spec: &ParamSpec) -> Result<(), Rejection> {
    let invalid =
        |part: &str, problem: String| Rejection::invalid(format!("{field}.{part}"), problem);
    validate_text(&format!("{field}.help"), &spec.help)?;
    check_count(&format!("{field}.choices"), spec.choices.len(), CHOICES_MAX)?;
    for choice in &spec.choices {
        validate_name(&format!("{field}.choices"), choice)?;
    }
    if let Some(pattern) = &spec.pattern {
        if !spec.choices.is_empty() {
            return Err(invalid(
                "pattern",
                "is given together with choices; leave one of them out".to_owned(),
            ));
        }
        validate_name(&format!("{field}.pattern"), pattern)?;
        compile_value_pattern(pattern).map_err(|problem| invalid("pattern", problem))?;
    }
    let checked = spec.default.as_ref().map_or(Ok(()), |value| check_value(spec, value));
    checked.map_err(|problem| invalid("default", problem))
}

/// Checks a parameter value against its declaration. The error omits the value, because the error
/// can be stored as a run's failure reason, which users with the viewer role can read.
fn check_value(spec: &ParamSpec, value: &String) -> Result<(), String> {
    match (&spec.pattern, spec.choices.as_slice()) {
        (Some(pattern), _) if !compile_value_pattern(pattern)?.is_match(value.as_bytes()) => {
            Err(format!("the value does not match {pattern}"))
        }
        (None, []) if value.starts_with('-') => Err("the value begins with -, like an option; \
                                                     only choices or a pattern can allow that"
            .to_owned()),
        (None, choices @ [_, ..]) if !choices.contains(value) => {
            Err(format!("the value is not one of {}", truncate_for_message(&choices.join(", "))))
        }
        _ => Ok(()),
    }
}

/// Checks the parameter values that a caller passes when triggering a run.
///
/// # Errors
/// Fails if a parameter is unknown, missing or invalid. The error names the parameter.
pub fn check_request(task: &TaskSpec, given: &[(String, String)]) -> Result<(), Rejection> {
    for (index, (name, _)) in given.iter().enumerate() {
        let field = format!("params.{name}");
        if !task.params.contains_key(name) {
            return Err(Rejection::invalid(field, describe_unknown(&task.params, name)));
        }
        if given[..index].iter().any(|(other, _)| other == name) {
            return Err(Rejection::invalid(field, "is given twice"));
        }
    }
    if task.params.is_empty() {
        return Ok(());
    }
    let values = with_param_defaults(&task.params, given);
    validate_trigger_params(&values)?;
    action_for_run(task, &values)?.check_and_encode().map(drop)
}

/// Returns a task's action with a run's parameter values filled in.
///
/// # Errors
/// Fails if a value is missing, or the task does not allow it.
pub fn action_for_run(task: &TaskSpec, values: &[(String, String)]) -> Result<Action, Rejection> {
    for (name, spec) in &task.params {
        let checked = match values.iter().find(|(key, _)| key == name) {
            None => Err("is required, and the run has no value for it".to_owned()),
            Some((_, value)) if Some(value) == spec.default.as_ref() => Ok(()),
            Some((_, value)) => check_value(spec, value),
        };
        checked.map_err(|problem| Rejection::invalid(format!("params.{name}"), problem))?;
    }
    fill(task, values)
}

fn describe_unknown(declared: &ParamSpecs, name: &str) -> String {
    let known: Vec<&str> = declared.keys().map(String::as_str).collect();
    match closest_match(name, &known) {
        Some(meant) => format!("the task has no parameter {name}; did you mean {meant}?"),
        None if known.is_empty() => {
            format!("the task has no parameters; declare {name} under `params`")
        }
        None => format!("the task has no parameter {name}; it has {}", known.join(", ")),
    }
}

/// Substitutes `values` for placeholders, but only in the action fields that allow placeholders.
fn fill(task: &TaskSpec, values: &[(String, String)]) -> Result<Action, Rejection> {
    let mut action = Action::decode(&task.action.bytes)?;
    let mut filler = Filler { values, names: Vec::new() };
    match &mut action {
        Action::Command(command) => {
            filler.fill_texts(command.argv.iter_mut().skip(1));
            filler.fill_content(&mut command.stdin);
            filler.fill_texts(command.env.values_mut());
            require_limited_values(task, &filler.names)?;
        }
        Action::Container(container) => {
            filler
                .fill_texts(container.entrypoint.iter_mut().chain(&mut container.command).skip(1));
            filler.fill_texts(container.env.values_mut());
            require_limited_values(task, &filler.names)?;
        }
        Action::Http(http) => {
            filler.fill_query(&mut http.url);
            let headers =
                http.headers.iter_mut().filter(|header| !header.name.eq_ignore_ascii_case("host"));
            filler.fill_texts(headers.map(|header| &mut header.value));
            filler.fill_content(&mut http.body);
        }
        Action::Mail(mail) => filler.fill_texts([&mut mail.subject, &mut mail.text]),
        Action::Worker(worker) => filler.fill_content(&mut worker.payload),
        Action::Sample(_) | Action::Kubernetes(_) => {}
    }
    if filler.names.len() > PLACEHOLDERS_MAX {
        let problem =
            format!("has {} placeholders, at most {PLACEHOLDERS_MAX}", filler.names.len());
        return Err(Rejection::invalid("action", problem));
    }
    match filler.names.iter().find(|name| !task.params.contains_key(*name)) {
        Some(name) => Err(Rejection::invalid("action", describe_unknown(&task.params, name))),
        None => Ok(action),
    }
}

/// Fails if any parameter in `names` has neither choices nor a pattern, and so accepts any value.
fn require_limited_values(task: &TaskSpec, names: &[String]) -> Result<(), Rejection> {
    let is_free = |spec: &ParamSpec| spec.pattern.is_none() && spec.choices.is_empty();
    match names.iter().find(|name| task.params.get(*name).is_some_and(is_free)) {
        None => Ok(()),
        Some(name) => Err(Rejection::invalid(
            format!("params.{name}"),
            format!(
                "is an argument, variable or input, which a program may run as code; give it \
                 choices or a pattern, or read \"$SCHED_PARAM_{name}\""
            ),
        )),
    }
}

/// Replaces placeholders with values. Inserted values are never scanned again, so a value cannot
/// act as a placeholder.
struct Filler<'a> {
    values: &'a [(String, String)],
    /// Parameter names from all placeholders found so far.
    names: Vec<String>,
}

impl<'a> Filler<'a> {
    /// If `text` consists of exactly one placeholder, returns that parameter's value.
    fn value_for(&mut self, text: &[u8]) -> Option<&'a str> {
        let found = PLACEHOLDER.captures(text).filter(|found| found[0].len() == text.len())?;
        self.names.push(String::from_utf8_lossy(&found[1]).into_owned());
        let (_, value) = self.values.iter().find(|(name, _)| name.as_bytes() == &found[1])?;
        (self.names.len() <= PLACEHOLDERS_MAX).then_some(value)
    }

    fn fill_texts<'t>(&mut self, texts: impl IntoIterator<Item = &'t mut String>) {
        for text in texts {
            if let Some(value) = self.value_for(text.as_bytes()) {
                value.clone_into(text);
            }
        }
    }

    fn fill_query(&mut self, url: &mut String) {
        let Some((base, query)) = url.split_once('?') else {
            return;
        };
        let pairs = query.split('&').map(|pair| {
            let filled = pair.split_once('=').and_then(|(key, text)| {
                let value = self.value_for(text.as_bytes())?;
                let encoded: String =
                    url::form_urlencoded::byte_serialize(value.as_bytes()).collect();
                Some(format!("{key}={}", encoded.replace('+', "%20")))
            });
            filled.unwrap_or_else(|| pair.to_owned())
        });
        *url = format!("{base}?{}", pairs.collect::<Vec<_>>().join("&"));
    }

    /// Fills placeholders in a body, input or payload. A placeholder must be either the whole
    /// content, or a whole string value in JSON content. All other bytes are kept, so key order and
    /// number formatting do not change.
    fn fill_content(&mut self, content: &mut Bytes) {
        // `expect` cannot fail: the expression is constant, and tests compile it.
        static STRING: LazyLock<regex::bytes::Regex> = LazyLock::new(|| {
            regex::bytes::Regex::new(r#"(?-u)"((?:[^"\\]|\\.)*)"(\s*:)?"#)
                .expect("a valid expression")
        });
        if let Some(value) = self.value_for(content) {
            *content = Bytes::copy_from_slice(value.as_bytes());
        } else if PLACEHOLDER.is_match(content)
            && serde_json::from_slice::<serde_json::Value>(content).is_ok()
        {
            let filled = STRING.replace_all(content, |found: &regex::bytes::Captures<'_>| {
                let is_key = found.get(2).is_some();
                let value = if is_key { None } else { self.value_for(&found[1]) };
                value.map_or_else(
                    || found[0].to_vec(),
                    |value| serde_json::Value::from(value).to_string().into_bytes(),
                )
            });
            *content = filled.into_owned().into();
        }
    }
}

#[cfg(test)]
mod tests;
