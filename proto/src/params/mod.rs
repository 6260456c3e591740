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
use regex::bytes::{Captures, Regex};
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

/// Matches a placeholder. Group 1 is the parameter's name.
// `expect` cannot fail: the expression is constant, and tests compile it.
static PLACEHOLDER: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"(?-u)\{param: ?(\w{1,64})\}").expect("a valid expression"));

/// Matches a string in JSON. Group 1 is the text between the quotes, and group 2 is the colon that
/// follows a key.
// `expect` cannot fail: the expression is constant, and tests compile it.
static JSON_STRING: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r#"(?-u)"((?:[^"\\]|\\.)*)"(\s*:)?"#).expect("a valid expression"));

/// Checks a task's parameter declarations, and the placeholders in its action.
///
/// # Errors
/// Fails if a declaration or placeholder is invalid. The error gives the field's path in the task
/// document, and says what would be accepted.
pub fn check_declarations(task: &TaskSpec) -> Result<(), Rejection> {
    let defaults: Vec<_> = task
        .params
        .iter()
        .map(|(name, spec)| (name.clone(), spec.default.clone().unwrap_or_default()))
        .collect();
    validate_trigger_params(&defaults)?;

    let kind = ScheduleKind::from_schedule(&task.schedule);
    let starts_by_itself = !matches!(kind, ScheduleKind::Manual | ScheduleKind::Chained);
    for (name, spec) in &task.params {
        let field = format!("params.{name}");
        check_declaration(&field, spec)?;
        if starts_by_itself && spec.default.is_none() {
            let message = "needs a default, because the task starts by itself; add one, or use \
                           `schedule.manual`";
            return Err(Rejection::invalid(field, message));
        }
    }

    check_placeholders(task)
}

/// Checks one parameter's help text, choices, pattern and default. `field` is the parameter's path
/// in the task document.
fn check_declaration(field: &str, spec: &ParamSpec) -> Result<(), Rejection> {
    let invalid =
        |part: &str, message: String| Rejection::invalid(format!("{field}.{part}"), message);

    validate_text(&format!("{field}.help"), &spec.help)?;

    let choices_field = format!("{field}.choices");
    check_count(&choices_field, spec.choices.len(), CHOICES_MAX)?;
    for choice in &spec.choices {
        validate_name(&choices_field, choice)?;
    }

    if let Some(pattern) = &spec.pattern {
        if !spec.choices.is_empty() {
            let message = "is given together with choices; leave one of them out";
            return Err(invalid("pattern", message.to_owned()));
        }
        validate_name(&format!("{field}.pattern"), pattern)?;
        compile_value_pattern(pattern).map_err(|message| invalid("pattern", message))?;
    }

    if let Some(default) = &spec.default {
        check_value(spec, default).map_err(|message| invalid("default", message))?;
    }
    Ok(())
}

/// Checks that the placeholders of a task's parameters stand only where a value can replace them.
fn check_placeholders(task: &TaskSpec) -> Result<(), Rejection> {
    if !PLACEHOLDER.is_match(&task.action.bytes) {
        return Ok(());
    }

    // Fill in an empty value for every parameter. A placeholder that remains is misplaced.
    let blanks: Vec<_> = task.params.keys().map(|name| (name.clone(), String::new())).collect();
    let filled_action = fill(task, &blanks)?.encode_unchecked()?;

    for placeholder in PLACEHOLDER.captures_iter(&filled_action.bytes) {
        let name = String::from_utf8_lossy(&placeholder[1]).into_owned();
        if task.params.contains_key(&name) {
            let message = format!(
                "{{param:{name}}} must be a whole argument, variable, header, query value, JSON \
                 string, input, subject or mail text; it cannot be the program, and a shell script \
                 reads \"$SCHED_PARAM_{name}\""
            );
            return Err(Rejection::invalid("action", message));
        }
    }
    Ok(())
}

/// Checks a parameter value against its declaration. The value must match the pattern, or be one of
/// the choices. If the declaration has neither, it must not look like an option.
///
/// The error omits the value, because the error can be stored as a run's failure reason, which
/// users with the viewer role can read.
fn check_value(spec: &ParamSpec, value: &String) -> Result<(), String> {
    if let Some(pattern) = &spec.pattern {
        if !compile_value_pattern(pattern)?.is_match(value.as_bytes()) {
            return Err(format!("the value does not match {pattern}"));
        }
        return Ok(());
    }

    if !spec.choices.is_empty() {
        if !spec.choices.contains(value) {
            let choices = truncate_for_message(&spec.choices.join(", "));
            return Err(format!("the value is not one of {choices}"));
        }
        return Ok(());
    }

    if value.starts_with('-') {
        let message =
            "the value begins with -, like an option; only choices or a pattern can allow that";
        return Err(message.to_owned());
    }
    Ok(())
}

/// Checks the parameter values that a caller passes when triggering a run.
///
/// # Errors
/// Fails if a parameter is unknown, missing or invalid. The error names the parameter.
pub fn check_request(task: &TaskSpec, params: &[(String, String)]) -> Result<(), Rejection> {
    for (index, (name, _)) in params.iter().enumerate() {
        let field = format!("params.{name}");
        if !task.params.contains_key(name) {
            return Err(Rejection::invalid(field, describe_unknown(&task.params, name)));
        }
        if params[..index].iter().any(|(other, _)| other == name) {
            return Err(Rejection::invalid(field, "is given twice"));
        }
    }
    if task.params.is_empty() {
        return Ok(());
    }

    let values = with_param_defaults(&task.params, params);
    validate_trigger_params(&values)?;
    action_for_run(task, &values)?.check_and_encode()?;
    Ok(())
}

/// Returns a task's action with a run's parameter values filled in.
///
/// # Errors
/// Fails if a value is missing, or the task does not allow it.
pub fn action_for_run(task: &TaskSpec, values: &[(String, String)]) -> Result<Action, Rejection> {
    for (name, spec) in &task.params {
        let validity = match values.iter().find(|(key, _)| key == name) {
            None => Err("is required, and the run has no value for it".to_owned()),
            // The default was checked when the task was submitted.
            Some((_, value)) if Some(value) == spec.default.as_ref() => Ok(()),
            Some((_, value)) => check_value(spec, value),
        };
        validity.map_err(|message| Rejection::invalid(format!("params.{name}"), message))?;
    }

    fill(task, values)
}

/// Returns the error message for a parameter `name` that the task does not declare.
fn describe_unknown(declared: &ParamSpecs, name: &str) -> String {
    let known: Vec<&str> = declared.keys().map(String::as_str).collect();
    match closest_match(name, &known) {
        Some(similar) => format!("the task has no parameter {name}; did you mean {similar}?"),
        None if known.is_empty() => {
            format!("the task has no parameters; declare {name} under `params`")
        }
        None => format!("the task has no parameter {name}; it has {}", known.join(", ")),
    }
}

/// Substitutes `values` for placeholders, but only in the action fields that allow placeholders.
/// The `match` below is the list of those fields. A placeholder anywhere else stays as it is, which
/// is how [`check_placeholders`] finds it.
///
/// Fails if there are too many placeholders, if one names an undeclared parameter, or if a command
/// or container would get a parameter that accepts any value.
fn fill(task: &TaskSpec, values: &[(String, String)]) -> Result<Action, Rejection> {
    let mut action = Action::decode(&task.action.bytes)?;
    let mut filler = Filler { values, names: Vec::new() };

    match &mut action {
        Action::Command(command) => {
            // Skip the first word, which is the program.
            filler.fill_texts(command.argv.iter_mut().skip(1));
            filler.fill_content(&mut command.stdin);
            filler.fill_texts(command.env.values_mut());
            require_limited_values(task, &filler.names)?;
        }
        Action::Container(container) => {
            let argv = container.entrypoint.iter_mut().chain(&mut container.command);
            filler.fill_texts(argv.skip(1));
            filler.fill_texts(container.env.values_mut());
            require_limited_values(task, &filler.names)?;
        }
        Action::Http(http) => {
            filler.fill_query(&mut http.url);
            // Skip the header `Host`, so that no value can choose the host.
            let headers =
                http.headers.iter_mut().filter(|header| !header.name.eq_ignore_ascii_case("host"));
            filler.fill_texts(headers.map(|header| &mut header.value));
            filler.fill_content(&mut http.body);
        }
        Action::Mail(mail) => filler.fill_texts([&mut mail.subject, &mut mail.text]),
        Action::Worker(worker) => filler.fill_content(&mut worker.payload),
        Action::Sample(_) | Action::Kubernetes(_) | Action::Watched(_) => {}
    }

    let count = filler.names.len();
    if count > PLACEHOLDERS_MAX {
        let message = format!("has {count} placeholders, at most {PLACEHOLDERS_MAX}");
        return Err(Rejection::invalid("action", message));
    }
    if let Some(name) = filler.names.iter().find(|name| !task.params.contains_key(*name)) {
        return Err(Rejection::invalid("action", describe_unknown(&task.params, name)));
    }

    Ok(action)
}

/// Fails if any parameter in `names` has neither choices nor a pattern, and so accepts any value.
fn require_limited_values(task: &TaskSpec, names: &[String]) -> Result<(), Rejection> {
    let accepts_any_value = |spec: &ParamSpec| spec.pattern.is_none() && spec.choices.is_empty();
    for name in names {
        if task.params.get(name).is_some_and(accepts_any_value) {
            let message = format!(
                "is an argument, variable or input, which a program may run as code; give it \
                 choices or a pattern, or read \"$SCHED_PARAM_{name}\""
            );
            return Err(Rejection::invalid(format!("params.{name}"), message));
        }
    }
    Ok(())
}

/// Replaces placeholders with values. Inserted values are never scanned again, so a value cannot
/// act as a placeholder.
struct Filler<'a> {
    values: &'a [(String, String)],
    /// Parameter names from all placeholders found so far.
    names: Vec<String>,
}

impl<'a> Filler<'a> {
    /// If `text` consists of exactly one placeholder, records the parameter's name and returns its
    /// value. Placeholders beyond [`PLACEHOLDERS_MAX`] get no value.
    fn value_for(&mut self, text: &[u8]) -> Option<&'a str> {
        let placeholder = PLACEHOLDER.captures(text)?;
        if placeholder[0].len() != text.len() {
            return None;
        }

        let name = &placeholder[1];
        self.names.push(String::from_utf8_lossy(name).into_owned());
        if self.names.len() > PLACEHOLDERS_MAX {
            return None;
        }

        let (_, value) = self.values.iter().find(|(key, _)| key.as_bytes() == name)?;
        Some(value.as_str())
    }

    fn fill_texts<'t>(&mut self, texts: impl IntoIterator<Item = &'t mut String>) {
        for text in texts {
            if let Some(value) = self.value_for(text.as_bytes()) {
                value.clone_into(text);
            }
        }
    }

    /// Fills the placeholders that are whole values in a URL's query.
    fn fill_query(&mut self, url: &mut String) {
        let Some((base, query)) = url.split_once('?') else {
            return;
        };

        let mut pairs = Vec::new();
        for pair in query.split('&') {
            if let Some((key, text)) = pair.split_once('=')
                && let Some(value) = self.value_for(text.as_bytes())
            {
                let encoded: String =
                    url::form_urlencoded::byte_serialize(value.as_bytes()).collect();
                // The encoder writes a space as `+`, which only readers of forms understand.
                pairs.push(format!("{key}={}", encoded.replace('+', "%20")));
            } else {
                pairs.push(pair.to_owned());
            }
        }

        *url = format!("{base}?{}", pairs.join("&"));
    }

    /// Fills placeholders in a body, input or payload. A placeholder must be either the whole
    /// content, or a whole string value in JSON content. All other bytes are kept, so key order and
    /// number formatting do not change.
    fn fill_content(&mut self, content: &mut Bytes) {
        if let Some(value) = self.value_for(content) {
            *content = Bytes::copy_from_slice(value.as_bytes());
        } else if PLACEHOLDER.is_match(content)
            && serde_json::from_slice::<serde_json::Value>(content).is_ok()
        {
            let filled = JSON_STRING
                .replace_all(content, |string: &Captures<'_>| self.fill_json_string(string));
            *content = filled.into_owned().into();
        }
    }

    /// Returns the replacement for a match of [`JSON_STRING`]: the parameter's value as a JSON
    /// string, or the unchanged match if it is a key or no placeholder.
    fn fill_json_string(&mut self, string: &Captures<'_>) -> Vec<u8> {
        let is_key = string.get(2).is_some();
        if !is_key && let Some(value) = self.value_for(&string[1]) {
            serde_json::Value::from(value).to_string().into_bytes()
        } else {
            string[0].to_vec()
        }
    }
}

#[cfg(test)]
mod tests;
