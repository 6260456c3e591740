//! Users write crontabs, and must not choose as whom an import runs them. `tests/import/owners.sh` compares the rules with real crons.

use crate::{SCENARIO_TIMEOUT, is_root, words};
use anyhow::{Context, Result, ensure};
use sched_tests::cli::{self, CliOutput};
use sched_tests::{Cluster, Plan, scenario};
use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, lchown, symlink};
use std::path::PathBuf;

const NOBODY: u32 = 65_534;
const TAKE_OVER: &str = "import crontab --from cronie --tz UTC --require host=web1 --take-over";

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
    command.env("SCHED_IMPORT_ROOT", cluster.file("machine"));
    cli::run(command, None).await
}

/// Returns the users of the tasks that an import plans.
async fn planned_users(cluster: &Cluster, arguments: &str) -> Result<Vec<String>> {
    let line = format!("import crontab --tz UTC -o json {arguments}");
    let tasks = run_on_machine(cluster, &line).await?.json()?;
    let user = |task: &serde_json::Value| task["action"]["user"].as_str().unwrap_or("none").to_owned();
    Ok(tasks.as_array().context("a list")?.iter().map(user).collect())
}

fn machine_plan() -> Plan {
    Plan::nodes(1).with_arg("--labels=host=web1")
}

#[test]
fn crontab_of_a_user_cannot_name_root() {
    scenario(machine_plan(), SCENARIO_TIMEOUT, async |cluster| {
        for folder in ["var/spool/cron", "var/spool/cron/tabs"] {
            let path = write(cluster, &format!("{folder}/nobody"), 0o600, b"@yearly root id -un\n")?;
            let users = planned_users(cluster, "--from cronie").await?;
            ensure!(users == ["nobody"], "{folder}: {users:?}");
            for flag in ["--user-column", "--user=root"] {
                let said = run_on_machine(cluster, &format!("{TAKE_OVER} {} {flag}", path.display())).await?;
                said.expect_failure(2, &["cannot be used with"])?;
            }
            fs::remove_file(path)?;
        }
        Ok(())
    });
}

#[test]
fn crontab_with_a_wrong_owner_or_mode_is_skipped_in_every_dialect() {
    scenario(machine_plan(), SCENARIO_TIMEOUT, async |cluster| {
        write(cluster, "etc/cron.d/good", 0o644, b"@yearly daemon true\n")?;
        write(cluster, "etc/cron.d/writable", 0o666, b"@yearly root true\n")?;
        write(cluster, "var/spool/cron/crontabs/bin", 0o666, b"@yearly true\n")?;
        if is_root() {
            let of_system = write(cluster, "etc/cron.d/foreign", 0o644, b"@yearly root true\n")?;
            let of_root = write(cluster, "var/spool/cron/crontabs/root", 0o600, b"@yearly true\n")?;
            [of_system, of_root]
                .iter()
                .try_for_each(|path| chown(path, Some(NOBODY), None))?;
        }
        for (dialect, expected) in [
            ("cronie", &["daemon"][..]),
            ("debian", &["daemon"]),
            ("busybox", &["bin"]),
        ] {
            let users = planned_users(cluster, &format!("--from {dialect}")).await?;
            ensure!(users == expected, "{dialect}: {users:?}");
        }
        Ok(())
    });
}

#[test]
fn crontab_of_an_unusual_name_runs_as_that_user_or_not_at_all() {
    scenario(machine_plan(), SCENARIO_TIMEOUT, async |cluster| {
        for (name, expected) in [
            ("ann@corp.example", &["ann@corp.example"][..]),
            ("macron", &["macron"]),
            ("anacrontab", &["anacrontab"]),
            ("0", &[]),
        ] {
            let path = write(cluster, &format!("copy/crontabs/{name}"), 0o600, b"1 1 1 1 * id -un\n")?;
            let users = planned_users(cluster, &format!("--from debian {}", path.display())).await?;
            ensure!(users == expected, "{name}: {users:?}");
        }
        Ok(())
    });
}

#[test]
fn bytes_in_one_crontab_stop_neither_take_over_nor_undo() {
    scenario(machine_plan(), SCENARIO_TIMEOUT, async |cluster| {
        // A node that is not root can start commands only as its own user.
        let own = String::from_utf8(std::process::Command::new("id").arg("-un").output()?.stdout)?;
        let user = if own.trim() == "root" { "daemon" } else { own.trim() };
        cluster
            .cli_ok(&["namespace", "set", "default", "--users", user])
            .await?;
        let lines = &b"@yearly true  \n@monthly true\nA={param:X}\n@yearly false\nA=(hidden)\n@yearly id\n"[..];
        let crontab = write(cluster, &format!("var/spool/cron/{user}"), 0o600, lines)?;
        let mode = fs::metadata(&crontab)?.mode();
        write(cluster, "var/spool/cron/nobody", 0o600, b"# \0\n@yearly true\n")?;
        write(cluster, "var/spool/cron/bin", 0o600, &b"# long\n".repeat(3_000_000))?;

        let plan = run_on_machine(cluster, TAKE_OVER).await?.expect_success()?;
        ensure!(
            plan.contains("taken over") && plan.matches("has a zero byte").count() == 2,
            "{plan}"
        );
        let comment = &b"# caf\xe9\n"[..];
        fs::write(&crontab, [comment, &fs::read(&crontab)?].concat())?;
        run_on_machine(cluster, "import undo").await?.expect_success()?;
        ensure!(fs::read(&crontab)? == [comment, lines].concat() && fs::metadata(&crontab)?.mode() == mode);
        Ok(())
    });
}

#[test]
fn files_below_a_folder_of_a_user_choose_no_other_user_and_show_no_other_file() {
    scenario(machine_plan(), SCENARIO_TIMEOUT, async |cluster| {
        if !is_root() {
            return Ok(());
        }
        let (timer, service) = (
            &b"[Timer]\nOnCalendar=yearly\n"[..],
            &b"[Service]\nExecStart=/bin/id\n"[..],
        );
        let private = write(cluster, "private.conf", 0o600, b"[Service]\nEnvironment=A=canary\n")?;
        write(cluster, "home/bob/.config/systemd/user/b.timer", 0o644, timer)?;
        write(cluster, "home/bob/.config/systemd/user/b.service", 0o644, service)?;
        for (path, content) in [
            ("x/a.timer", timer),
            ("x/a.service", service),
            ("x/a.service.d/zero.conf", b"\0"),
            (
                "y/systemd/user/service.d/all.conf",
                b"[Service]\nExecStartPre=/bin/echo by-ann\n",
            ),
            ("cron.d/job", b"@yearly root id\n"),
        ] {
            chown(
                write(cluster, &format!("home/ann/{path}"), 0o644, content)?,
                Some(NOBODY),
                None,
            )?;
        }
        let ann = cluster.file("machine/home/ann");
        symlink(private, ann.join("x/a.service.d/link.conf"))?;
        symlink(ann.join("cron.d"), ann.join("crontab.txt"))?;
        let spool = write(cluster, "var/spool/cron/crontabs/root", 0o600, b"@yearly echo canary\n")?;
        symlink(spool.parent().context("a folder")?, ann.join("cron"))?;
        lchown(&ann, Some(NOBODY), None)?;

        for (arguments, user) in [
            ("systemd HOME", "b@bob"),
            ("systemd HOME/ann/x --user ann", "as ann"),
            ("crontab HOME/ann/crontab.txt --from debian", ""),
            ("crontab HOME/ann/cron --from debian --user ann", ""),
        ] {
            let arguments = arguments.replace("HOME", &cluster.file("machine/home").to_string_lossy());
            let said = run_on_machine(cluster, &format!("import {arguments} --tz UTC")).await?;
            ensure!(
                said.stdout.contains(user) && said.stderr.contains("not imported"),
                "{said}"
            );
            let tasks = run_on_machine(cluster, &format!("import {arguments} --tz UTC -o json"))
                .await?
                .stdout;
            ensure!(
                !["\"root\"", "canary", "by-ann"].iter().any(|part| tasks.contains(part)),
                "{tasks}"
            );
        }
        Ok(())
    });
}
