//! Docker or Podman, started by the test, with an image that has only a shell.

use std::io::{Error, ErrorKind};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sched_tests::eventually;
use serde_json::Value;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::process::Command;

use crate::sandbox::{PROGRAMS, Sandbox};
use crate::support::{is_installed, run};

/// Podman gives images that are imported the default tag, whatever it is told.
pub(crate) const IMAGE: &str = "sched-job";

const START_LIMIT: Duration = Duration::from_secs(60);
const COMMAND_LIMIT: Duration = Duration::from_secs(60);

/// An engine, with its data in a folder that is deleted after it has ended.
pub(crate) struct Engine {
    _sandbox: Sandbox,
    /// Where it listens.
    pub(crate) socket: PathBuf,
    folder: TempDir,
}

/// What is different between the engines.
struct Kind {
    programs: &'static [&'static str],
    /// Starts it with its data in the folder `$1`.
    script: &'static str,
}

const DOCKER: Kind = Kind {
    programs: &["dockerd", "iptables"],
    script: r#"exec dockerd --log-level warn --host "unix://$1/engine.sock" --data-root "$1/data" \
        --exec-root "$1/exec" --pidfile "$1/pid""#,
};

/// Its runtime refuses cgroups of both versions side by side, so the mount of version 2 is removed
/// from its namespace.
const PODMAN: Kind = Kind {
    programs: &["podman"],
    script: "umount /sys/fs/cgroup/unified 2>/dev/null || true
        exec podman --root \"$1/data\" --runroot \"$1/run\" --tmpdir \"$1/tmp\" \
            --cgroup-manager cgroupfs --events-backend file \\
        system service --time 0 \"unix://$1/engine.sock\"",
};

impl Engine {
    /// Starts `docker` or `podman`. The inner error says what the machine lacks.
    pub(crate) async fn start(name: &str) -> Result<Result<Self, String>> {
        let kind = if name == "docker" { DOCKER } else { PODMAN };
        if !rustix::process::getuid().is_root() {
            return Ok(Err("only root can start a container engine".to_owned()));
        }
        for program in PROGRAMS.iter().chain(kind.programs).chain(&["busybox", "tar"]) {
            if !is_installed(program).await {
                let advice = "scripts/setup.sh prove installs it for root";
                return Ok(Err(format!("{program} is missing ({advice})")));
            }
        }
        let folder = tempfile::Builder::new().prefix("sched-engine-").tempdir()?;
        let socket = folder.path().join("engine.sock");
        let answers = eventually("the engine answers", START_LIMIT, async || {
            send_request(&socket, "GET /version", &[]).await.map(drop)
        });
        let root = folder.path().display().to_string();
        let log = folder.path().join("log");
        let mut sandbox = Sandbox::start(kind.script, &[&root], &log).await?;
        sandbox.wait_until_ready(answers, &log).await?;
        let engine = Self { _sandbox: sandbox, socket, folder };
        engine.import_image().await.with_context(|| format!("the image for {name}"))?;
        Ok(Ok(engine))
    }

    /// Returns the folder, for more sockets: their paths must be short.
    pub(crate) fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Returns the containers that there are, also those that have ended.
    pub(crate) async fn containers(&self) -> Result<Vec<Value>> {
        let list = send_request(&self.socket, "GET /containers/json?all=1", &[]).await?;
        serde_json::from_slice(&list).context("a list of containers")
    }

    async fn import_image(&self) -> Result<()> {
        let files = self.folder.path().join("image");
        std::fs::create_dir_all(files.join("bin"))?;
        let which = Command::new("sh").args(["-c", "command -v busybox"]).output().await?;
        let busybox = String::from_utf8(which.stdout)?;
        std::fs::copy(busybox.trim(), files.join("bin/busybox"))?;
        for program in ["sh", "sleep"] {
            symlink("busybox", files.join("bin").join(program))?;
        }
        let archive = self.folder.path().join("image.tar");
        let mut tar = Command::new("tar");
        tar.arg("-cf").arg(&archive).arg("-C").arg(&files).arg(".");
        run(tar, COMMAND_LIMIT).await?;
        let request = format!("POST /images/create?fromSrc=-&repo={IMAGE}");
        send_request(&self.socket, &request, &std::fs::read(&archive)?).await.map(drop)
    }
}

/// Sends a request, `METHOD PATH`, and returns the body of the answer. HTTP/1.0 has no chunks.
async fn send_request(socket: &Path, request: &str, body: &[u8]) -> Result<Vec<u8>> {
    let mut stream = UnixStream::connect(socket).await?;
    let length = body.len();
    let head = format!(
        "{request} HTTP/1.0\r\n\
         Host: engine\r\n\
         Content-Type: application/x-tar\r\n\
         Content-Length: {length}\r\n\
         \r\n"
    );
    stream.write_all(head.as_bytes()).await?;
    stream.write_all(body).await?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await?;
    let end = answer.windows(4).position(|part| part == b"\r\n\r\n");
    let end = end.ok_or_else(|| Error::from(ErrorKind::UnexpectedEof))?;
    let body = answer.split_off(end + 4);
    let head = String::from_utf8_lossy(&answer).into_owned();
    ensure!(head.contains(" 200 "), "{request}: {head}{}", String::from_utf8_lossy(&body));
    Ok(body)
}
