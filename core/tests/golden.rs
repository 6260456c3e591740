//! Runs every script in `testscripts/` and compares its output with the expected one. `make golden`
//! rewrites the expected output: read the diff.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "these bans apply to the state machine, not to its tests"
)]

mod script;

use std::path::PathBuf;

#[test]
fn scripts_match_their_expected_output() {
    let folder = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("testscripts");
    let update = std::env::var_os("UPDATE_GOLDEN").is_some();
    let mut files: Vec<PathBuf> = std::fs::read_dir(&folder)
        .expect("testscripts")
        .map(|entry| entry.expect("entry").path())
        .collect();
    files.sort();
    assert!(files.len() >= 40, "only {} scripts in {}", files.len(), folder.display());
    let mut wrong = Vec::new();
    for file in files {
        let text = std::fs::read_to_string(&file).expect("readable script");
        assert!(
            text.starts_with("# "),
            "{}: the first line must describe the script",
            file.display()
        );
        let (commands, expected) = text.split_once("---\n").unwrap_or((&text, ""));
        let actual = script::ScriptRunner::new().run(commands);
        if update {
            std::fs::write(&file, format!("{}\n---\n{actual}", commands.trim_end()))
                .expect("writable script");
        } else if actual != expected {
            wrong.push(format!("{}\nexpected:\n{expected}\nactual:\n{actual}", file.display()));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
