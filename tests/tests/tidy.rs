//! Project rules that no tool checks: dependencies between crates, forbidden constructs and
//! leftovers.
//!
//! To break a rule, change it here, with the reason. Do not work around it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use sched_tests::binaries;

/// Folders to check; build output is elsewhere.
const FOLDERS: [&str; 21] = [
    "core", "storage", "proto", "trust", "raft", "clients", "document", "import", "worker", "web",
    "node", "cli", "deploy", "tests", "scripts", "findings", "docs", "examples", ".cargo", ".ci",
    ".github",
];

/// A text file of the repository.
struct Source {
    /// Path relative to the repository, with `/`.
    path: String,
    text: String,
}

impl Source {
    fn is_rust(&self) -> bool {
        self.path.ends_with(".rs")
    }

    /// Returns the lines with their numbers, without comments, since rules do not apply to prose.
    fn code_lines(&self) -> impl Iterator<Item = (usize, &str)> {
        let lines = self.text.lines().enumerate().map(|(index, line)| (index + 1, line));
        lines.map(|(number, line)| (number, line.split("//").next().unwrap_or_default()))
    }

    /// Returns the places at which the code contains one of these words.
    fn find_words(&self, words: &[&str]) -> Vec<String> {
        let hit = |line: &str| words.iter().any(|word| line.contains(word));
        let place =
            |(number, line): (usize, &str)| format!("{}:{number}: {}", self.path, line.trim());
        self.code_lines().filter(|(_, line)| hit(line)).map(place).collect()
    }
}

/// Reads every text file of the repository.
fn sources() -> Vec<Source> {
    let top = binaries::repository();
    let mut found = Vec::new();
    for folder in FOLDERS {
        read(&top, &top.join(folder), &mut found)
            .unwrap_or_else(|error| panic!("{folder}: {error:?}"));
    }
    let files = std::fs::read_dir(&top).expect("the repository can be listed");
    for path in files.map(|entry| entry.expect("an entry").path()).filter(|path| path.is_file()) {
        read(&top, &path, &mut found)
            .unwrap_or_else(|error| panic!("{}: {error:?}", path.display()));
    }
    assert!(found.len() > 50, "only {} files found in {}", found.len(), top.display());
    found
}

fn read(top: &Path, path: &Path, found: &mut Vec<Source>) -> Result<()> {
    // npm keeps packages and build output beside the sources.
    if path.ends_with("node_modules") || path.ends_with("dist") {
        return Ok(());
    }
    if path.is_dir() {
        for entry in std::fs::read_dir(path)? {
            read(top, &entry?.path(), found)?;
        }
    } else if path.exists() {
        // Files that are not UTF-8 are data.
        if let Ok(text) = String::from_utf8(std::fs::read(path)?) {
            let path = path
                .strip_prefix(top)?
                .to_str()
                .context("a file name that is not UTF-8")?
                .to_owned();
            found.push(Source { path, text });
        }
    }
    Ok(())
}

/// Fails with all places, so that one run shows everything to fix.
fn assert_no_violations(rule: &str, places: impl IntoIterator<Item = String>) {
    let places: Vec<String> = places.into_iter().collect();
    assert!(places.is_empty(), "{rule}:\n  {}", places.join("\n  "));
}

/// Fails if the code of a Rust file selected by `applies` contains one of `words`.
fn assert_words_absent(rule: &str, words: &[&str], applies: impl Fn(&str) -> bool) {
    let sources = sources();
    assert_no_violations(
        rule,
        sources
            .iter()
            .filter(|s| s.is_rust() && applies(&s.path))
            .flat_map(|s| s.find_words(words)),
    );
}

#[test]
fn no_ignored_tests_or_todos() {
    // Split, because this file is checked too.
    assert_words_absent("no ignored tests", &[concat!("#[ign", "ore")], |_| true);
    let words = [concat!("TO", "DO"), concat!("FIX", "ME"), concat!("XX", "X:")];
    let sources = sources();
    let marks = sources.iter().filter(|s| s.is_rust()).flat_map(|source| {
        let lines = source
            .text
            .lines()
            .enumerate()
            .filter(|(_, line)| words.iter().any(|word| line.contains(word)));
        lines.map(|(index, line)| format!("{}:{}: {}", source.path, index + 1, line.trim()))
    });
    assert_no_violations("open work belongs into an issue, not a comment", marks);
}

/// Returns the usual width of a file's language, or `None` if the file is not hand-written source
/// code.
fn width_max(path: &str) -> Option<usize> {
    // The build generates this file from the API's description.
    if path == "clients/typescript/src/openapi.ts" {
        return None;
    }

    let (_, extension) = path.rsplit_once('.')?;
    match extension {
        "py" => Some(88),
        "rs" | "proto" | "ts" | "mts" | "js" | "mjs" | "cjs" | "css" => Some(100),
        // A finding quotes the input and output of other software as they are.
        "sh" if !path.starts_with("findings/") => Some(100),
        _ => None,
    }
}

/// Whether a line is the row of a table: in Markdown, or with columns that spaces align.
fn is_table_row(line: &str) -> bool {
    let content = line.trim_start_matches([' ', '/', '!', '#', '*']);
    let is_markdown = content.starts_with('|') && content.ends_with('|');
    let gaps = content.split("  ").filter(|cell| !cell.is_empty()).count().saturating_sub(1);
    is_markdown || gaps >= 2
}

#[test]
fn lines_have_the_usual_width() {
    let mut violations = Vec::new();
    for source in sources() {
        let Some(width_max) = width_max(&source.path) else {
            continue;
        };

        for (index, line) in source.text.lines().enumerate() {
            let width = line.chars().count();
            if width > width_max && !line.contains("://") && !is_table_row(line) {
                violations.push(format!("{}:{}: {width} columns", source.path, index + 1));
            }
        }
    }

    assert_no_violations("only a URL or a table row may be wider than its language", violations);
}

#[test]
fn no_blocking_sleeps() {
    let rule = "wait for an event, or until a point in time with tokio's timer";
    // The supervisor is a separate process that has nothing else to do. Its tests have no runtime,
    // and attempt files have no events. `schedcli step` and `schedcli cron` have nothing else to do
    // either, and no runtime.
    assert_words_absent(rule, &[concat!("thread::", "sleep")], |path| {
        !path.starts_with("worker/supervisor/")
            && !["cli/src/step.rs", "cli/src/verbs/cron/mod.rs"].contains(&path)
    });
    // A test that sleeps for a fixed time is slow when it passes, and fails on a slow machine.
    assert_words_absent(
        rule,
        &[concat!("sleep", "(Duration"), concat!("time::", "sleep(")],
        |path| path.starts_with("tests/tests/"),
    );
}

#[test]
fn core_has_no_clock_randomness_or_io() {
    let words = [
        "SystemTime",
        "Instant::now",
        "Utc::now",
        "Local::now",
        "std::fs",
        "std::env",
        "std::net",
        "std::thread",
        "rand::",
        "getrandom",
    ];
    assert_words_absent("core depends only on its inputs", &words, |path| {
        path.starts_with("core/src/")
    });
    assert_words_absent("core uses no unordered maps", &["HashMap", "HashSet"], |path| {
        path.starts_with("core/src/")
    });
}

#[test]
fn engine_has_no_clock_randomness_or_io() {
    let words = [
        "SystemTime",
        "Instant",
        "std::fs",
        "std::env",
        "std::net",
        "std::thread",
        "rand::",
        "tokio",
        "async",
    ];
    assert_words_absent("the engine depends only on its inputs", &words, |path| {
        path.starts_with("worker/engine/src/")
    });
}

#[test]
fn only_one_file_reads_the_wall_clock() {
    let rule =
        "only node/src/clock.rs reads the wall clock, and clients/rust/src/clock.rs for workers";
    assert_words_absent(
        rule,
        &["SystemTime::now", "UNIX_EPOCH.elapsed", "Utc::now", "Local::now", "Timestamp::now"],
        |path| {
            let daemon = [
                "storage/src/",
                "proto/src/",
                "trust/src/",
                "raft/src/",
                "worker/src/",
                "web/src/",
                "node/src/",
            ]
            .iter()
            .any(|folder| path.starts_with(folder));
            daemon && path != "node/src/clock.rs" && !path.contains("/tests/")
        },
    );
}

#[test]
fn only_one_module_uses_bincode() {
    let is_other =
        |path: &str| !["core/src/tables/codec.rs", "tests/tests/tidy.rs"].contains(&path);
    assert_words_absent("only one module uses bincode", &["bincode"], is_other);
}

#[test]
fn core_dependencies_are_known() {
    let known = BTreeSet::from([
        "bincode",
        "chrono",
        "crc32c",
        "crc32fast",
        "jiff",
        "rrule",
        "serde",
        "serde_bytes",
        // For the audit log.
        "sha2",
        // Derives the names of variants, such as reason codes. It does no I/O.
        "strum",
        "thiserror",
    ]);
    let sources = sources();
    let manifest =
        sources.iter().find(|s| s.path == "core/Cargo.toml").expect("core has a manifest");
    let new: Vec<_> = dependencies(&manifest.text)
        .into_iter()
        .filter(|name| !known.contains(name.as_str()))
        .collect();
    assert!(new.is_empty(), "a new dependency of core is a design change: {new:?}");
}

/// Returns the names under `[dependencies]`.
fn dependencies(manifest: &str) -> Vec<String> {
    let lines = manifest.lines().skip_while(|line| line.trim() != "[dependencies]").skip(1);
    let lines =
        lines.take_while(|line| !line.starts_with('[')).filter(|line| !line.starts_with('#'));
    lines
        .filter_map(|line| line.split_once('='))
        .map(|(name, _)| name.trim().trim_end_matches(".workspace").to_owned())
        .collect()
}

#[test]
fn versions_appear_only_in_the_workspace_manifest() {
    let is_number =
        |value: &str| value.starts_with(|c: char| c.is_ascii_digit() || "=^~<>*".contains(c));
    let states = |line: &&str| {
        let value = line.split_once(" = \"").or_else(|| line.split_once("version = \""));
        value.is_some_and(|(_, value)| is_number(value))
    };
    let wrong = sources().into_iter().filter(|s| s.path.ends_with("/Cargo.toml"));
    let wrong = wrong.flat_map(|source| {
        let lines = source.text.lines().filter(states);
        lines.map(|line| format!("{}: {line}", source.path)).collect::<Vec<_>>()
    });
    assert_no_violations("a version belongs into the workspace's Cargo.toml", wrong);
}

#[test]
fn no_machine_specific_paths() {
    let words = [
        concat!("/ro", "ot/"),
        concat!("/wo", "rk/"),
        concat!("/ho", "me/"),
        concat!("/Us", "ers/"),
    ];
    let sources = sources();
    let places = sources.iter().filter(|s| s.path != "Cargo.lock").flat_map(|source| {
        let lines = source.text.lines().enumerate();
        // Ignore such a name within a longer path.
        let hit = |line: &str| {
            words.iter().any(|word| {
                line.match_indices(word).any(|(at, _)| {
                    !line[..at].ends_with(|c: char| c.is_alphanumeric() || "_}\")".contains(c))
                })
            })
        };
        lines
            .filter(move |(_, line)| hit(line))
            .map(|(index, line)| format!("{}:{}: {}", source.path, index + 1, line.trim()))
    });
    assert_no_violations("no paths of one machine", places);
}

#[test]
fn no_registry_is_configured() {
    let words = [
        concat!("replace", "-with"),
        concat!("spar", "se+"),
        concat!("index", "-url"),
        concat!("static.", "crates.io"),
        concat!("index.", "crates.io"),
    ];
    let sources = sources();
    let places = sources.iter().filter(|s| !s.path.ends_with(".lock")).flat_map(|source| {
        let lines = source
            .text
            .lines()
            .enumerate()
            .filter(|(_, line)| words.iter().any(|word| line.contains(word)));
        lines.map(|(index, line)| format!("{}:{}: {}", source.path, index + 1, line.trim()))
    });
    assert_no_violations("no registry of one machine", places);
    let lock = sources.iter().find(|s| s.path == "Cargo.lock").expect("Cargo.lock is committed");
    let other = lock.text.lines().filter(|line| {
        line.starts_with("source = ") && !line.contains("github.com/rust-lang/crates.io-index")
    });
    assert_no_violations("everything is from crates.io", other.map(str::to_owned));
}

#[test]
fn every_crate_forbids_unsafe_code() {
    let sources = sources();
    let roots = sources
        .iter()
        .filter(|s| ["/src/lib.rs", "/src/main.rs"].iter().any(|root| s.path.ends_with(root)));
    // The workspace denies unsafe code; each crate root must repeat it.
    let wrong = roots.filter(|s| {
        !s.text.contains("#![forbid(unsafe_code)]") && !s.text.contains("#![deny(unsafe_code)]")
    });
    assert_no_violations("#![forbid(unsafe_code)]", wrong.map(|s| s.path.clone()));
    let holes =
        sources.iter().filter(|s| s.is_rust() && s.path != "tests/tests/tidy.rs").flat_map(|s| {
            match s.path.as_str() {
                // It exports one constant, the settings of its allocator.
                "node/src/main.rs" => s.find_words(&["unsafe {", "unsafe fn", "unsafe impl"]),
                _ => s.find_words(&["unsafe {", "unsafe fn", "unsafe impl", "#[unsafe("]),
            }
        });
    let holes: Vec<String> =
        holes.filter(|place| !place.starts_with("worker/supervisor/src/")).collect();
    assert_no_violations("unsafe code is in the supervisor or nowhere", holes);
}

/// Returns the parts of a document outside of its code blocks.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    text.split("```").step_by(2)
}

/// Returns the targets of a document's links.
fn links(text: &str) -> Vec<&str> {
    let inline = prose(text).flat_map(|part| part.split("](").skip(1));
    let inline = inline.filter_map(|rest| Some(rest.split_once(')')?.0));
    let listed = prose(text).flat_map(str::lines).filter(|line| line.starts_with('['));
    let listed = listed.filter_map(|line| Some(line.split_once("]: ")?.1));
    inline.chain(listed).collect()
}

/// Returns the anchors of a document's headings. Git hosts and mdBook make the same ones.
fn anchors(text: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for heading in prose(text).flat_map(str::lines).filter(|line| line.starts_with('#')) {
        let heading = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        let anchor = heading.replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), "");
        let mut names = (1..).map(|number| format!("{anchor}-{number}"));
        let mut name = anchor.clone();
        while !anchors.insert(name) {
            name = names.next().unwrap_or_default();
        }
    }
    anchors
}

/// Returns the path of a link's target in the repository, or `None` if it is outside.
fn resolve(from: &str, target: &str) -> Option<String> {
    let mut parts: Vec<&str> = from.split('/').collect();
    if !target.is_empty() {
        parts.pop();
    }
    for part in target.split('/') {
        match part {
            ".." => {
                parts.pop()?;
            }
            "" | "." => {}
            part => parts.push(part),
        }
    }
    Some(parts.join("/"))
}

#[test]
fn links_between_documents_work() {
    let top = binaries::repository();
    let sources = sources();
    let mut wrong = Vec::new();
    for source in sources.iter().filter(|s| s.path.ends_with(".md")) {
        let is_here = |target: &&str| !target.contains("://") && !target.starts_with("mailto:");
        for target in links(&source.text).into_iter().filter(is_here) {
            let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
            // Targets outside of the repository belong to the git host, such as its list of
            // releases.
            let path = resolve(&source.path, file).unwrap_or_default();
            let text = sources.iter().find(|s| s.path == path).map_or("", |s| s.text.as_str());
            let is_in_book =
                |path: &str| path.starts_with("docs/") && !path.starts_with("docs/contributing/");
            let problem = if is_in_book(&source.path) && !is_in_book(&path) {
                "the book has only what is in docs/, without contributing/"
            } else if !top.join(&path).exists() {
                "there is no such file"
            } else if !anchor.is_empty() && !anchors(text).contains(anchor) {
                "there is no such heading"
            } else {
                continue;
            };
            wrong.push(format!("{}: {target}: {problem}", source.path));
        }
    }
    assert_no_violations("links must work on a git host and in the book", wrong);
}

/// A reader who follows the documents and then submits the example file must keep the tasks that
/// they made before.
#[test]
fn example_task_names_do_not_collide_with_documented_tasks() {
    let sources = sources();
    let file = sched_tests::binaries::repository().join("examples/tasks.yaml");
    let examples = std::fs::read_to_string(file).expect("the example file");
    let names: BTreeSet<&str> =
        examples.lines().filter_map(|line| line.strip_prefix("- name: ")).collect();
    assert!(!names.is_empty(), "the example file names no task");
    let mut places = Vec::new();
    for source in sources.iter().filter(|source| source.path.ends_with(".md")) {
        let words: Vec<&str> = source.text.split_whitespace().collect();
        let given = words.windows(2).filter(|pair| matches!(pair[0], "--name" | "name:"));
        let taken = given.filter(|pair| names.contains(pair[1].trim_matches(['"', ',', '`'])));
        places.extend(taken.map(|pair| format!("{}: {}", source.path, pair[1])));
    }
    assert_no_violations("a task has the name of one in examples/tasks.yaml", places);
}

#[test]
fn every_page_is_in_the_book() {
    let sources = sources();
    let summary = sources.iter().find(|s| s.path == "docs/SUMMARY.md");
    let mut listed = links(&summary.expect("the book has a table of contents").text);
    listed.sort_unstable();
    let pages = sources.iter().filter_map(|s| s.path.strip_prefix("docs/"));
    let mut pages: Vec<&str> = pages
        .filter(|name| {
            name.ends_with(".md") && *name != "SUMMARY.md" && !name.starts_with("contributing/")
        })
        .collect();
    pages.sort_unstable();
    assert_eq!(listed, pages, "docs/SUMMARY.md lists each page of docs/ once");
}

#[test]
fn links_and_anchors_are_found_in_documents() {
    let text = "# A `b`, c\n\
                [x](y.md#z) and\n\
                ```sh\n\
                # no heading [no](link)\n\
                ```\n\
                ## Two\n\
                ## Two\n\n\
                [t]: u/\n";
    assert_eq!(links(text), ["y.md#z", "u/"]);
    assert_eq!(anchors(text).into_iter().collect::<Vec<_>>(), ["a-b-c", "two", "two-1"]);
    assert_eq!(resolve("docs/a.md", "../b/c.md").as_deref(), Some("b/c.md"));
    assert_eq!(resolve("docs/a.md", "").as_deref(), Some("docs/a.md"));
    assert_eq!(resolve("a.md", "../b"), None);
}

/// A command line of our programs in the documentation.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct DocumentedCommand {
    program: &'static str,
    verb: Vec<String>,
    flags: Vec<String>,
}

// Tier: ci.
#[test]
fn documented_flags_exist() {
    let mut places: BTreeMap<DocumentedCommand, String> = BTreeMap::new();
    for source in sources().iter().filter(|s| s.path.ends_with(".md")) {
        for (index, line) in source.text.lines().enumerate() {
            for shown in commands(line) {
                places.entry(shown).or_insert_with(|| format!("{}:{}", source.path, index + 1));
            }
        }
    }
    let mut wrong = Vec::new();
    for (shown, place) in places {
        let help =
            help(shown.program, &shown.verb).unwrap_or_else(|error| panic!("{place}: {error:?}"));
        wrong.extend(shown.flags.iter().filter(|flag| !has_flag(&help, flag)).map(|flag| {
            format!("{place}: `{} {}` has no flag {flag}", shown.program, shown.verb.join(" "))
        }));
    }
    assert_no_violations("flags in the documentation must exist", wrong);
}

/// Returns the command lines of our programs in a line of a document, with their long flags.
fn commands(line: &str) -> Vec<DocumentedCommand> {
    let mut found = Vec::new();
    for program in ["schednode", "schedworker", "schedcli"] {
        for (at, _) in line.match_indices(&format!("{program} ")) {
            if line[..at].ends_with(|c: char| c.is_alphanumeric() || c == '-') {
                continue;
            }
            // Up to the end of the quote or command, or to the task's own command line.
            let rest =
                line[at + program.len()..].split(['`', '|', ';', '#']).next().unwrap_or_default();
            let words: Vec<&str> =
                rest.split_whitespace().take_while(|word| *word != "--" && *word != "&&").collect();
            let is_verb = |word: &str| {
                word.len() > 1
                    && word.chars().all(|c| c.is_ascii_lowercase() || c == '-')
                    && !word.starts_with('-')
            };
            let Some(at) = words.iter().position(|word| is_verb(word)) else {
                continue;
            };
            // These have subcommands.
            let groups = [
                "show",
                "calendar",
                "config",
                "cluster",
                "token",
                "sso",
                "channel",
                "namespace",
                "secret",
                "workers",
                "queues",
                "step",
            ];
            let parts = if groups.contains(&words[at]) { 2 } else { 1 };
            let verb = words[at..].iter().take(parts).take_while(|word| is_verb(word));
            let verb: Vec<String> = verb.map(|word| (*word).to_owned()).collect();
            let flags = words
                .iter()
                .filter(|word| word.starts_with("--"))
                .map(|word| word.split(['=', ']', ')', ',']).next().unwrap_or_default().to_owned());
            found.push(DocumentedCommand { program, verb, flags: flags.collect() });
        }
    }
    // Skip prose: without flags there is nothing to check.
    found.retain(|shown| !shown.flags.is_empty());
    found
}

fn help(program: &str, verb: &[String]) -> Result<String> {
    let output =
        std::process::Command::new(binaries::path(program)?).args(verb).arg("--help").output()?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    ensure!(
        output.status.success(),
        "`{program} {} --help`: {}",
        verb.join(" "),
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(text)
}

fn has_flag(help: &str, flag: &str) -> bool {
    help.match_indices(flag).any(|(at, _)| {
        !help[at + flag.len()..].starts_with(|c: char| c.is_alphanumeric() || c == '-')
    })
}

#[test]
fn command_lines_are_found_in_documents() {
    let found = commands(
        "`schednode run --data-dir D --listen=x`, then `schedcli enqueue --in 1s -- ls --all`",
    );
    let shown = |program, verb: &str, flags: &[&str]| DocumentedCommand {
        program,
        verb: vec![verb.to_owned()],
        flags: flags.iter().map(|flag| (*flag).to_owned()).collect(),
    };
    let expected = [
        shown("schednode", "run", &["--data-dir", "--listen"]),
        shown("schedcli", "enqueue", &["--in"]),
    ];
    assert_eq!(found, expected);
    assert!(has_flag("  --in <D>", "--in") && !has_flag("  --initial", "--in"));
}

#[test]
fn findings_match_the_index_and_say_whom_they_affect() -> Result<()> {
    let sources = sources();
    let index = std::fs::read_to_string(binaries::repository().join("findings/README.md"))?;

    let mut violations = Vec::new();
    for source in &sources {
        let Some(name) = source.path.strip_prefix("findings/") else {
            continue;
        };
        if !name.ends_with(".sh") {
            continue;
        }

        let mut header = source.text.lines().take_while(|line| line.starts_with('#'));
        if !header.any(|line| line.starts_with("# Affects: ")) {
            violations.push(format!("{name}: its header has no line `# Affects: …`"));
        }

        let first_cell = format!("| [{name}]({name}) |");
        let rows: Vec<&str> = index.lines().filter(|line| line.starts_with(&first_cell)).collect();
        if rows.len() != 1 {
            violations.push(format!("{name}: the index has {} rows for it", rows.len()));
            continue;
        }

        // The text before the row's first `|` is empty, so this is the second cell.
        let software = rows[0].split('|').nth(2).unwrap_or_default();
        let prefix = finding_name_prefix(software);
        if !name.starts_with(&prefix) {
            violations.push(format!("{name}: its name must begin with `{prefix}`"));
        }
    }

    assert_no_violations("a finding has one row, its software's name and `# Affects:`", violations);
    Ok(())
}

/// Returns the start of a finding's name, given the list of software in its row of the index. For
/// `@scope/Some.Name (npm), other`, that is `scope-some-name-`.
fn finding_name_prefix(software: &str) -> String {
    let first = software.split([',', '(']).next().unwrap_or_default().to_lowercase();
    let words: Vec<&str> =
        first.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty()).collect();
    format!("{}-", words.join("-"))
}
