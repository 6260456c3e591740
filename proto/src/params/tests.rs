use sched_core::schedule::Schedule;

use super::*;
use crate::action::{CommandAction, HttpAction};

fn task(action: Action, spec: ParamSpec) -> TaskSpec {
    TaskSpec {
        params: [("SHOP".to_owned(), spec)].into(),
        ..TaskSpec::new(Schedule::Manual, action.check_and_encode().unwrap())
    }
}

fn command(line: &str) -> Action {
    let argv = line.split(' ').map(str::to_owned).collect();
    Action::Command(CommandAction { argv, ..CommandAction::default() })
}

fn http(url: &str, body: &'static str) -> Action {
    Action::Http(HttpAction { url: url.to_owned(), body: body.into(), ..HttpAction::default() })
}

fn pattern(text: &str) -> ParamSpec {
    ParamSpec { pattern: Some(text.to_owned()), ..ParamSpec::default() }
}

// Tier: ci.
#[test]
fn any_value_arrives_as_one_argument_query_value_or_json_string() {
    let parts = ["", " ", "\"", "'", "\n", "\\", "&a=", "#", "+", "%41", "$1", "ü", "{param:SHOP}"];
    let run = task(command("echo {param:SHOP} last"), pattern("(?su).*"));
    let request =
        http("https://example.org/?s={param:SHOP}&t=1", r#"{"z": "\"", "s": ["{param: SHOP}"]}"#);
    let request = task(request, ParamSpec::default());

    for number in 0..parts.len().pow(3) {
        let value =
            [0, 1, 2].map(|place| parts[number / parts.len().pow(place) % parts.len()]).concat();
        let values = [("SHOP".to_owned(), value.clone())];
        let (Ok(Action::Command(run)), Ok(Action::Http(request))) =
            (action_for_run(&run, &values), action_for_run(&request, &values))
        else {
            panic!("{value:?} is refused");
        };

        assert_eq!(run.argv, ["echo", &value, "last"]);
        let query: Vec<_> =
            url::Url::parse(&request.url).unwrap().query_pairs().into_owned().collect();
        assert_eq!(query, [("s".to_owned(), value.clone()), ("t".to_owned(), "1".to_owned())]);
        let body: serde_json::Value = serde_json::from_slice(&request.body).unwrap();
        assert_eq!(body, serde_json::json!({ "z": "\"", "s": [value] }));
    }
}

#[test]
fn placeholders_for_code_targets_or_parts_of_values_are_refused() {
    let check = |action| check_declarations(&task(action, ParamSpec::default()));
    for (action, expected) in [
        (command("{param:SHOP}"), "whole"),
        (command("/bin/sh -c {param:SHOP}"), "choices or a pattern"),
        (command("timeout 60 {param:SHOP}"), "choices or a pattern"),
        (
            Action::Command(CommandAction {
                argv: vec!["bash".into(), "-o".into(), "pipefail".into()],
                stdin: "{param:SHOP}".into(),
                ..CommandAction::default()
            }),
            "choices or a pattern",
        ),
        (command("index --shop={param:SHOP}"), "whole"),
        (command("index {param:SHP}"), "did you mean SHOP?"),
        (
            http(&format!("https://example.org/?{}", "a={param:SHOP}&".repeat(101)), ""),
            "at most 100",
        ),
        (http("https://example.org/{param:SHOP}", ""), "whole"),
        (http("https://example.org/", r#"{"{param:SHOP}": 1}"#), "whole"),
        (http("https://example.org/", r#"echo "{param:SHOP}""#), "whole"),
    ] {
        let refusal = check(action.clone()).unwrap_err().to_string();
        assert!(refusal.contains(expected), "{action:?}: {refusal}");
    }

    for line in
        ["sh -c script sh {param:SHOP}", "bash index.sh -c {param:SHOP}", "node -e f({param:x})"]
    {
        assert_eq!(check_declarations(&task(command(line), pattern("[a-z]+"))), Ok(()), "{line}");
    }
}

#[test]
fn values_must_fit_their_declaration() {
    let choices =
        ParamSpec { choices: vec!["eu".to_owned(), "-v".to_owned()], ..ParamSpec::default() };
    for (spec, allowed, refused) in [
        (ParamSpec::default(), "a -b", "-rf"),
        (choices, "-v", "e"),
        (pattern("a|ab"), "ab", "abc"),
        (pattern(r"-?\d+"), "-1", "1\n"),
    ] {
        let task = task(command("true"), spec);
        let check = |value: &str| check_request(&task, &[("SHOP".to_owned(), value.to_owned())]);
        assert_eq!(check(allowed), Ok(()));
        assert!(check(refused).is_err(), "{refused:?}");
        assert!(check_request(&task, &[]).is_err());
    }
}

#[test]
fn wrong_declarations_are_refused_by_field() {
    for (spec, field) in [
        (ParamSpec::default(), "params.SHOP: needs a default"),
        (pattern("a)|(b"), "params.SHOP.pattern"),
        (ParamSpec { choices: vec!["a".to_owned()], ..pattern("a") }, "params.SHOP.pattern"),
        (ParamSpec { default: Some("b".to_owned()), ..pattern("a") }, "params.SHOP.default"),
    ] {
        let task = TaskSpec { schedule: Schedule::Now, ..task(command("true"), spec) };
        let refusal = check_declarations(&task).unwrap_err().to_string();
        assert!(refusal.starts_with(field), "{refusal}");
    }
}
