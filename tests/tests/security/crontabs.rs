//! Users write crontabs, and must not choose as whom an import runs them. `tests/import/owners.sh`
//! compares the rules with real crons.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, chown, lchown, symlink};
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use sched_tests::cli::{self, CliOutput};
use sched_tests::{Cluster, Plan, scenario};

use crate::{SCENARIO_TIMEOUT, is_root, words};

const NOBODY: u32 = 65_534;

/// Writes a file of the machine, whose `/` is a folder of the cluster.
fn write(cluster: &Cluster, path: &str, mode: u32, content: &[u8]) -> Result<PathBuf> {
    let path = cluster.file("machine").join(path);
    fs::create_dir_all(path.parent().context("a folder")?)?;
    fs::write(&path, content)?;
    fs::set_permissions(&path, fs::Permissions::from_mode(mode))?;
    Ok(path)
}

async fn run_on_machine(cluster: &Cluster, line: &str) -> Result<CliOutput> {
    let mut command = cluster.command_at(0, &words(line))?;
    command.env("SCHED_CRON_ROOT", cluster.file("machine"));
    cli::run(command, None).await
}

/// Returns the users of the tasks that an import plans.
async fn planned_users(cluster: &Cluster, arguments: &str) -> Result<Vec<String>> {
    let line = format!("import crontab --tz UTC -o json {arguments}");
    let tasks = run_on_machine(cluster, &line).await?.json()?;
    let user =
        |task: &serde_json::Value| task["action"]["user"].as_str().unwrap_or("none").to_owned();
    Ok(tasks.as_array().context("a list")?.iter().map(user).collect())
}

/// Returns a user as whom commands can run. A node that is not root can start them only as its own.
async fn allow_a_user(cluster: &Cluster) -> Result<String> {
    let own = String::from_utf8(std::process::Command::new("id").arg("-un").output()?.stdout)?;
    let user = if own.trim() == "root" { "daemon" } else { own.trim() };
    let allow = ["namespace", "set", "default", "--users", user];
    cluster.cli_ok(&allow).await.map(|_| user.to_owned())
}

#[test]
fn crontab_of_a_user_cannot_name_root() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        for folder in ["var/spool/cron", "var/spool/cron/tabs"] {
            let path =
                write(cluster, &format!("{folder}/nobody"), 0o600, b"@yearly root id -un\n")?;
            let users = planned_users(cluster, "--from cronie").await?;
            ensure!(users == ["nobody"], "{folder}: {users:?}");

            let as_system = format!("import crontab --from cronie --system {}", path.display());
            run_on_machine(cluster, &as_system).await?.expect_failure(2, &["of one user"])?;
            fs::remove_file(path)?;
        }
        Ok(())
    });
}

#[test]
fn crontab_with_a_wrong_owner_or_mode_is_skipped_in_every_dialect() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        write(cluster, "etc/cron.d/good", 0o644, b"@yearly daemon true\n")?;
        write(cluster, "etc/cron.d/writable", 0o666, b"@yearly root true\n")?;
        write(cluster, "var/spool/cron/crontabs/bin", 0o666, b"@yearly true\n")?;
        // Others could replace this file after the check.
        let linked = write(cluster, "srv/app/cron", 0o644, b"@yearly root true\n")?;
        fs::set_permissions(cluster.file("machine/srv/app"), fs::Permissions::from_mode(0o777))?;
        symlink(linked, cluster.file("machine/etc/cron.d/linked"))?;
        if is_root() {
            let of_system = write(cluster, "etc/cron.d/foreign", 0o644, b"@yearly root true\n")?;
            let of_root = write(cluster, "var/spool/cron/crontabs/root", 0o600, b"@yearly true\n")?;
            [of_system, of_root].iter().try_for_each(|path| chown(path, Some(NOBODY), None))?;
        }
        for (dialect, expected) in
            [("cronie", &["daemon"][..]), ("debian", &["daemon"]), ("busybox", &["bin"])]
        {
            let users = planned_users(cluster, &format!("--from {dialect}")).await?;
            ensure!(users == expected, "{dialect}: {users:?}");
        }
        Ok(())
    });
}

#[test]
fn crontab_of_an_unusual_name_runs_as_that_user_or_not_at_all() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        for (name, expected) in [
            ("ann@corp.example", &["ann@corp.example"][..]),
            ("macron", &["macron"]),
            ("anacrontab", &["anacrontab"]),
            ("0", &[]),
        ] {
            let path =
                write(cluster, &format!("copy/crontabs/{name}"), 0o600, b"1 1 1 1 * id -un\n")?;
            let users =
                planned_users(cluster, &format!("--from debian {}", path.display())).await?;
            ensure!(users == expected, "{name}: {users:?}");
        }
        Ok(())
    });
}

#[test]
fn crontab_of_one_user_keeps_no_other_from_being_imported() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let growing: String = (0..900).map(|n| format!("V{n}=x\n@yearly true\n")).collect();
        write(cluster, "var/spool/cron/daemon", 0o600, b"@yearly true\n")?;
        write(cluster, "var/spool/cron/nobody", 0o600, b"# \0\n@yearly true\n")?;
        write(cluster, "var/spool/cron/bin", 0o600, &b"# long\n".repeat(3_000_000))?;
        write(cluster, "var/spool/cron/sys", 0o600, growing.as_bytes())?;

        let plan = run_on_machine(cluster, "import crontab --from cronie --tz UTC").await?;
        let plan = plan.expect_success()?;
        for part in ["daemon~true", "has a zero byte", "too large", "too many variables"] {
            ensure!(plan.contains(part), "{plan}");
        }
        Ok(())
    });
}

#[test]
fn files_in_the_home_of_a_user_choose_no_other_user_and_show_no_other_file() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let timer = &b"[Timer]\nOnCalendar=yearly\n"[..];
        let service = &b"[Service]\nExecStart=/bin/id\n"[..];
        let private = write(cluster, "private.conf", 0o600, b"[Service]\nEnvironment=A=canary\n")?;
        write(cluster, "home/bob/.config/systemd/user/b.timer", 0o644, timer)?;
        write(cluster, "home/bob/.config/systemd/user/b.service", 0o644, service)?;
        let for_all = &b"[Service]\nExecStartPre=/bin/echo by-ann\n"[..];
        let mut files = Vec::new();
        for (path, content) in [
            ("notes/a.timer", timer),
            ("notes/a.service", service),
            (".config/systemd/user/a.timer", timer),
            (".config/systemd/user/a.service", service),
            (".config/systemd/user/a.service.d/empty.conf", b""),
            (".config/systemd/user/lib/systemd/user/service.d/all.conf", for_all),
            ("lib/systemd/user/service.d/all.conf", for_all),
            ("cron.d/job", b"@yearly root id\n"),
        ] {
            files.push(write(cluster, &format!("home/ann/{path}"), 0o644, content)?);
        }
        for number in 0..=10_000 {
            write(cluster, &format!("home/eve/.config/systemd/user/{number}.conf"), 0o644, b"")?;
        }
        let ann = cluster.file("machine/home/ann");
        symlink(private, ann.join(".config/systemd/user/a.service.d/link.conf"))?;
        symlink(ann.join("cron.d"), ann.join("crontab.txt"))?;
        let spool =
            write(cluster, "var/spool/cron/crontabs/root", 0o600, b"@yearly echo canary\n")?;
        symlink(spool.parent().context("a folder")?, ann.join("cron"))?;

        let check = async |arguments: &str, part: &str| {
            let arguments = arguments.replace("UNITS", ".config/systemd/user");
            let arguments =
                arguments.replace("HOME", &cluster.file("machine/home").to_string_lossy());
            let said =
                run_on_machine(cluster, &format!("import {arguments} --tz UTC -o json")).await?;
            let is_leaked = |part: &&str| said.stdout.contains(part);
            ensure!(!["\"root\"", "canary", "by-ann"].iter().any(is_leaked), "{said}");
            ensure!(said.to_string().contains(part), "{said}");
            Ok(())
        };
        // At first the files are a copy, in which all have one owner.
        check("systemd HOME/ann/UNITS HOME/bob/UNITS HOME/eve/UNITS", "b~bob").await?;
        for _ in 0..2 {
            check("systemd HOME", "no job").await?;
            check("systemd HOME/ann/notes", "--user").await?;
            check("systemd HOME/ann/UNITS --system", "user").await?;
            check("systemd HOME/ann/UNITS --user ann", "may be private").await?;
            check("crontab HOME/ann/crontab.txt --from debian", "--user").await?;
            check("crontab HOME/ann/cron --from debian --user ann", "may be private").await?;
            if is_root() {
                (files.iter().chain([&ann]))
                    .try_for_each(|path| lchown(path, Some(NOBODY), None))?;
            }
        }
        Ok(())
    });
}

#[test]
fn invalid_crontab_of_a_user_keeps_its_tasks_and_stops_no_pruning() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let user = allow_a_user(cluster).await?;
        for (of_user, program) in
            [("@yearly kept\n", "first"), ("\0", "second"), ("0 25 * * * typo\n", "third")]
        {
            write(cluster, &format!("var/spool/cron/{user}"), 0o600, of_user.as_bytes())?;
            write(
                cluster,
                "etc/cron.d/app",
                0o644,
                format!("@yearly {user} {program}\n").as_bytes(),
            )?;
            let line = "import crontab --from cronie --tz UTC --apply --prune";
            run_on_machine(cluster, line).await?.expect_success()?;
            let tasks = cluster.json(&["export"]).await?;
            let has_both = ["~kept", program].iter().all(|part| tasks.to_string().contains(part));
            ensure!(has_both && tasks.as_array().map(Vec::len) == Some(2), "{tasks}");
        }
        Ok(())
    });
}
