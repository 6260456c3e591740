//! The container engine: that of this machine, or one started by the test.

use std::time::Duration;

use anyhow::Result;
use sched_tests::{binaries, eventually};
use tempfile::TempDir;
use tokio::process::Command;

use crate::sandbox::{Sandbox, build_debian_archive, is_debian_archive_available};
use crate::support::{is_installed, run};

/// Name of the test's image, different from the one that users have.
pub(crate) const IMAGE: &str = "sched-test:latest";
const BASE_IMAGE: &str = "sched-test-base:latest";

const START_LIMIT: Duration = Duration::from_secs(60);
const COMMAND_LIMIT: Duration = Duration::from_secs(60);
const BUILD_LIMIT: Duration = Duration::from_secs(600);

/// A container engine.
pub(crate) struct Engine {
    compose: (&'static str, &'static [&'static str]),
    own: Option<SandboxedEngine>,
}

/// An engine started by this test.
struct SandboxedEngine {
    sandbox: Sandbox,
    host: String,
    /// Removed after the engine has ended, because fields are dropped in this order.
    _folder: TempDir,
}

impl Engine {
    /// Returns the running engine, or starts one. The inner error says what the machine lacks.
    pub(crate) async fn find_or_start() -> Result<Result<Self, String>> {
        let Some(compose) = compose_program().await else {
            return Ok(Err("docker-compose is missing (scripts/setup.sh prove installs it for \
                           root)"
                .into()));
        };
        if !is_debian_archive_available().await? {
            return Ok(Err("no base image; creating one needs root and debootstrap".into()));
        }
        let mut version = Command::new("docker");
        version.args(["version", "--format", "{{.Server.Version}}"]);
        if run(version, COMMAND_LIMIT).await.is_ok() {
            return Ok(Ok(Self { compose, own: None }));
        }
        for program in ["docker", "dockerd", "setpriv", "unshare", "nsenter", "ip", "iptables"] {
            if !is_installed(program).await {
                return Ok(Err(format!(
                    "no container engine is running, and {program} is missing to start one"
                )));
            }
        }
        if !rustix::process::getuid().is_root() {
            return Ok(Err("no container engine is running, and only root can start one".into()));
        }
        Ok(Ok(Self { compose, own: Some(SandboxedEngine::start().await?) }))
    }

    /// Returns the compose command: a plugin of docker, or a separate program.
    pub(crate) fn compose(&self) -> (&'static str, &'static [&'static str]) {
        self.compose
    }

    /// Returns a command that uses this engine and can reach its published ports.
    pub(crate) fn command(&self, program: &str) -> Command {
        let Some(own) = &self.own else {
            return Command::new(program);
        };
        let mut command = Command::new("nsenter");
        command
            .args(["--net", "--target", &own.sandbox.pid().to_string(), "--", program])
            .env("DOCKER_HOST", &own.host);
        command
    }

    /// Builds the image with the user's script, this build's binaries and a locally made base
    /// image.
    pub(crate) async fn build_image(&self) -> Result<()> {
        for name in ["schednode", "schedcli"] {
            binaries::path(name)?;
        }
        let base = build_debian_archive().await?;
        let mut import = self.command("docker");
        import.arg("import").arg(&base).arg(BASE_IMAGE);
        run(import, COMMAND_LIMIT).await?;

        let script = binaries::repository().join("deploy/image.sh");
        let mut build = self.command(&script.display().to_string());
        build
            .env("IMAGE", IMAGE)
            .env("BASE", BASE_IMAGE)
            .env("BINARIES", "prebuilt")
            .env("TARGET_DIR", binaries::folder()?);
        run(build, BUILD_LIMIT).await.map(drop)
    }
}

impl SandboxedEngine {
    /// Starts the engine in a sandbox, because it creates bridges and firewall rules.
    async fn start() -> Result<Self> {
        let folder = tempfile::Builder::new().prefix("sched-engine-").tempdir()?;
        let root = folder.path().display().to_string();
        let host = format!("unix://{root}/docker.sock");
        let log = folder.path().join("log");
        let script = concat!(
            r#"exec dockerd --log-level warn --host "$1" "#,
            r#"--data-root="$2/data" --exec-root="$2/exec" --pidfile="$2/pid""#,
        );
        let mut sandbox = Sandbox::start(script, &[&host, &root], &log).await?;
        let answers = eventually("the engine answers", START_LIMIT, async || {
            let mut version = Command::new("docker");
            version.args(["--host", &host, "version"]);
            run(version, COMMAND_LIMIT).await.map(drop)
        });
        sandbox.wait_until_ready(answers, &log).await?;
        Ok(Self { sandbox, host, _folder: folder })
    }
}

async fn compose_program() -> Option<(&'static str, &'static [&'static str])> {
    let mut plugin = Command::new("docker");
    plugin.args(["compose", "version"]);
    if run(plugin, COMMAND_LIMIT).await.is_ok() {
        return Some(("docker", &["compose"]));
    }
    is_installed("docker-compose").await.then_some(("docker-compose", &[]))
}
