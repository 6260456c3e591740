//! Checks that this package stands for the whole workspace; its manifest says why.
//!
//! Tier: ci.

use std::collections::BTreeSet;
use std::process::Command;

/// Returns each crate that the tests of these packages need, with its features.
fn crates_with_features(packages: &[&str]) -> BTreeSet<String> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["tree", "--locked", "--prefix=none", "--format={p} {f}"]).args(packages);
    let output = cargo.output().expect("cargo starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let text = String::from_utf8_lossy(&output.stdout);
    text.lines().map(|line| line.trim_end_matches("(*)").trim_end().to_owned()).collect()
}

#[test]
fn this_package_and_schedcli_have_the_features_of_the_workspace() {
    let workspace = crates_with_features(&["--workspace"]);
    let ours = crates_with_features(&["--package=sched-features", "--package=schedcli"]);

    let missing: Vec<_> = workspace.difference(&ours).collect();
    assert!(missing.is_empty(), "add to tests/features/Cargo.toml what needs these: {missing:#?}");
}
