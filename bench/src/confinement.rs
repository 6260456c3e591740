//! Cost of the confinement that keeps a command away from keys and other processes.
//!
//! A supervisor sets up a command, with and without confinement, and ends before it starts the program. The difference is the cost.

use super::{Figure, Row};
use anyhow::Result;
use rustix::process::geteuid;
use sched_supervisor::{Confinement, PROGRAM, Rules, Ruleset, Spec, View, try_out};
use sched_tests::binaries;
use sched_tests::stats::Samples;
use std::time::Instant;

/// Starts of each kind.
const STARTS: usize = 300;

pub(super) fn rows() -> Result<Vec<Row>> {
    let program = binaries::path(PROGRAM)?;
    let folder = tempfile::tempdir_in(binaries::scratch()?)?;
    let top = folder.path().canonicalize()?;
    let (data, work) = (top.join("data"), top.join("data/folder"));
    std::fs::create_dir_all(&work)?;
    let view = View {
        covered: data,
        shown: work.clone(),
        in_user_namespace: !geteuid().is_root(),
        ..View::default()
    };
    let confinement = Confinement {
        view: Some(view),
        entry: None,
        rules: match Ruleset::separate() {
            Ok(_) => Rules::Separate,
            Err(_) => Rules::None,
        },
    };
    let spec = |confinement| Spec {
        argv: vec!["trial".to_owned()],
        dirs: vec![work.clone()],
        is_trial: true,
        confinement,
        ..Spec::default()
    };
    let (open, confined) = (spec(None), spec(Some(confinement)));
    if let Err(problem) = try_out(&program, &confined, None) {
        eprintln!("bench: the confinement of commands cannot be measured here: {problem}");
        return Ok(Vec::new());
    }
    let (mut without, mut with) = (Samples::default(), Samples::default());
    for _ in 0..STARTS {
        for (spec, samples) in [(&open, &mut without), (&confined, &mut with)] {
            let begin = Instant::now();
            try_out(&program, spec, None)?;
            samples.record(begin.elapsed());
        }
    }
    let (without, with) = (without.summary().p50_ms, with.summary().p50_ms);
    let figures = vec![
        Figure::new("added to a start", with - without, " ms").at_most(1.0),
        Figure::new("a start without", without, " ms"),
    ];
    let setting = format!("median of {STARTS} starts each, in turns");
    Ok(vec![Row::plain("confinement of a command", &setting, figures)])
}
