//! The supervisor of a container: it ends the container when the worker's lease or the time limit
//! expires.
//!
//! A container is not a child of the worker. It belongs to its engine, and continues when the
//! worker dies. The supervisor therefore outlives the worker too. The supervisor reads lease
//! renewals from the [`AttemptFile`], so a restarted worker can renew the lease by writing to that
//! file. Before the supervisor stops the container, it records the reason in that file.

use std::ffi::OsStr;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{ATTEMPT_FILE_POLL_INTERVAL, AttemptFile, Lease, StopReason, SupervisorCommand, clock};

/// Delay between tries to stop a container through its engine.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Timeout for a response from the container engine. For a stop request, the container's grace
/// period is added to it.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum size of a response: far more than the description of one container.
const RESPONSE_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Tells a supervisor which container to watch, and when to stop it. The supervisor gets it as an
/// argument in JSON, and the locked attempt file as its standard input.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ContainerSpec {
    /// Socket of the engine.
    pub engine: PathBuf,
    /// Id or name of the container.
    pub container: String,
    /// The time at which the time limit expires, measured since boot.
    pub until: Option<Duration>,
    /// Time between asking the container to end and killing it.
    pub grace: Duration,
    /// The attempt's lease. `None` if the container may run without contact to the leader.
    pub lease: Option<Lease>,
}

impl ContainerSpec {
    /// If the lease or the time limit requires stopping the container now, returns the reason and
    /// the grace period before the kill.
    fn due_stop_reason_and_grace(&self, now: Duration) -> Option<(StopReason, Duration)> {
        if let Some(lease) = self.lease
            && lease.terminate_at() <= now
        {
            let grace = lease.kill_at().saturating_sub(now);
            return Some((StopReason::Contact, grace));
        }
        if self.until.is_some_and(|until| until <= now) {
            return Some((StopReason::Limit, self.grace));
        }
        None
    }
}

/// Polls the attempt file until the worker reports with [`SupervisorCommand::Release`] that the
/// container has ended. If the lease or the time limit expires before that, or if the file is
/// deleted, stops the container and returns.
pub(crate) fn main(spec: &OsStr) -> io::Result<()> {
    let mut spec: ContainerSpec = serde_json::from_slice(spec.as_bytes())?;
    let file = AttemptFile::from(io::stdin().as_fd().try_clone_to_owned()?);

    while file.order() != Some(SupervisorCommand::Release) {
        let now = clock::time_since_boot();
        if let Some(since) = file.last_contact()
            && let Some(lease) = &mut spec.lease
        {
            lease.renew(since);
        }
        let is_abandoned = file.is_deleted();

        if let Some((reason, grace)) = spec.due_stop_reason_and_grace(now) {
            stop_container(&spec, &file, reason, grace);
            break;
        }
        // Stop the container if the attempt file is deleted. A worker always removes the container
        // before the file, so a deleted file means that someone deleted the worker's folder.
        if is_abandoned {
            stop_container(&spec, &file, StopReason::Cancelled, spec.grace);
            break;
        }

        thread::sleep(ATTEMPT_FILE_POLL_INTERVAL);
    }
    Ok(())
}

/// The state of a container, as its engine reports it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    /// Not started, as far as the engine knows.
    Created,
    Running,
    Ended,
}

/// Stops the container, and returns once it has exited. Keeps retrying if the engine does not
/// respond, because only the engine can stop the container.
fn stop_container(
    spec: &ContainerSpec,
    file: &AttemptFile,
    reason: StopReason,
    mut grace: Duration,
) {
    let path = format!("/containers/{}", spec.container);
    loop {
        match fetch_container_state(&spec.engine, &path) {
            Ok(State::Ended) => return,
            Ok(State::Running) => {
                // Store the reason before stopping the container. Otherwise the worker could see
                // the exit code and think that the container had exited by itself.
                let _ = file.set_stop_reason(reason);

                let stop_path = format!("{path}/stop?t={}", grace.as_secs());
                // Errors are ignored: the next poll shows whether the container has stopped.
                let _ = call_engine(&spec.engine, "POST", &stop_path, grace + RESPONSE_TIMEOUT);
                // Give the grace period only once. A repeated request kills the container at once.
                grace = Duration::ZERO;
            }
            Ok(State::Created) => {
                // The container has not started yet. Remove it, so that any start request still in
                // progress will fail.
                let remove_path = format!("{path}?force=1");
                let _ = call_engine(&spec.engine, "DELETE", &remove_path, RESPONSE_TIMEOUT);
            }
            // Give up, because the container engine does not respond and the worker is gone too.
            // The deletion of the attempt file shows that the worker is gone.
            Err(_) if file.is_deleted() => return,
            Err(_) => {}
        }

        thread::sleep(RETRY_INTERVAL);
    }
}

fn fetch_container_state(engine: &Path, path: &str) -> io::Result<State> {
    let inspect_path = format!("{path}/json");
    let (status, response) = call_engine(engine, "GET", &inspect_path, RESPONSE_TIMEOUT)?;

    match status {
        404 => Ok(State::Ended),
        200 => Ok(parse_state(&response)),
        _ => Err(io::Error::other(format!("status {status}"))),
    }
}

/// Extracts the state from a container's JSON description by a text search. User-supplied strings
/// in the JSON cannot cause a false match, because their quotes are escaped.
fn parse_state(description: &str) -> State {
    let state = description.split_once("\"State\":{").map_or("", |(_, state)| state);
    let status = state.split_once("\"Status\":\"").map_or("", |(_, status)| status);
    match status.split('"').next() {
        Some("created" | "configured" | "initialized") => State::Created,
        Some("exited" | "stopped" | "dead" | "removing") => State::Ended,
        _ => State::Running,
    }
}

/// Sends a request to the container engine, and returns the status code and the raw response. Uses
/// HTTP/1.0 to avoid chunked encoding and keep-alive.
fn call_engine(
    engine: &Path,
    method: &str,
    path: &str,
    timeout: Duration,
) -> io::Result<(u16, String)> {
    let mut stream = UnixStream::connect(engine)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;

    let request = format!("{method} {path} HTTP/1.0\r\nHost: engine\r\nContent-Length: 0\r\n\r\n");
    stream.write_all(request.as_bytes())?;

    let mut bytes = Vec::new();
    stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut bytes)?;
    let response = String::from_utf8_lossy(&bytes).into_owned();

    // The status code is the second word of the first line, as in `HTTP/1.0 200 OK`.
    let code = response.split(' ').nth(1);
    let status = code.and_then(|code| code.parse::<u16>().ok()).ok_or(ErrorKind::InvalidData)?;
    Ok((status, response))
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;
    use std::sync::mpsc;

    use super::*;

    fn secs(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn spec() -> ContainerSpec {
        ContainerSpec {
            engine: "/run/a=b.sock".into(),
            container: "c1".to_owned(),
            until: Some(secs(200)),
            grace: secs(5),
            lease: Some(Lease { since: secs(100), length: secs(10) }),
        }
    }

    #[test]
    fn earliest_deadline_applies_and_lease_renewal_postpones_it() {
        let mut spec = spec();
        assert_eq!(spec.due_stop_reason_and_grace(secs(105)), None);
        assert_eq!(spec.due_stop_reason_and_grace(secs(107)), Some((StopReason::Contact, secs(1))));
        for since in [196, 100] {
            spec.lease.as_mut().unwrap().renew(secs(since));
        }
        assert_eq!(
            spec.due_stop_reason_and_grace(secs(199)),
            None,
            "an earlier contact changes nothing"
        );
        assert_eq!(spec.due_stop_reason_and_grace(secs(200)), Some((StopReason::Limit, secs(5))));
    }

    #[test]
    fn container_state_is_parsed_from_docker_and_podman() {
        for (description, state) in [
            (
                concat!(
                    r#"{"Args":["\"State\":{\"Status\":\"exited\""],"#,
                    r#""State":{"Status":"running","Pid":1}}"#,
                ),
                State::Running,
            ),
            (r#"{"State":{"OciVersion":"1.0.2-dev","Status":"created"}}"#, State::Created),
            (r#"{"State":{"Status":"exited","Health":{"Status":"starting"}}}"#, State::Ended),
            ("", State::Running),
        ] {
            assert_eq!(parse_state(description), state, "{description}");
        }
    }

    /// Starts a fake engine that responds to each `GET` with the next of `states`. Returns a
    /// channel with the first line of each request.
    fn engine(path: &Path, states: Vec<&'static str>) -> mpsc::Receiver<String> {
        let listener = UnixListener::bind(path).unwrap();
        let (tx, asked) = mpsc::channel();

        thread::spawn(move || {
            let mut states = states.into_iter();
            for stream in listener.incoming() {
                let mut stream = stream.unwrap();
                let mut request = [0; 1024];
                let length = stream.read(&mut request).unwrap();
                let line = String::from_utf8_lossy(&request[..length])
                    .lines()
                    .next()
                    .unwrap_or_default()
                    .to_owned();

                let answer = if line.starts_with("GET") {
                    format!(
                        "HTTP/1.0 200 OK\r\n\r\n{{\"State\":{{\"Status\":\"{}\"",
                        states.next().unwrap_or("exited")
                    )
                } else {
                    "HTTP/1.0 204 No Content\r\n\r\n".to_owned()
                };
                stream.write_all(answer.as_bytes()).unwrap();

                if tx.send(line).is_err() {
                    return;
                }
            }
        });
        asked
    }

    #[test]
    fn running_container_is_stopped_and_created_container_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let file = AttemptFile::from(tempfile::tempfile().unwrap());
        for (number, states, expected) in [
            (1, vec!["running"], "POST /containers/c1/stop?t=2 HTTP/1.0"),
            (2, vec!["created"], "DELETE /containers/c1?force=1 HTTP/1.0"),
        ] {
            let path = dir.path().join(format!("{number}.sock"));
            let asked = engine(&path, states);
            let spec = ContainerSpec { engine: path, ..spec() };
            stop_container(&spec, &file, StopReason::Contact, secs(2));
            let asked: Vec<String> = asked.try_iter().collect();
            assert_eq!(asked.len(), 3, "{asked:?}");
            assert_eq!(asked[1], expected);
        }
        assert_eq!(file.stop_reason(), Some(StopReason::Contact), "the worker can see why");
    }
}
