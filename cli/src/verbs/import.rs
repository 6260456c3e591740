//! `import`: converts the jobs of other schedulers to tasks.
//!
//! `sched_import` translates the files into a *plan*: a list of the other scheduler's jobs, each
//! with its task or with the reason why it gets none. In the plan, "there" is the other scheduler
//! and "here" is this one. [`show_plan`] only prints it, and needs no cluster. [`apply()`] also
//! sends the tasks.

use std::collections::BTreeSet;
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

/// Reason for skipping a job that a package has installed. The plan lists all such jobs in one
/// line.
const OF_PACKAGE: &str = "stay with their packages, unless you name their files";

/// Prints what an import would do. If the output format is JSON or YAML, prints the task documents
/// instead.
pub(super) fn show_plan(global: &GlobalOptions, args: &Import) -> Result<(), CliError> {
    let jobs = read_jobs(args)?;
    warn_of_differences(global, &jobs);

    output::print_data(global.output, &to_documents(&jobs), |tasks| {
        let next_steps = format!(
            "\n\
             Nothing has changed. --apply creates or updates {} tasks, and the originals keep \
             running; -o yaml writes them.\n",
            tasks.len()
        );
        format_plan(&jobs) + &allowed_users_advice(&jobs, global.namespace()) + &next_steps
    })
}

/// Shows the plan, and creates or updates the tasks, as `enqueue -f` does with the same documents.
/// Without `--apply`, it is a dry run.
pub(super) async fn apply(cluster: &CommandContext, args: &Import) -> Result<(), CliError> {
    let jobs = read_jobs(args)?;
    warn_of_differences(&cluster.global, &jobs);
    if cluster.is_human_readable() {
        let plan = format_plan(&jobs);
        let advice = allowed_users_advice(&jobs, cluster.global.namespace());
        let text = format!("{plan}{advice}\n");
        output::print_text(&output::escape_controls(&text))?;
    }

    let documents = to_documents(&jobs);
    if documents.is_empty() {
        return Err(CliError::Failed("no job can be imported".to_owned()));
    }
    if args.prune
        && let Some(job) = jobs.iter().find(|job| job.is_invalid && spool_user(job).is_none())
    {
        return Err(CliError::Usage(format!(
            "--prune: {} is invalid, so its task could be dequeued by mistake; correct or delete \
             it. Nothing has changed",
            job.source
        )));
    }
    for document in &documents {
        check_stored_task(cluster, args.system, document).await?;
    }

    let options = apply_options(args, &jobs);
    let folder = super::current_folder()?;
    apply::apply_documents(cluster, &folder, "import".to_owned(), &documents, &options).await
}

/// Checks that the import may overwrite the task that has the name of `document`, if there is one.
/// Warns about the values that this task would lose.
async fn check_stored_task(
    cluster: &CommandContext,
    system: SourceSystem,
    document: &Document,
) -> Result<(), CliError> {
    let name = document.text(name::NAME).unwrap_or_default();
    let namespace = document.text(name::NAMESPACE).unwrap_or(cluster.global.namespace());
    let task = cluster.find_task(&TaskRef::parse(name, namespace)).await?;
    let Some(stored) = task.as_ref().and_then(decode_task_spec) else {
        return Ok(());
    };

    // A cron job, a timer and a task that someone has written can all be called `backup`.
    let is_from_same_system = stored.labels.get(IMPORT_LABEL) == Some(&value_name(system));
    if !is_from_same_system && system != SourceSystem::Kubernetes {
        return Err(CliError::Failed(format!(
            "task {name} is not from this import; rename it, or use -n. Nothing has changed"
        )));
    }

    warn_of_overwritten_fields(name, &stored, document);
    Ok(())
}

/// Returns the options for applying the imported tasks, including the tasks that `--prune` keeps.
fn apply_options(args: &Import, jobs: &[ImportedJob]) -> apply::ApplyOptions {
    // Some jobs still exist in the old system but are skipped by this import, such as suspended
    // jobs. If an earlier import created a task for such a job, do not prune that task: people
    // often suspend the old job after moving it to this scheduler.
    let spared = jobs.iter().filter(|job| job.task.is_none()).map(|job| job.name.clone()).collect();

    let mut prune = None;
    let mut spared_prefixes = BTreeSet::new();
    if args.prune {
        prune = Some(PruneSelector::Label(IMPORT_LABEL.to_owned(), value_name(args.system)));

        // Keep all tasks of a user whose crontab is invalid.
        for job in jobs.iter().filter(|job| job.is_invalid) {
            if let Some(user) = args.user.as_deref().or(spool_user(job)) {
                spared_prefixes.insert(format!("{user}~"));
            }
        }
    }

    apply::ApplyOptions {
        dry_run: !args.apply,
        prune,
        spared,
        spared_prefixes,
        spares_paused: true,
        ..Default::default()
    }
}

/// Names the fields of a stored task that lose their values, because an operator may have set them
/// since the last import.
fn warn_of_overwritten_fields(task: &str, stored: &TaskSpec, imported: &Document) {
    let mut lost_fields = Vec::new();
    for difference in FieldDifference::between(&Document::from_spec(stored), imported) {
        // A field without a stored value loses nothing.
        if !difference.from.is_empty() && difference.field != name::NAMESPACE {
            lost_fields.push(difference.field);
        }
    }

    let fields = lost_fields.join(", ");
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
    let users: Vec<&str> = users.into_iter().collect();
    let users = shell_quote(&users.join(","));
    format!(
        "\n\
         The users of these jobs need two permissions. Both replace the list, so add the users \
         that are allowed already:\n  schedcli namespace set {namespace} --users {users}   (by \
         an admin)\n  sudo schedworker setup --allow-users {users}   (on each machine; \
         `schednode setup` on a node)\n"
    )
}

/// Returns the documents of the jobs that become tasks. If several tasks have the same name, only
/// the first gets a document.
fn to_documents(jobs: &[ImportedJob]) -> Vec<Document> {
    let mut names = BTreeSet::new();
    let mut documents = Vec::new();
    for task in jobs.iter().filter_map(|job| job.task.as_ref()) {
        let is_new_name = names.insert((&task.namespace, &task.name));
        if is_new_name {
            documents.push(Document::from_spec(task));
        }
    }
    documents
}

/// Reads the jobs of the other scheduler. A job that is skipped stays in the list, without a task.
fn read_jobs(args: &Import) -> Result<Vec<ImportedJob>, CliError> {
    let dialect = select_dialect(args)?;
    let action_kind = select_action_kind(args)?;
    let files = sources::read(args, dialect)?;
    let zone = select_zone(args)?;

    let context = Context { zones: &*ZONES, zone: &zone, now: now() };
    let imported = match args.system {
        SourceSystem::Crontab => sched_import::import_crontabs(&files, dialect, &context),
        SourceSystem::Systemd => sched_import::import_systemd(&files, &context),
        SourceSystem::Kubernetes => sched_import::import_kubernetes(&files, action_kind, &context),
    };
    let mut jobs = imported.map_err(CliError::Usage)?;

    for job in &mut jobs {
        skip_if_document_is_invalid(job);
    }
    let imports_this_machine = args.paths.is_empty();
    if imports_this_machine {
        for job in &mut jobs {
            leave_alone_if_needed(job);
        }
    }

    if jobs.is_empty() {
        let message = format!("no job of {} in {} files", value_name(args.system), files.len());
        return Err(CliError::Usage(message));
    }

    for task in jobs.iter_mut().filter_map(|job| job.task.as_mut()) {
        for (key, value) in &args.require {
            task.policy.add("require", &format!("{key}={value}"))?;
        }
    }
    Ok(jobs)
}

/// Returns the cron implementation that `--from` names, or else the one on this machine.
fn select_dialect(args: &Import) -> Result<Dialect, CliError> {
    let is_crontab = args.system == SourceSystem::Crontab;
    match &args.from {
        Some(from) if is_crontab => from.parse().map_err(CliError::usage),
        Some(_) => Err(CliError::usage("--from: means something only for crontabs")),
        None if is_crontab => detect_cron_dialect(),
        None => Ok(Dialect::Debian),
    }
}

/// Returns the kind of action that `--as` selects for the CronJobs of Kubernetes.
fn select_action_kind(args: &Import) -> Result<CronJobAction, CliError> {
    if args.carrier.is_some() && args.system != SourceSystem::Kubernetes {
        return Err(CliError::usage("--as: means something only for kubernetes"));
    }
    match args.carrier.as_deref() {
        Some("container") => Ok(CronJobAction::Container),
        _ => Ok(CronJobAction::KubernetesJob),
    }
}

/// Returns the name of the time zone in which the jobs run.
fn select_zone(args: &Import) -> Result<String, CliError> {
    if let Some(zone) = &args.tz {
        find_zone(zone)?;
        return Ok(zone.clone());
    }

    if args.system == SourceSystem::Kubernetes {
        Ok("UTC".to_owned())
    } else if args.paths.is_empty() {
        daemon_zone_name()
    } else {
        system_zone_name()
    }
}

/// Skips a job whose document is invalid. Tasks are sent as documents, so such a job would fail the
/// whole import.
fn skip_if_document_is_invalid(job: &mut ImportedJob) {
    let Some(task) = &job.task else { return };
    let document = Document::from_spec(task);
    let context = document_context(Path::new("/"), "default");
    if let Err(error) = document.to_task(&context) {
        job.skip(format!("its task would be refused: {error}"));
    }
}

/// Skips a job of this machine if a package manages it, or if its task would not do the same.
fn leave_alone_if_needed(job: &mut ImportedJob) {
    let path = job.source.split(':').next().unwrap_or_default();

    if crate::machine::is_of_package(path) {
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
        return Err(CliError::usage(
            "--from: systemd-cron reads the crontabs of this machine, and starts some jobs at \
             other times than any cron; see what it does with `systemctl list-timers`, or use \
             --from debian for what the lines mean to Debian's cron",
        ));
    }

    let release = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
    let distributions = release
        .lines()
        .filter_map(|line| line.strip_prefix("ID=").or(line.strip_prefix("ID_LIKE=")))
        .flat_map(|value| value.trim_matches('"').split(' '));
    for distribution in distributions {
        match distribution {
            "debian" | "ubuntu" => return Ok(Dialect::Debian),
            "alpine" => return Ok(Dialect::Busybox),
            "fedora" | "rhel" | "centos" | "suse" | "opensuse" | "arch" => {
                return Ok(Dialect::Cronie);
            }
            _ => {}
        }
    }

    Err(CliError::usage(
        "--from: which cron reads the crontabs? This system is unknown; expected debian, cronie \
         or busybox",
    ))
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
fn format_plan(jobs: &[ImportedJob]) -> String {
    let table = format_schedule_table(jobs);
    let common = common_differences(jobs);
    let once =
        if common.is_empty() { "" } else { "\nAs there, each occurrence starts at most once.\n" };
    let details: String =
        jobs.iter().filter(|job| job.task.is_some()).map(format_job_details).collect();
    let skipped = format_skipped_jobs(jobs);

    format!("{table}{once}{common}{details}{skipped}")
}

/// Formats one row for each task: its schedule, and its next times in both schedulers.
fn format_schedule_table(jobs: &[ImportedJob]) -> String {
    let mut table = Table::new(&["TASK", "SCHEDULE", "NEXT THERE", "NEXT HERE"]);
    let mut names = BTreeSet::new();
    for job in jobs {
        let Some(task) = &job.task else { continue };
        let is_new_name = names.insert((&task.namespace, &job.name));
        if !is_new_name {
            continue;
        }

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
        table.add_row([job.name.clone(), job.words.clone(), there, here]);
    }
    table.render()
}

/// Returns the differences that affect every job of the imported system. `tests/import/` checks
/// that there are no others.
fn common_differences(jobs: &[ImportedJob]) -> &'static str {
    let system = jobs.iter().find_map(|job| job.task.as_ref()?.labels.get(IMPORT_LABEL));
    match system.map(String::as_str) {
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
    }
}

/// Formats what the table does not show about a job: its action, a long schedule, and how its task
/// will differ. The text is empty if there is nothing to add.
fn format_job_details(job: &ImportedJob) -> String {
    let mut lines = Vec::new();
    if !job.action_words.is_empty() {
        lines.push(to_one_line(&job.action_words));
    }
    if job.words.chars().count() > SCHEDULE_CHARS_MAX {
        lines.push(format!("runs {}", to_one_line(&job.words)));
    }
    for difference in &job.differences {
        lines.push(to_one_line(difference));
    }
    if !job.left_out.is_empty() {
        let left_out = job.left_out.join("; ");
        lines.push(format!("not carried over: {}", to_one_line(&left_out)));
    }

    if lines.is_empty() {
        return String::new();
    }
    format!("\n{} ({})\n  {}\n", job.name, to_one_line(&job.source), lines.join("\n  "))
}

/// Lists the jobs that are not imported, with the reasons. The jobs of packages share one line.
fn format_skipped_jobs(jobs: &[ImportedJob]) -> String {
    let (package_jobs, other_jobs): (Vec<_>, Vec<_>) =
        jobs.iter().filter(|job| job.task.is_none()).partition(|job| job.left_out == [OF_PACKAGE]);

    let mut lines = Vec::new();
    for job in other_jobs {
        let line = format!("  {} ({}): {}", job.name, job.source, job.left_out.join("; "));
        lines.push(to_one_line(&line));
    }

    let files: BTreeSet<&str> =
        package_jobs.iter().filter_map(|job| job.source.split(':').next()).collect();
    if !files.is_empty() {
        let files: Vec<&str> = files.into_iter().collect();
        lines.push(format!("  {} jobs {OF_PACKAGE}: {}", package_jobs.len(), files.join(" ")));
    }

    if lines.is_empty() {
        return String::new();
    }
    format!("\nNot imported:\n{}\n", lines.join("\n"))
}

/// Escapes line breaks, so that the author of a job cannot forge lines of the plan.
fn to_one_line(text: &str) -> String {
    text.replace('\n', "\\n")
}

/// Formats a list of instants in a time zone. Only the first instant includes the year.
fn format_times(times: &[Timestamp], zone: &str) -> String {
    let mut texts = Vec::with_capacity(times.len());
    for (index, at) in times.iter().enumerate() {
        // Keep date and time, and drop the weekday and the zone.
        let full_text = format_in_zone(*at, zone);
        let date_and_time: Vec<&str> = full_text.split(' ').skip(1).take(2).collect();
        let text = date_and_time.join(" ");

        match text.split_once('-') {
            Some((_year, rest)) if index > 0 => texts.push(rest.to_owned()),
            _ => texts.push(text),
        }
    }
    texts.join(", ")
}
