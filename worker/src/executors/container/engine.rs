//! The client of a container engine. Docker and Podman share an API, and this module hides the
//! remaining differences between them.
//!
//! A response can be lost after the engine has carried out the request. So every step is checked by
//! inspecting the container. After an error, creating and removing a container are repeated for up
//! to [`RETRY_TIMEOUT`], because doing them twice is harmless. Starting a container is never
//! repeated.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use bollard::Docker;
use bollard::errors::Error;
use bollard::models::{
    ContainerCreateBody, ContainerInspectResponse, ContainerStateStatusEnum as Status,
};
use bollard::query_parameters::{
    CreateContainerOptionsBuilder, CreateImageOptionsBuilder, InspectImageOptions,
    RemoveContainerOptionsBuilder, StopContainerOptionsBuilder,
};
use futures::StreamExt;
use sched_core::text::format_error_chain;
use tokio::time::{Instant, sleep};

use super::registry::credentials;

/// Timeout of a request. On a busy machine, an engine needs seconds to create a container.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Delay before a request to the container engine is retried.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// How long a request is retried while the engine does not respond.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

/// Why a request to the container engine failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum EngineError {
    /// This worker has no container engine.
    #[error("{0}")]
    Absent(&'static str),
    /// The engine rejected the request, with this message.
    #[error("the container engine refuses: {0}")]
    Refused(String),
    /// The engine did not respond, so the request may or may not have taken effect.
    #[error("the container engine does not answer: {0}")]
    Silent(String),
}

impl From<Error> for EngineError {
    fn from(error: Error) -> Self {
        match error {
            Error::DockerResponseServerError { message, .. } => {
                Self::Refused(message.trim().to_owned())
            }
            Error::DockerStreamError { error } => Self::Refused(error),
            other => Self::Silent(format_error_chain(&other)),
        }
    }
}

/// A container as the engine describes it.
#[derive(Debug)]
pub(super) struct ContainerInfo {
    pub(super) id: String,
    pub(super) state: State,
    pub(super) labels: HashMap<String, String>,
    /// The container's environment variables, as `NAME=value`.
    pub(super) env: Vec<String>,
}

/// The state of a container.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum State {
    /// The container has not started. The engines also report this state if the container's program
    /// is missing.
    Created,
    /// The container is running.
    Running,
    /// The container has exited.
    Ended {
        code: i32,
        /// Whether a process was killed because there was no memory left.
        out_of_memory: bool,
    },
}

impl ContainerInfo {
    fn from_inspect_response(response: ContainerInspectResponse) -> Self {
        let state = response.state.unwrap_or_default();
        let config = response.config.unwrap_or_default();

        // For a container that has not started, the engines report a start time in the year 1.
        let has_started = state
            .started_at
            .as_deref()
            .is_some_and(|at| !at.is_empty() && !at.starts_with("0001-"));
        let is_created = !has_started || matches!(state.status, Some(Status::CREATED));
        let has_ended =
            matches!(state.status, Some(Status::EXITED | Status::DEAD | Status::REMOVING));

        let state = if is_created {
            State::Created
        } else if has_ended {
            State::Ended {
                code: state.exit_code.and_then(|code| i32::try_from(code).ok()).unwrap_or(-1),
                out_of_memory: state.oom_killed == Some(true),
            }
        } else {
            State::Running
        };

        Self {
            id: response.id.unwrap_or_default(),
            state,
            labels: config.labels.unwrap_or_default(),
            env: config.env.unwrap_or_default(),
        }
    }
}

/// A connection to an engine. Clones share their state.
#[derive(Clone, Debug)]
pub(super) struct Engine {
    pub(super) docker: Docker,
    pub(super) socket: PathBuf,
}

impl Engine {
    /// Creates a client for the engine that listens on `socket`.
    pub(super) fn connect(socket: &Path) -> Result<Self, EngineError> {
        let path = socket.to_str().ok_or_else(|| {
            EngineError::Refused("the path of its socket is not UTF-8".to_owned())
        })?;

        // Requests name no version of the API, so each engine uses its own. Since bollard 0.22,
        // `connect_with_unix` names one, and Docker refuses a version that is newer than its own.
        let docker = Docker::connect_with_host(&format!("unix://{path}"))?;
        Ok(Self { docker: docker.with_timeout(RESPONSE_TIMEOUT), socket: socket.to_owned() })
    }

    /// Returns whether `image` is already present on this machine.
    pub(super) async fn has_image(&self, image: &str) -> Result<bool, EngineError> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            let error = match self.docker.inspect_image(image, None::<InspectImageOptions>).await {
                Err(Error::DockerResponseServerError { status_code: 404, .. }) => return Ok(false),
                // The image exists, even if its description cannot be parsed.
                Ok(_) | Err(Error::JsonDataError { .. }) => return Ok(true),
                Err(error) => EngineError::from(error),
            };

            match error {
                EngineError::Silent(_) if Instant::now() < deadline => sleep(RETRY_INTERVAL).await,
                error => return Err(error),
            }
        }
    }

    /// Pulls an image from its registry. Uses the credentials that `docker login` has stored for
    /// this process's user.
    pub(super) async fn pull(&self, image: &str) -> Result<(), EngineError> {
        let options =
            CreateImageOptionsBuilder::default().from_image(&with_default_tag(image)).build();
        let mut progress = pin!(self.docker.create_image(Some(options), None, credentials(image)));
        while let Some(step) = progress.next().await {
            step?;
        }
        Ok(())
    }

    /// Looks up a container by name or id. Returns `None` if it does not exist.
    pub(super) async fn inspect(
        &self,
        container: &str,
    ) -> Result<Option<ContainerInfo>, EngineError> {
        match self.docker.inspect_container(container, None).await {
            Ok(response) => Ok(Some(ContainerInfo::from_inspect_response(response))),
            Err(Error::DockerResponseServerError { status_code: 404, .. }) => Ok(None),
            // Only 404 proves that the container is missing. Any other error leaves its state
            // unknown.
            Err(error) => Err(EngineError::Silent(format_error_chain(&error))),
        }
    }

    /// Creates a container, and returns its id. If a container with the same name and labels
    /// already exists, returns that container's id, because an earlier request succeeded and only
    /// its response was lost.
    pub(super) async fn create(
        &self,
        name: &str,
        body: &ContainerCreateBody,
    ) -> Result<String, EngineError> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            let options = CreateContainerOptionsBuilder::default().name(name).build();
            let error = match self.docker.create_container(Some(options), body.clone()).await {
                Ok(created) => return Ok(created.id),
                Err(error) => EngineError::from(error),
            };

            // The request may have taken effect despite the error.
            match self.inspect(name).await {
                Ok(Some(container)) if labels_match(body, &container) => return Ok(container.id),
                Ok(Some(_)) => {
                    let message = format!("another container has the name {name}");
                    return Err(EngineError::Refused(message));
                }
                Ok(None) if matches!(error, EngineError::Refused(_)) => return Err(error),
                _ if Instant::now() >= deadline => return Err(error),
                _ => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Starts a container. The request is never repeated, because that would rerun a container that
    /// has already ended. Returns `false` if the outcome is unknown: the container may have
    /// started, or may still start.
    pub(super) async fn start(&self, id: &str) -> Result<bool, EngineError> {
        let error = match self.docker.start_container(id, None).await {
            Ok(_) => return Ok(true),
            Err(error) => EngineError::from(error),
        };

        // The request may have taken effect despite the error.
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            match self.inspect(id).await {
                Ok(Some(container)) if container.state != State::Created => return Ok(true),
                Ok(Some(_)) if matches!(error, EngineError::Refused(_)) => return Err(error),
                Ok(_) => return Ok(false),
                Err(_) if Instant::now() >= deadline => return Ok(false),
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Waits until a container has exited, even across a restart of the engine. Returns its final
    /// state, or `None` if the container was removed.
    pub(super) async fn wait_for_exit(&self, id: &str) -> Option<State> {
        loop {
            {
                // Docker and Podman respond differently to a wait request, so ignore the response
                // and inspect the container afterwards.
                let mut waiting = pin!(self.docker.wait_container(id, None));
                while waiting.next().await.is_some() {}
            }

            match self.inspect(id).await {
                Ok(Some(container)) if matches!(container.state, State::Ended { .. }) => {
                    return Some(container.state);
                }
                Ok(None) => return None,
                _ => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Asks a container to stop, and kills it if it still runs after `grace`. Returns once all the
    /// container's processes are gone. Retries without a limit while the engine reports errors.
    pub(super) async fn stop(&self, id: &str, grace: Duration) {
        let seconds = i32::try_from(grace.as_secs()).unwrap_or(i32::MAX);
        let options = StopContainerOptionsBuilder::default().t(seconds).build();

        loop {
            match self.docker.stop_container(id, Some(options.clone())).await {
                Ok(_) | Err(Error::DockerResponseServerError { status_code: 404, .. }) => return,
                Err(error) => {
                    tracing::warn!(
                        container = id,
                        error = %error,
                        "a container was not stopped; trying again"
                    );
                    sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    /// Removes a container and its anonymous volumes. A running container is killed. If the engine
    /// is still processing a request to start the container, the removal makes that request fail.
    pub(super) async fn remove(&self, container: &str) -> Result<(), EngineError> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        let options = RemoveContainerOptionsBuilder::default().force(true).v(true).build();

        loop {
            let error = match self.docker.remove_container(container, Some(options.clone())).await {
                Ok(()) => return Ok(()),
                Err(error) => EngineError::from(error),
            };

            // The request may have taken effect despite the error.
            match self.inspect(container).await {
                Ok(None) => return Ok(()),
                _ if Instant::now() >= deadline => return Err(error),
                _ => sleep(RETRY_INTERVAL).await,
            }
        }
    }
}

/// Whether the existing `container` has all the labels that the create request `body` specifies.
/// If so, the container was created from that request.
fn labels_match(body: &ContainerCreateBody, container: &ContainerInfo) -> bool {
    body.labels.iter().flatten().all(|(name, value)| container.labels.get(name) == Some(value))
}

/// Appends `:latest` if the image name has no tag or digest. Otherwise Docker would pull all tags
/// of the image.
fn with_default_tag(image: &str) -> String {
    let last_segment = image.rsplit('/').next().unwrap_or(image);
    if last_segment.contains([':', '@']) { image.to_owned() } else { format!("{image}:latest") }
}

#[cfg(test)]
mod tests {
    use bollard::models::ContainerState;
    use tokio::io::{AsyncBufReadExt as _, BufReader};
    use tokio::net::UnixListener;

    use super::*;

    #[tokio::test]
    async fn requests_name_no_version_of_the_api() {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("engine");
        let listener = UnixListener::bind(&socket).unwrap();
        let engine = Engine::connect(&socket).unwrap();

        let read_request_line = async {
            let (stream, _) = listener.accept().await.unwrap();
            BufReader::new(stream).lines().next_line().await.unwrap()
        };
        let (_, line) = tokio::join!(engine.inspect("job"), read_request_line);

        let line = line.unwrap();
        assert!(line.starts_with("GET /containers/job/json"), "{line}");
    }

    #[test]
    fn container_without_start_time_counts_as_created() {
        let at = "2027-01-01T00:00:00Z";
        let never = "0001-01-01T00:00:00Z";
        let ended = |code| State::Ended { code, out_of_memory: false };

        for (status, started_at, code, expected) in [
            // Docker, after the start of a program that is missing.
            (Status::CREATED, never, 127, State::Created),
            (Status::EXITED, never, 0, State::Created),
            (Status::RUNNING, at, 0, State::Running),
            (Status::PAUSED, at, 0, State::Running),
            (Status::EXITED, at, 7, ended(7)),
        ] {
            let state = ContainerState {
                status: Some(status),
                started_at: Some(started_at.to_owned()),
                exit_code: Some(code),
                ..ContainerState::default()
            };
            let found = ContainerInspectResponse {
                state: Some(state),
                ..ContainerInspectResponse::default()
            };

            assert_eq!(
                ContainerInfo::from_inspect_response(found).state,
                expected,
                "{status:?} {started_at}"
            );
        }
    }

    #[test]
    fn image_without_tag_defaults_to_latest() {
        for (image, expected) in [
            ("alpine", "alpine:latest"),
            ("localhost:5000/a", "localhost:5000/a:latest"),
            ("a/b:1", "a/b:1"),
            ("a@sha256:0a", "a@sha256:0a"),
        ] {
            assert_eq!(with_default_tag(image), expected);
        }
    }
}
