//! Imports point one way: between top-level folders, between the modules of `node`, and between
//! nearly all files. Folders stay small.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use sched_tests::binaries::repository;

/// The folders of the product. Each may use only those in later rows.
const LAYERS: [&[&str]; 7] = [
    &["node"],
    &["web", "worker", "cli"],
    &["raft", "clients", "document", "import", "worker/cron"],
    &["worker/engine"],
    &["storage/", "proto"],
    &["core", "trust"],
    &["storage/ownership", "deploy/manual", "import/crontab"],
];
/// Maximum number of circles of files in the product, and of files in each. A few types have to
/// name each other.
const CIRCLES_MAX: usize = 10;
const CIRCLE_FILES_MAX: usize = 4;
/// Maximum number of entries in a folder of sources: as many as a reader can take in at a glance.
const FOLDER_ENTRIES_MAX: usize = 25;

/// What each part uses.
type Graph = BTreeMap<String, BTreeSet<String>>;

/// Returns the sets of parts that reach each other, the largest first.
fn circles(graph: &Graph) -> Vec<BTreeSet<&String>> {
    let reachable = |start: &String| {
        let mut found = BTreeSet::new();
        let mut open = vec![start.clone()];
        while let Some(part) = open.pop() {
            open.extend(
                graph.get(&part).into_iter().flatten().filter(|used| found.insert(*used)).cloned(),
            );
        }
        found
    };
    let reach: BTreeMap<_, _> = graph.keys().map(|part| (part, reachable(part))).collect();
    let circle_of = |part| {
        let leads_back =
            |other: &&String| reach.get(*other).is_some_and(|reached| reached.contains(part));
        reach[part].iter().copied().filter(leads_back).collect::<BTreeSet<_>>()
    };
    let circles: BTreeSet<_> =
        graph.keys().map(circle_of).filter(|circle| circle.len() > 1).collect();
    let mut circles = Vec::from_iter(circles);
    circles.sort_by_key(|circle| std::cmp::Reverse(circle.len()));
    circles
}

/// Reads the code of each module below a folder, without comments and tests. The key is its path,
/// such as `crate::api::apply`.
fn read_modules(folder: &Path, parent: &str, modules: &mut BTreeMap<String, String>) {
    for entry in fs::read_dir(folder).expect("a folder") {
        let path = entry.expect("an entry").path();
        let module = match path.file_stem().and_then(|stem| stem.to_str()).expect("a name") {
            stem if stem.ends_with("tests") => continue,
            "main" => continue,
            "mod" | "lib" => parent.to_owned(),
            stem => format!("{parent}::{stem}"),
        };
        if path.is_dir() {
            read_modules(&path, &module, modules);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(&path).expect("a text");
            let lines = text.split("\nmod tests {").next().unwrap_or_default().lines();
            modules.insert(
                module,
                lines.filter_map(|line| line.split("//").next()).collect::<Vec<_>>().join("\n"),
            );
        }
    }
}

/// Returns all paths in code, with the groups of imports written out.
fn paths(code: &str) -> Vec<String> {
    let mut paths = Vec::new();
    let mut prefixes = vec![String::new()];
    let mut current = String::new();
    for c in code.chars().chain([' ']) {
        if c.is_alphanumeric() || "_:".contains(c) {
            current.push(c);
            continue;
        }
        let path = format!(
            "{}{}",
            prefixes.last().map_or("", String::as_str),
            std::mem::take(&mut current)
        );
        match c {
            '{' => prefixes.push(if path.ends_with("::") { path.clone() } else { String::new() }),
            '}' => drop(prefixes.pop()),
            _ => {}
        }
        paths.extend((path.contains("::") && !path.ends_with("::")).then_some(path));
    }
    paths
}

/// Whether a statement only passes on names from other modules.
fn is_reexport(statement: &str) -> bool {
    ["pub use ", "pub(crate) use ", "pub(super) use "]
        .iter()
        .any(|start| statement.trim_start().starts_with(start))
}

/// Returns the module that defines what `path` names in the module `from`.
fn resolve(modules: &BTreeMap<String, String>, from: &str, path: &str) -> Option<String> {
    let mut module = from.to_owned();
    for part in path.split("::") {
        module = match part {
            "crate" => part.to_owned(),
            "super" => module.rsplit_once("::")?.0.to_owned(),
            _ if modules.contains_key(&format!("{module}::{part}")) => format!("{module}::{part}"),
            _ if module == from => return None,
            _ => {
                let reexports =
                    modules.get(&module)?.split(';').filter(|statement| is_reexport(statement));
                let source =
                    reexports.flat_map(paths).find(|source| source.ends_with(&format!("::{part}")));
                return source
                    .map_or(Some(module.clone()), |source| resolve(modules, &module, &source));
            }
        };
    }
    Some(module)
}

/// Returns which modules of a crate name which others. A module and its own parts may use each
/// other, so that is left out.
fn module_graph(package: &str) -> Graph {
    let mut modules = BTreeMap::new();
    read_modules(&repository().join(package).join("src"), "crate", &mut modules);
    let contains =
        |outer: &str, inner: &str| format!("{inner}::").starts_with(&format!("{outer}::"));
    let used = |(module, code): (&String, &String)| {
        let code: String =
            code.split_inclusive(';').filter(|statement| !is_reexport(statement)).collect();
        let used = paths(&code).into_iter().filter_map(|path| resolve(&modules, module, &path));
        (
            module.clone(),
            used.filter(|used| !contains(used, module) && !contains(module, used)).collect(),
        )
    };
    modules.iter().map(used).collect()
}

/// Returns the paths of the project's files, without hidden ones, installed packages and build
/// output.
fn project_files() -> Vec<String> {
    let mut files = Vec::new();
    let mut folders = vec![String::new()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(repository().join(&folder)).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.starts_with('.')
                || ["target", "node_modules", "dist", "__pycache__"].contains(&name.as_str())
            {
                continue;
            }
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                folders.push(format!("{folder}{name}/"));
            } else {
                files.push(format!("{folder}{name}"));
            }
        }
    }
    files
}

/// Returns which files of a library in Python or TypeScript import which others.
fn library_graph(folder: &str) -> Graph {
    let name = |path: &Path| Some(path.canonicalize().ok()?.display().to_string());
    let mut graph = Graph::new();
    for file in project_files().iter().filter(|file| file.starts_with(folder)) {
        let path = repository().join(file);
        let imported = |line: &str| match line.trim_start().strip_prefix("from .") {
            Some(python) => Some(format!(
                "{}.py",
                python.trim_start_matches(" import ").split([' ', ',']).next()?
            )),
            None => Some(line.split_once(" from \"")?.1.replace(".js\";", ".ts")),
        };
        let code = fs::read_to_string(&path).expect(file);
        let used =
            code.lines().filter_map(imported).filter_map(|other| name(&path.parent()?.join(other)));
        graph.insert(name(&path).expect(file), used.collect());
    }
    assert!(graph.values().flatten().count() > 20, "too few imports found in {folder}");
    graph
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
    let layer =
        |folder: &str| LAYERS.iter().rposition(|row| row.iter().any(|top| folder.starts_with(top)));
    let top = |folder: &str| folder.split('/').next().map(str::to_owned);
    let mut checked = 0;
    for folder in folders.values().map(String::as_str).chain(["node/", "cli/"]) {
        let Some(own) = layer(folder) else { continue };
        let manifest = read(&format!("{folder}Cargo.toml"));
        let dependencies = manifest.split("[dev-dependencies]").next().unwrap_or_default().lines();
        for used in dependencies.filter_map(|line| folders.get(line.split(' ').next()?)) {
            assert!(
                top(used) == top(folder) || layer(used) > Some(own),
                "{folder} may not use {used}"
            );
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

/// Removes the imports among the modules below `parent`.
fn without_imports_within(parent: &str, mut graph: Graph) -> Graph {
    for (module, used) in &mut graph {
        if module.starts_with(parent) {
            used.retain(|other| !other.starts_with(parent));
        }
    }
    graph
}

#[test]
fn circles_of_files_are_few_and_small() {
    assert!(
        module_graph("core")["crate::apply::index"].contains("crate::run::state"),
        "re-exports are followed"
    );

    let mut graphs = Vec::new();
    for file in project_files() {
        if let Some(package) = file.strip_suffix("/Cargo.toml")
            && !package.starts_with("tests")
        {
            // The handlers of `apply` call each other by nature: the end of a run releases other
            // runs, and a released run can fail at once.
            let graph = without_imports_within("crate::apply::", module_graph(package));
            graphs.push((package.to_owned(), graph));
        }
    }
    for folder in ["clients/python/sched_client", "clients/typescript/src"] {
        graphs.push((folder.to_owned(), library_graph(folder)));
    }

    let mut found = Vec::new();
    for (name, graph) in &graphs {
        found.extend(circles(graph).into_iter().map(|circle| (name, circle)));
    }
    assert!(found.len() <= CIRCLES_MAX, "too many circles: {found:?}");
    for (name, circle) in found {
        assert!(circle.len() <= CIRCLE_FILES_MAX, "a large circle in {name}: {circle:?}");
    }
}

#[test]
fn folders_have_few_entries() {
    let files = project_files();
    let mut folders = BTreeMap::<&Path, BTreeSet<&Path>>::new();
    for entry in files.iter().flat_map(|file| Path::new(file).ancestors()) {
        if let Some(folder) = entry.parent() {
            folders.entry(folder).or_default().insert(entry);
        }
    }
    let is_source = |entry: &&Path| {
        entry
            .extension()
            .is_some_and(|extension| ["rs", "py", "ts"].iter().any(|known| extension == *known))
    };
    folders
        .retain(|_, entries| entries.len() > FOLDER_ENTRIES_MAX && entries.iter().any(is_source));
    assert!(folders.is_empty(), "group the files of {:?}", folders.keys());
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
