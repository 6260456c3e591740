//! `import`: converts the jobs of other schedulers to tasks.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::Path;

use sched_core::Timestamp;
use sched_core::ids::TaskRef;
use sched_core::task::TaskSpec;
use sched_document::view::FieldDifference;
use sched_document::{Document, name};
use sched_import::{Context, CronJobAction, CrontabPlace, Dialect, IMPORT_LABEL, ImportedJob};
use sched_proto::show::{decode_task_spec, shell_quote};

use super::{CommandContext, apply, document_context, find_zone};
use crate::args::{GlobalOptions, Import, PruneSelector, SourceSystem, value_name};
use crate::error::CliError;
use crate::table::Table;
use crate::view::time::{ZONES, format_in_zone, now};
use crate::{output, sources};

/// Maximum width of a schedule description in the table. A longer description is repeated in full
/// below the table.
const SCHEDULE_CHARS_MAX: usize = 60;

/// Why the job of a package is not imported. The plan lists all of them in one line.
const OF_PACKAGE: &str = "stay with their packages, unless you name their files";

/// Prints what an import would do. If the output format is JSON or YAML, prints the task documents
/// instead.
pub(super) fn show_plan(global: &GlobalOptions, args: &Import) -> Result<(), CliError> {
    let jobs = read_jobs(args)?;
    warn_of_differences(global, &jobs);
    let take_over = if jobs.iter().any(|job| job.origin.is_some()) {
        "--take-over moves the active jobs of this machine, and switches their originals off.\n"
    } else {
        ""
    };
    output::print_data(global.output, &to_documents(&jobs), |tasks| {
        let also = format!(
            "\n\
             Nothing has changed. --apply creates or updates {} tasks, and the originals keep \
             running; -o yaml writes them.\n\
             {take_over}",
            tasks.len()
        );
        format_plan(&jobs) + &allowed_users_advice(&jobs, global.namespace()) + &also
    })
}

/// Shows the plan, and creates or updates the tasks, as `enqueue -f` does with the same documents.
/// Without `--apply`, it is a dry run.
pub(super) async fn apply(cluster: &CommandContext, args: &Import) -> Result<(), CliError> {
    let jobs = read_jobs(args)?;
    warn_of_differences(&cluster.global, &jobs);
    if cluster.is_human_readable() {
        let plan = format_plan(&jobs) + &allowed_users_advice(&jobs, cluster.global.namespace());
        output::print_text(&output::escape_controls(&format!("{plan}\n")))?;
    }
    let documents = to_documents(&jobs);
    if documents.is_empty() {
        return Err(CliError::Failed("no job can be imported".to_owned()));
    }
    let invalid = jobs.iter().filter(|job| args.prune && job.is_invalid);
    if let Some(job) = invalid.clone().find(|job| spool_user(job).is_none()) {
        return Err(CliError::Usage(format!(
            "--prune: {} is invalid, so its task could be dequeued by mistake; correct or delete \
             it. Nothing has changed",
            job.source
        )));
    }
    for document in &documents {
        let name = document.text(name::NAME).unwrap_or_default();
        let task = TaskRef::parse(
            name,
            document.text(name::NAMESPACE).unwrap_or(cluster.global.namespace()),
        );
        let Some(stored) = cluster.find_task(&task).await?.as_ref().and_then(decode_task_spec)
        else {
            continue;
        };
        // A cron job, a timer and a task that someone has written can all be called `backup`.
        if stored.labels.get(IMPORT_LABEL) != Some(&value_name(args.system))
            && args.system != SourceSystem::Kubernetes
        {
            return Err(CliError::Failed(format!(
                "task {name} is not from this import; rename it, or use -n. Nothing has changed"
            )));
        }
        warn_of_overwritten_fields(name, &stored, document);
    }
    let without_task = jobs.iter().filter(|job| job.task.is_none());
    let changes = apply::ApplyOptions {
        dry_run: !args.apply,
        // Some jobs still exist in the old system but are skipped by this import, such as suspended
        // jobs. If an earlier import created a task for such a job, do not prune that task: people
        // often suspend the old job after moving it to this scheduler.
        spared: without_task.map(|job| job.name.clone()).collect(),
        spared_prefixes: invalid
            .filter_map(|job| Some(format!("{}~", args.user.as_deref().or(spool_user(job))?)))
            .collect(),
        prune: args
            .prune
            .then(|| PruneSelector::Label(IMPORT_LABEL.to_owned(), value_name(args.system))),
        spares_paused: true,
        wait: false,
    };
    apply::apply_documents(
        cluster,
        &super::current_folder()?,
        "import".to_owned(),
        &documents,
        &changes,
    )
    .await
}

/// Names the fields of a stored task that lose their values, because an operator may have set them
/// since the last import.
pub(super) fn warn_of_overwritten_fields(task: &str, stored: &TaskSpec, imported: &Document) {
    let lost = FieldDifference::between(&Document::from_spec(stored), imported).into_iter();
    // A field without a stored value loses nothing, except `like_cron`. An operator removes that
    // flag so that every non-zero exit code fails the run. The import sets it again, which hides
    // failures without output.
    let lost = lost.filter(|one| {
        (!one.from.is_empty() || one.field == name::ACTION_LIKE_CRON)
            && one.field != name::NAMESPACE
    });
    let fields = lost.map(|one| one.field).collect::<Vec<_>>().join(", ");
    if !fields.is_empty() {
        output::print_warning(&format!(
            "{task}: the import overwrites or removes {fields}; `schedcli revisions` keeps the \
             old values"
        ));
    }
}

/// If the job comes from a personal crontab, returns the user who owns that crontab. Callers use
/// this so that a mistake in one user's crontab does not stop the import for other users.
fn spool_user(job: &ImportedJob) -> Option<&str> {
    match CrontabPlace::of(&job.source) {
        // Strip the `:LINE` suffix that `job.source` may have.
        CrontabPlace::Spool(name) => name.split(':').next(),
        _ => None,
    }
}

/// Writes the plan to standard error if the output is JSON or YAML, so that the user still sees
/// which jobs will behave differently.
fn warn_of_differences(global: &GlobalOptions, jobs: &[ImportedJob]) {
    let differs = |job: &ImportedJob| !job.differences.is_empty() || !job.left_out.is_empty();
    if !global.output.is_human_readable() && jobs.iter().any(differs) {
        output::print_message(format_plan(jobs).trim_end());
    }
}

/// Imported commands may have to run as specific users, but a new cluster allows no users by
/// default. Returns advice on how to allow these users.
fn allowed_users_advice(jobs: &[ImportedJob], namespace: &str) -> String {
    let documents = to_documents(jobs);
    let users: BTreeSet<&str> =
        documents.iter().filter_map(|task| task.text(name::ACTION_USER)).collect();
    if users.is_empty() {
        return String::new();
    }
    let namespace = shell_quote(namespace);
    let users = shell_quote(&Vec::from_iter(users).join(","));
    format!(
        "\n\
         The users of these jobs need two permissions. Both replace the list, so add the users \
         that are allowed already:\n  schedcli namespace set {namespace} --users {users}   (by \
         an admin)\n  sudo schedworker setup --allow-users {users}   (on each machine; \
         `schednode setup` on a node)\n"
    )
}

/// Returns the documents of the jobs that become tasks.
fn to_documents(jobs: &[ImportedJob]) -> Vec<Document> {
    let mut names = BTreeSet::new();
    jobs.iter()
        .filter_map(|job| job.task.as_ref())
        .filter(|task| names.insert((&task.namespace, &task.name)))
        .map(Document::from_spec)
        .collect()
}

pub(super) fn read_jobs(args: &Import) -> Result<Vec<ImportedJob>, CliError> {
    let dialect = match &args.from {
        Some(_) if args.system != SourceSystem::Crontab => {
            return Err(CliError::usage("--from: means something only for crontabs"));
        }
        Some(from) => from.parse().map_err(CliError::usage)?,
        None if args.system == SourceSystem::Crontab => detect_cron_dialect()?,
        None => Dialect::Debian,
    };
    if args.carrier.is_some() && args.system != SourceSystem::Kubernetes {
        return Err(CliError::usage("--as: means something only for kubernetes"));
    }
    let carrier = if args.carrier.as_deref() == Some("container") {
        CronJobAction::Container
    } else {
        CronJobAction::ImportedJob
    };
    let files = sources::read(args, dialect)?;
    let zone = match &args.tz {
        Some(zone) => find_zone(zone).map(|_| zone.clone())?,
        None if args.system == SourceSystem::Kubernetes => "UTC".to_owned(),
        None if args.take_over || args.paths.is_empty() => daemon_zone_name()?,
        None => system_zone_name()?,
    };
    let context = Context { zones: &*ZONES, zone: &zone, now: now() };
    let imported = match args.system {
        SourceSystem::Crontab => sched_import::import_crontabs(&files, dialect, &context),
        SourceSystem::Systemd => sched_import::import_systemd(&files, &context),
        SourceSystem::Kubernetes => sched_import::import_kubernetes(&files, carrier, &context),
    };
    let mut jobs = imported.map_err(CliError::Usage)?;
    sched_import::skip_taken_over_timers(&mut jobs, &files);
    // Tasks are sent as documents. Skip a job whose document is invalid, so that it does not fail
    // the whole import.
    for job in &mut jobs {
        let read =
            |task| Document::from_spec(task).to_task(&document_context(Path::new("/"), "default"));
        if let Some(Err(problem)) = job.task.as_ref().map(read) {
            job.skip(format!("its task would be refused: {problem}"));
        }
    }
    if args.take_over || args.paths.is_empty() && args.compare.is_none() {
        for job in jobs.iter_mut() {
            leave_alone_if_needed(job, args);
        }
    }
    if jobs.is_empty() && !args.take_over {
        let what = format!("no job of {} in {} files", value_name(args.system), files.len());
        return Err(CliError::Usage(what));
    }
    for task in jobs.iter_mut().filter_map(|job| job.task.as_mut()) {
        for (key, value) in &args.require {
            task.policy.add("require", &format!("{key}={value}"))?;
        }
    }
    Ok(jobs)
}

/// Skips a job of this machine if a package manages it, or if its task would not do the same.
fn leave_alone_if_needed(job: &mut ImportedJob, args: &Import) {
    let path = job.source.split(':').next().unwrap_or_default();
    let is_named = args
        .paths
        .iter()
        .any(|named| named.canonicalize().ok() == Path::new(path).canonicalize().ok());
    if !is_named && crate::machine::is_of_package(path) {
        job.skip(OF_PACKAGE.to_owned());
    } else if job.task.is_some() && job.may_be_idle {
        job.skip(format!("stays there: {}", job.differences.join("; ")));
    } else if job.task.is_some() && !job.left_out.is_empty() {
        let lost = job.left_out.join("; ");
        let advice =
            if lost.contains("OnBootSec") { "; a timer with only OnCalendar can move" } else { "" };
        job.skip(format!("stays there, because a task would lose {lost}{advice}"));
    }
}

/// The program with which systemd-cron turns crontabs into timers.
const SYSTEMD_CRON_GENERATOR: &str = "/usr/lib/systemd/system-generators/systemd-crontab-generator";

/// Infers this machine's cron implementation from the name of its distribution.
fn detect_cron_dialect() -> Result<Dialect, CliError> {
    if Path::new(SYSTEMD_CRON_GENERATOR).exists() {
        let what = "--from: systemd-cron reads the crontabs of this machine, and starts some \
                    jobs at other times than any cron; see what it does with `systemctl \
                    list-timers`, or use --from debian for what the lines mean to Debian's cron";
        return Err(CliError::usage(what));
    }
    let release = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
    let lines = release
        .lines()
        .filter_map(|line| line.strip_prefix("ID=").or(line.strip_prefix("ID_LIKE=")));
    for word in lines.flat_map(|line| line.trim_matches('"').split(' ')) {
        match word {
            "debian" | "ubuntu" => return Ok(Dialect::Debian),
            "alpine" => return Ok(Dialect::Busybox),
            "fedora" | "rhel" | "centos" | "suse" | "opensuse" | "arch" => {
                return Ok(Dialect::Cronie);
            }
            _ => {}
        }
    }
    let what = "--from: which cron reads the crontabs? This system is unknown; expected debian, \
                cronie or busybox";
    Err(CliError::usage(what))
}

/// Returns the name of the time zone in the `TZ` variable, or else this machine's time zone. Fails
/// if the zone has no known name, because a wrong guess would shift the jobs by hours.
pub(super) fn system_zone_name() -> Result<String, CliError> {
    let is_set = std::env::var_os("TZ").is_some() || Path::new("/etc/localtime").exists();
    match jiff::tz::TimeZone::system().iana_name() {
        None if is_set => Err(CliError::usage(
            "--tz: the time zone of this machine has no known name; give one, for example \
             Europe/Zurich",
        )),
        None | Some("Etc/UTC") => Ok("UTC".to_owned()),
        Some(name) => Ok(name.to_owned()),
    }
}

/// Returns the time zone that cron and systemd use on this machine. Fails if `TZ` names a different
/// zone. That can happen because `sudo` passes `TZ` on to this command, while cron and systemd
/// never see it.
fn daemon_zone_name() -> Result<String, CliError> {
    let zone = system_zone_name()?;
    let localtime = crate::machine::resolve("etc/localtime");
    let may_differ = std::env::var_os("TZ").is_some() && localtime.exists();
    let file = std::fs::read_link(&localtime).unwrap_or(localtime);
    if may_differ && !file.ends_with(&zone) {
        return Err(CliError::Usage(format!(
            "--tz: TZ is {zone}, but this machine uses {}; give the zone in which the jobs run",
            file.display()
        )));
    }
    Ok(zone)
}

/// Formats the import plan as human-readable text.
pub(super) fn format_plan(jobs: &[ImportedJob]) -> String {
    let mut table = Table::new(&["TASK", "SCHEDULE", "NEXT THERE", "NEXT HERE"]);
    let mut details = String::new();
    let mut names = BTreeSet::new();
    for job in jobs {
        let Some(task) = &job.task else { continue };
        let zone = task.time_zone().unwrap_or_default();
        let here = if job.here == job.there {
            "the same".to_owned()
        } else {
            format_times(&job.here, zone)
        };
        let there = if job.there.is_empty() {
            "unknown".to_owned()
        } else {
            format_times(&job.there, zone)
        };
        if names.insert((&task.namespace, &job.name)) {
            table.add_row([job.name.clone(), job.words.clone(), there, here]);
        }
        let long =
            (job.words.chars().count() > SCHEDULE_CHARS_MAX).then(|| format!("runs {}", job.words));
        let left_out = (!job.left_out.is_empty())
            .then(|| format!("not carried over: {}", job.left_out.join("; ")));
        let action = Some(job.action_words.clone()).filter(|words| !words.is_empty());
        let lines: Vec<String> = action
            .into_iter()
            .chain(long)
            .chain(job.differences.clone())
            .chain(left_out)
            .map(|line| to_one_line(&line))
            .collect();
        if !lines.is_empty() {
            // Writing into a String cannot fail.
            let _ = write!(
                details,
                "\n{} ({})\n  {}\n",
                job.name,
                to_one_line(&job.source),
                lines.join("\n  ")
            );
        }
    }
    let (of_packages, without): (Vec<_>, Vec<_>) =
        jobs.iter().filter(|job| job.task.is_none()).partition(|job| job.left_out == [OF_PACKAGE]);
    let mut without: Vec<String> = without
        .iter()
        .map(|job| {
            to_one_line(&format!("  {} ({}): {}", job.name, job.source, job.left_out.join("; ")))
                + "\n"
        })
        .collect();
    let files: BTreeSet<_> =
        of_packages.iter().filter_map(|job| job.source.split(':').next()).collect();
    if !files.is_empty() {
        without.push(format!(
            "  {} jobs {OF_PACKAGE}: {}\n",
            of_packages.len(),
            Vec::from_iter(files).join(" ")
        ));
    }
    let head = if without.is_empty() { "" } else { "\nNot imported:\n" };
    // These differences affect every job of a system. `tests/import/` checks that there are no
    // others.
    let common = match jobs
        .iter()
        .find_map(|job| job.task.as_ref()?.labels.get(IMPORT_LABEL))
        .map(String::as_str)
    {
        Some("crontab") => {
            "As under cron, what a job prints is news: it is mailed, and your channels get it \
             once, unless MAILTO is empty.\n\
             An exit code without output is no failure, unless errors go to a log file or the \
             program cannot start.\n\
             Commands also get USER and SCHED_*.\n"
        }
        Some("systemd") => {
            "Each task starts its service through systemd, on the machine that has it. Services \
             get no TRIGGER_*.\n"
        }
        _ => "",
    };
    let once =
        if common.is_empty() { "" } else { "\nAs there, each occurrence starts at most once.\n" };
    format!("{}{once}{common}{details}{head}{}", table.render(), without.concat())
}

/// Escapes line breaks, so that the author of a job cannot forge lines of the plan.
fn to_one_line(text: &str) -> String {
    text.replace('\n', "\\n")
}

/// Formats a list of instants in a time zone. Only the first instant includes the year.
fn format_times(times: &[Timestamp], zone: &str) -> String {
    let clock = |(number, at): (usize, &Timestamp)| {
        // Keep date and time, and drop the weekday and the zone.
        let text =
            format_in_zone(*at, zone).split(' ').skip(1).take(2).collect::<Vec<_>>().join(" ");
        if number == 0 { text } else { text[5..].to_owned() }
    };
    times.iter().enumerate().map(clock).collect::<Vec<_>>().join(", ")
}
