//! Imports point one way: between top-level folders, between the modules of `node`, and nearly everywhere in `core`.

use sched_tests::binaries::repository;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

/// The folders of the product. Each may use only those in later rows.
const LAYERS: [&[&str]; 6] = [
    &["node"],
    &["web", "worker", "cli"],
    &["raft", "clients", "document", "import"],
    &["storage/", "proto"],
    &["core", "trust"],
    &["storage/ownership", "deploy/manual"],
];
/// Most files of `core` in one circle. Data types refer to each other.
const CORE_CIRCLE_FILES_MAX: usize = 10;

/// What each part uses.
type Graph = BTreeMap<String, BTreeSet<String>>;

/// Returns the sets of parts that reach each other, the largest first.
fn circles(graph: &Graph) -> Vec<BTreeSet<&String>> {
    let reachable = |start: &String| {
        let (mut found, mut open) = (BTreeSet::new(), vec![start.clone()]);
        while let Some(part) = open.pop() {
            open.extend(graph.get(&part).into_iter().flatten().filter(|used| found.insert(*used)).cloned());
        }
        found
    };
    let reach: BTreeMap<_, _> = graph.keys().map(|part| (part, reachable(part))).collect();
    let circle_of = |part| {
        let leads_back = |other: &&String| reach.get(*other).is_some_and(|reached| reached.contains(part));
        reach[part].iter().copied().filter(leads_back).collect::<BTreeSet<_>>()
    };
    let circles: BTreeSet<_> = graph.keys().map(circle_of).filter(|circle| circle.len() > 1).collect();
    let mut circles = Vec::from_iter(circles);
    circles.sort_by_key(|circle| std::cmp::Reverse(circle.len()));
    circles
}

/// Reads the code of each module below a folder, without comments and tests. The key is its path, such as `crate::api::apply`.
fn read_modules(folder: &Path, parent: &str, modules: &mut BTreeMap<String, String>) {
    for entry in fs::read_dir(folder).expect("a folder") {
        let path = entry.expect("an entry").path();
        let module = match path.file_stem().and_then(|stem| stem.to_str()).expect("a name") {
            "tests" | "main" | "lib" => continue,
            "mod" => parent.to_owned(),
            stem => format!("{parent}::{stem}"),
        };
        if path.is_dir() {
            read_modules(&path, &module, modules);
        } else {
            let text = fs::read_to_string(&path).expect("a text");
            let lines = text.split("\nmod tests {").next().unwrap_or_default().lines();
            modules.insert(module, lines.filter_map(|line| line.split("//").next()).collect::<Vec<_>>().join("\n"));
        }
    }
}

/// Returns all paths in code, with the groups of imports written out.
fn paths(code: &str) -> Vec<String> {
    let (mut paths, mut prefixes, mut current) = (Vec::new(), vec![String::new()], String::new());
    for c in code.chars().chain([' ']) {
        if c.is_alphanumeric() || "_:".contains(c) {
            current.push(c);
            continue;
        }
        let path = format!("{}{}", prefixes.last().map_or("", String::as_str), std::mem::take(&mut current));
        match c {
            '{' => prefixes.push(if path.ends_with("::") { path.clone() } else { String::new() }),
            '}' => drop(prefixes.pop()),
            _ => {}
        }
        paths.extend((path.contains("::") && !path.ends_with("::")).then_some(path));
    }
    paths
}

/// Returns which modules of a crate name which others. A name that a module passes on counts as its own.
fn module_graph(package: &str) -> Graph {
    let mut modules = BTreeMap::new();
    read_modules(&repository().join(package).join("src"), "crate", &mut modules);
    let resolve = |from: &str, path: &str| {
        let mut module = from.to_owned();
        for part in path.split("::") {
            module = match part {
                "crate" => part.to_owned(),
                "super" => module.rsplit_once("::")?.0.to_owned(),
                _ if modules.contains_key(&format!("{module}::{part}")) => format!("{module}::{part}"),
                _ => break,
            };
        }
        Some(module).filter(|module| module != from)
    };
    let used = |(module, code): (&String, &String)| {
        let statements = code.split_inclusive(';').filter(|statement| {
            let statement = statement.trim_start();
            !statement.starts_with("pub use ") && !statement.starts_with("pub(crate) use ")
        });
        let paths = paths(&statements.collect::<String>());
        (module.clone(), paths.iter().filter_map(|path| resolve(module, path)).collect())
    };
    modules.iter().map(used).collect()
}

#[test]
fn crates_depend_only_on_lower_layers() {
    let read = |path: &str| fs::read_to_string(repository().join(path)).expect(path);
    let workspace = read("Cargo.toml");
    let folder_of = |line: &str| {
        let (name, rest) = line.split_once(" = { path = \"")?;
        Some((name.to_owned(), format!("{}/", rest.split('"').next()?)))
    };
    let folders: BTreeMap<String, String> = workspace.lines().filter_map(folder_of).collect();
    let layer = |folder: &str| LAYERS.iter().rposition(|row| row.iter().any(|top| folder.starts_with(top)));
    let top = |folder: &str| folder.split('/').next().map(str::to_owned);
    let mut checked = 0;
    for folder in folders.values().map(String::as_str).chain(["node/", "cli/"]) {
        let Some(own) = layer(folder) else { continue };
        let manifest = read(&format!("{folder}Cargo.toml"));
        let dependencies = manifest.split("[dev-dependencies]").next().unwrap_or_default().lines();
        for used in dependencies.filter_map(|line| folders.get(line.split(' ').next()?)) {
            assert!(top(used) == top(folder) || layer(used) > Some(own), "{folder} may not use {used}");
            checked += 1;
        }
    }
    assert!(checked > 40, "only {checked} dependencies found");
}

#[test]
fn node_modules_have_no_dependency_cycle() {
    let top = |module: &String| module.split("::").nth(1).unwrap_or_default().to_owned();
    let mut graph = Graph::new();
    for (module, used) in module_graph("node") {
        graph.entry(top(&module)).or_default().extend(used.iter().map(top));
    }
    for pair in ["server", "api", "leader", "auth", "shared"].windows(2) {
        assert!(graph[pair[0]].contains(pair[1]), "{pair:?}");
    }
    assert_eq!(circles(&graph), Vec::<BTreeSet<_>>::new());
}

#[test]
fn dependency_cycles_in_core_are_small() {
    let graph = module_graph("core");
    assert!(graph["crate::apply::fire"].contains("crate::apply::ctx"));
    let largest = circles(&graph).into_iter().next().unwrap_or_default();
    assert!(largest.len() <= CORE_CIRCLE_FILES_MAX, "{largest:#?}");
}

#[test]
fn cycle_is_found_in_a_graph() {
    let edge = |from: &str, to: &str| (from.to_owned(), BTreeSet::from([to.to_owned()]));
    let graph = Graph::from([edge("a", "b"), edge("b", "c"), edge("c", "b")]);
    assert_eq!(circles(&graph).iter().map(BTreeSet::len).collect::<Vec<_>>(), [2]);
    assert_eq!(
        paths("use crate::{a, b::{C, d}}; fn f() { e::g() }"),
        ["crate::a", "crate::b::C", "crate::b::d", "e::g"]
    );
}
