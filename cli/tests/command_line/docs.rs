//! What pages under `docs/` promise: examples as printed there, and tests that they name.

use std::collections::BTreeMap;
use std::path::Path;

use crate::support::{run_in, start_node};

const REPO_ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

fn read_page(name: &str) -> String {
    let path = Path::new(REPO_ROOT).join("docs").join(name);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Runs the examples of a page, and returns the page with what they print now.
async fn run_page_examples(page: &str) -> String {
    let mut pieces = page.split("```console\n");
    let mut text = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let (block, rest) = piece.split_once("```").expect("a block ends");
        text.push_str("```console\n");
        text.push_str(&run_example_block(block).await);
        text.push_str("```");
        text.push_str(rest);
    }
    text
}

/// Runs the commands of a block in a folder and with a cluster of their own. `$ cat FILE` makes the
/// file from what follows.
async fn run_example_block(block: &str) -> String {
    let folder = tempfile::tempdir().expect("a folder");
    let cluster = start_node().await;

    let mut steps: Vec<(&str, String)> = Vec::new();
    for line in block.lines() {
        match line.strip_prefix("$ ") {
            Some(command) => steps.push((command, String::new())),
            None => {
                let (_, output) = steps.last_mut().expect("a block begins with a command");
                output.push_str(line);
                output.push('\n');
            }
        }
    }

    let mut text = String::new();
    for (command, output) in steps {
        let now = if let Some(file) = command.strip_prefix("cat ") {
            let path = folder.path().join(file);
            std::fs::create_dir_all(path.parent().expect("a folder")).expect("writable");
            std::fs::write(path, &output).expect("writable");
            output
        } else {
            let line = command.strip_prefix("schedcli ").expect("a command of schedcli");
            let ran = run_in(folder.path(), &cluster, line).await;
            match output.strip_prefix("exit 2: ") {
                Some(part) => {
                    ran.expect_failure(2, &[part.trim()]);
                    output
                }
                None => ran.expect_success(),
            }
        };
        text.push_str(&format!("$ {command}\n{now}"));
    }
    text
}

/// Checks the `console` blocks of all pages, and of `transcripts.txt`.
/// `tests/tests/cluster/docs.rs` runs the `sh` blocks, on real nodes.
// Tier: ci.
#[tokio::test]
async fn console_examples_in_docs_match_actual_output() {
    let mut examples = 0;
    let summary = read_page("SUMMARY.md");
    let pages = summary.lines().filter_map(|line| line.split_once("](")?.1.strip_suffix(')'));

    for name in pages.chain(["../cli/tests/command_line/transcripts.txt"]) {
        let page = read_page(name);
        examples += page.matches("\n$ schedcli ").count();
        let now = run_page_examples(&page).await;

        if std::env::var_os("UPDATE_GOLDEN").is_some() {
            if now != page {
                std::fs::write(Path::new(REPO_ROOT).join("docs").join(name), now)
                    .expect("writable");
            }
            continue;
        }
        for (number, (written, now)) in page.lines().zip(now.lines()).enumerate() {
            assert_eq!(
                written,
                now,
                "docs/{name}, line {}; UPDATE_GOLDEN=1 rewrites it",
                number + 1
            );
        }
        assert_eq!(
            page.lines().count(),
            now.lines().count(),
            "docs/{name}; UPDATE_GOLDEN=1 rewrites it"
        );
    }

    assert!(examples > 24, "only {examples} examples");
}

/// Puts the text of all Rust files below a folder together.
fn collect_sources(folder: &Path, text: &mut String) {
    for entry in
        std::fs::read_dir(folder).unwrap_or_else(|error| panic!("{}: {error}", folder.display()))
    {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            collect_sources(&path, text);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            text.push_str(&std::fs::read_to_string(&path).expect("a Rust file is text"));
        }
    }
}

#[test]
fn every_test_named_in_the_docs_exists() {
    let mut tests = String::new();
    for folder in ["core/tests", "cli/tests", "tests/tests", "worker/src/tests"] {
        collect_sources(&Path::new(REPO_ROOT).join(folder), &mut tests);
    }

    let page = read_page("reference/from-indico.md");
    let cells = page.lines().filter_map(|line| line.strip_suffix(" |")?.rsplit_once("| "));
    let mut named = 0;
    for (_, cell) in cells {
        let Some(name) = cell.strip_prefix('`').and_then(|cell| cell.strip_suffix('`')) else {
            continue;
        };
        named += 1;
        let exists = if name.ends_with(".txt") {
            Path::new(REPO_ROOT).join("core/testscripts").join(name).exists()
        } else {
            tests.contains(&format!("fn {name}("))
        };
        assert!(exists, "docs/reference/from-indico.md names {name}, which does not exist");
    }

    assert!(named > 40, "{named} tests named");
}

/// A row of a table: its cells under the heads of their columns.
type Row = BTreeMap<String, String>;

/// Reads the cells of a line, if it is one of a table.
fn parse_cells(line: &str) -> Option<Vec<String>> {
    let inner = line.strip_prefix('|')?.strip_suffix('|')?.replace("\\|", "\0");
    let cell = |cell: &str| cell.trim().replace('\0', "|");
    Some(inner.split('|').map(cell).collect())
}

/// Reads the tables of a page.
fn read_table_rows(name: &str) -> Vec<Row> {
    let mut rows = Vec::new();
    let mut heads = Vec::new();
    for line in read_page(name).lines() {
        match parse_cells(line) {
            None => heads.clear(),
            Some(cells)
                if cells.iter().all(|cell| cell.trim_matches('-').is_empty())
                    && !heads.is_empty() => {}
            Some(cells) if heads.is_empty() => heads = cells,
            Some(cells) => {
                assert_eq!(cells.len(), heads.len(), "docs/{name}: {line}");
                rows.push(heads.iter().cloned().zip(cells).collect());
            }
        }
    }
    rows
}

/// Returns what stands between backticks in a column of a row.
fn code_spans<'a>(row: &'a Row, head: &str) -> Vec<&'a str> {
    let cell = row.get(head).map(String::as_str).unwrap_or_default();
    cell.split('`').skip(1).step_by(2).collect()
}

/// Returns every verb that does something, from the page that is made from the program itself.
pub(crate) fn documented_verbs() -> Vec<String> {
    let rows = read_table_rows("reference/commands.md");
    rows.iter().flat_map(|row| code_spans(row, "verb")).map(str::to_owned).collect()
}

/// Returns every flag with which `enqueue` describes a task: `--at`.
pub(crate) fn flags_of_enqueue() -> Vec<String> {
    let rows = read_table_rows("reference/tasks.md");
    let flags = rows.iter().flat_map(|row| code_spans(row, "flag"));
    let first = |flag: &str| flag.split_whitespace().next().unwrap_or_default().to_owned();
    flags.map(first).collect()
}
