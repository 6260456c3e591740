//! `import --compare`: compares the imported schedules with the job start times that cron or
//! systemd has logged.

use std::io::{self, BufRead, BufReader, Read as _};
use std::path::Path;

use sched_import::{Comparison, Context, JobComparison, LogComparer};
use sched_proto::show::{format_count, format_number};

use super::import;
use crate::args::{GlobalOptions, Import, SourceSystem};
use crate::error::CliError;
use crate::table::Table;
use crate::view::time::{ZONES, localize_instants, now};
use crate::{machine, output};

/// Maximum length of a log line, in bytes. A systemd journal entry has about one kilobyte.
const LINE_BYTES_MAX: u64 = 64 * 1024;

/// Prints how the job start times in a log differ from the times at which the imported tasks would
/// have started.
pub(super) fn compare_with_log(
    global: &GlobalOptions,
    args: &Import,
    log: &Path,
) -> Result<(), CliError> {
    let failed =
        |problem: String| CliError::Usage(format!("--compare: {}: {problem}", log.display()));
    let system = match args.system {
        SourceSystem::Crontab => "cron",
        SourceSystem::Systemd => "systemd",
        _ => return Err(CliError::usage("--compare: works only for crontab and systemd")),
    };

    let reader: Box<dyn BufRead> = match log.as_os_str() == "-" {
        true if args.paths.iter().any(|path| path == log) => {
            return Err(failed("standard input cannot have both the jobs and the log".to_owned()));
        }
        true => Box::new(BufReader::new(io::stdin())),
        false => Box::new(BufReader::new(
            std::fs::File::open(log).map_err(|error| failed(error.to_string()))?,
        )),
    };

    let jobs = import::read_jobs(args)?;
    let zone = args.tz.clone().map_or_else(import::system_zone_name, Ok)?;
    let context = Context { zones: &*ZONES, zone: &zone, now: now() };

    // Ignore a failure to get the host name, because the name is needed only if the log covers
    // several hosts.
    let host = machine::host_name(args).unwrap_or_default();
    let mut comparer = LogComparer::new(&jobs, &host, &context);
    read_log(reader, &mut comparer).map_err(|error| failed(error.to_string()))?;
    let comparison = comparer.finish().map_err(failed)?;

    output::print_data(global.output, &comparison, |comparison| {
        format_comparison(comparison, system, &zone)
    })
}

/// Feeds the lines of a log to the comparer. Overlong lines are cut.
fn read_log(mut log: impl BufRead, comparer: &mut LogComparer<'_>) -> io::Result<()> {
    let mut line = Vec::new();
    while log.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line)? > 0 {
        if line.last() != Some(&b'\n') {
            log.skip_until(b'\n')?;
        }
        comparer.read_line(&String::from_utf8_lossy(&line));
        line.clear();
    }
    Ok(())
}

fn format_comparison(comparison: &Comparison, system: &str, zone: &str) -> String {
    let sum = |count: fn(&JobComparison) -> usize| {
        comparison.jobs.iter().map(count).sum::<usize>() as u64
    };

    let mut text =
        localize_instants(&format!("From {} to {}:\n", comparison.from, comparison.until), zone);
    text += &format!("the same {}", format_count(sum(|job| job.same), "start"));
    text += &format!("; {system} missed {}", format_number(sum(|job| job.missed)));
    if comparison.reboots > 0 {
        let missed = format_number(sum(|job| job.missed_during_reboots));
        text += &format!(
            ", {missed} of them during {}",
            format_count(comparison.reboots as u64, "reboot")
        );
    }
    text += &match sum(|job| job.extra) {
        0 => "\n".to_owned(),
        extra => format!("; {system} made {} that sched would not\n", format_count(extra, "start")),
    };

    let differs = |job: &&JobComparison| job.missed + job.extra > 0;
    if comparison.jobs.iter().any(|job| differs(&job)) {
        let mut table =
            Table::new(&["TASK", "SAME", "MISSED", "IN REBOOTS", "ONLY THERE", "FIRST DIFFERENCE"]);
        for job in comparison.jobs.iter().filter(differs) {
            let counts = [job.same, job.missed, job.missed_during_reboots, job.extra]
                .map(|count| format_number(count as u64));
            let first = job.first_missed_at.iter().chain(&job.first_extra_at).min();
            let first = first.map(|at| localize_instants(at, zone));
            table.add_row(std::iter::once(job.name.clone()).chain(counts).chain(first));
        }
        text += &format!("\n{}", table.render());
    }

    if !comparison.not_imported.is_empty() {
        text += "\nLogged, but not imported:\n";
    }
    for (job, starts) in &comparison.not_imported {
        text += &format!("  {job}: {}\n", format_count(*starts as u64, "start"));
    }

    if comparison.lines_of_other_hosts > 0 {
        let lines = format_count(comparison.lines_of_other_hosts as u64, "line");
        text += &format!("\nLeft out: {lines} of other hosts than {}\n", comparison.host);
    }
    if comparison.lines_outside_month > 0 {
        let lines = format_count(comparison.lines_outside_month as u64, "line");
        text += &format!("\nLeft out: {lines} outside this period; at most a month is compared\n");
    }
    if comparison.lines_not_understood > 0 {
        text += &format!(
            "\nNot understood: {}\n",
            format_count(comparison.lines_not_understood as u64, "line")
        );
    }
    text
}
