//! What a container engine does for us: Docker and Podman through the same API, with their differences and lost answers.
//!
//! An answer can be lost after the engine has done what it was asked. So every step is checked by a look at the container.

use super::registry::credentials;
use bollard::errors::Error;
use bollard::models::{ContainerCreateBody, ContainerInspectResponse, ContainerStateStatusEnum as Status};
use bollard::query_parameters::{
    CreateContainerOptionsBuilder, CreateImageOptionsBuilder, RemoveContainerOptionsBuilder,
    StopContainerOptionsBuilder,
};
use bollard::{API_DEFAULT_VERSION, Docker};
use futures::StreamExt;
use sched_core::text::format_error_chain;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Time for an answer. On a busy machine, an engine needs seconds to create a container.
const RESPONSE_TIMEOUT_S: u64 = 60;
/// Pause before an engine is asked again.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// How long an engine that does not answer is asked again before something has started.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

/// Why an engine has not done something.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum EngineError {
    /// There is none for this worker.
    #[error("{0}")]
    Absent(&'static str),
    /// It says why.
    #[error("the container engine refuses: {0}")]
    Refused(String),
    /// It does not answer. What it has done is not known.
    #[error("the container engine does not answer: {0}")]
    Silent(String),
}

impl From<Error> for EngineError {
    fn from(error: Error) -> Self {
        match error {
            Error::DockerResponseServerError { message, .. } => Self::Refused(message.trim().to_owned()),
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
    /// Its environment.
    pub(super) env: Vec<String>,
}

/// How far a container is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum State {
    /// It has not started. The engines call one whose program is missing so, too.
    Created,
    /// It runs.
    Running,
    /// It has ended.
    Ended {
        code: i32,
        /// Whether a process was killed because there was no memory left.
        out_of_memory: bool,
    },
}

impl ContainerInfo {
    fn from_inspect_response(found: ContainerInspectResponse) -> Self {
        let state = found.state.unwrap_or_default();
        let config = found.config.unwrap_or_default();
        // The time is that of the year 1 before the start.
        let has_started = state.started_at.as_deref().is_some_and(|at| !at.is_empty() && !at.starts_with("0001-"));
        let ended = || State::Ended {
            code: state.exit_code.and_then(|code| i32::try_from(code).ok()).unwrap_or(-1),
            out_of_memory: state.oom_killed == Some(true),
        };
        Self {
            id: found.id.unwrap_or_default(),
            state: match state.status {
                Some(Status::CREATED) => State::Created,
                _ if !has_started => State::Created,
                Some(Status::EXITED | Status::DEAD | Status::REMOVING) => ended(),
                _ => State::Running,
            },
            labels: config.labels.unwrap_or_default(),
            env: config.env.unwrap_or_default(),
        }
    }
}

/// A connection to an engine. Clones are the same.
#[derive(Clone, Debug)]
pub(super) struct Engine {
    pub(super) docker: Docker,
    pub(super) socket: PathBuf,
}

impl Engine {
    /// Returns the engine with this socket.
    pub(super) fn connect(socket: &Path) -> Result<Self, EngineError> {
        let path =
            socket.to_str().ok_or_else(|| EngineError::Refused("the path of its socket is not UTF-8".to_owned()))?;
        Ok(Self {
            docker: Docker::connect_with_unix(path, RESPONSE_TIMEOUT_S, API_DEFAULT_VERSION)?,
            socket: socket.to_owned(),
        })
    }

    /// Whether the machine has an image.
    pub(super) async fn has_image(&self, image: &str) -> Result<bool, EngineError> {
        let give_up = Instant::now() + RETRY_TIMEOUT;
        loop {
            let problem = match self.docker.inspect_image(image).await {
                Err(Error::DockerResponseServerError { status_code: 404, .. }) => return Ok(false),
                // It is there, whatever else the answer says.
                Ok(_) | Err(Error::JsonDataError { .. }) => return Ok(true),
                Err(error) => EngineError::from(error),
            };
            match problem {
                EngineError::Silent(_) if Instant::now() < give_up => sleep(RETRY_INTERVAL).await,
                problem => return Err(problem),
            }
        }
    }

    /// Gets an image from its registry, with the login of this process's user.
    pub(super) async fn pull(&self, image: &str) -> Result<(), EngineError> {
        let options = CreateImageOptionsBuilder::default().from_image(&with_default_tag(image)).build();
        let mut progress = pin!(self.docker.create_image(Some(options), None, credentials(image)));
        while let Some(step) = progress.next().await {
            step?;
        }
        Ok(())
    }

    /// Describes a container by its name or id, if it exists.
    pub(super) async fn inspect(&self, container: &str) -> Result<Option<ContainerInfo>, EngineError> {
        match self.docker.inspect_container(container, None).await {
            Ok(found) => Ok(Some(ContainerInfo::from_inspect_response(found))),
            Err(Error::DockerResponseServerError { status_code: 404, .. }) => Ok(None),
            // Podman answers more than a missing container with its errors.
            Err(error) => Err(EngineError::Silent(format_error_chain(&error))),
        }
    }

    /// Creates a container, and returns its id. A container with this name and these labels is the same one, whose answer was lost.
    pub(super) async fn create(&self, name: &str, body: &ContainerCreateBody) -> Result<String, EngineError> {
        let give_up = Instant::now() + RETRY_TIMEOUT;
        loop {
            let options = CreateContainerOptionsBuilder::default().name(name).build();
            let problem = match self.docker.create_container(Some(options), body.clone()).await {
                Ok(created) => return Ok(created.id),
                Err(error) => EngineError::from(error),
            };
            match self.inspect(name).await {
                Ok(Some(found)) if labels_match(body, &found) => return Ok(found.id),
                Ok(Some(_)) => return Err(EngineError::Refused(format!("another container has the name {name}"))),
                Ok(None) if matches!(problem, EngineError::Refused(_)) => return Err(problem),
                _ if Instant::now() >= give_up => return Err(problem),
                _ => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Starts a container, once, because a second start runs a container again that has ended. Returns `false` if it is not known whether it
    /// has started or still will.
    pub(super) async fn start(&self, id: &str) -> Result<bool, EngineError> {
        let problem = match self.docker.start_container(id, None).await {
            Ok(()) => return Ok(true),
            Err(error) => EngineError::from(error),
        };
        let give_up = Instant::now() + RETRY_TIMEOUT;
        loop {
            match self.inspect(id).await {
                Ok(Some(found)) if found.state != State::Created => return Ok(true),
                Ok(found) => {
                    return match problem {
                        EngineError::Refused(_) if found.is_some() => Err(problem),
                        _ => Ok(false),
                    };
                }
                Err(_) if Instant::now() >= give_up => return Ok(false),
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Waits until a container has ended, also while the engine is restarted. `None`: it was removed.
    pub(super) async fn wait_for_exit(&self, id: &str) -> Option<State> {
        loop {
            {
                // The engines differ in the answer, so only its arrival counts.
                let mut waiting = pin!(self.docker.wait_container(id, None));
                while waiting.next().await.is_some() {}
            }
            match self.inspect(id).await {
                Ok(Some(found)) if matches!(found.state, State::Ended { .. }) => return Some(found.state),
                Ok(None) => return None,
                _ => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Asks a container to end, and kills it after the grace. When it returns, no process of it is left.
    pub(super) async fn stop(&self, id: &str, grace: Duration) {
        let seconds = i32::try_from(grace.as_secs()).unwrap_or(i32::MAX);
        let options = StopContainerOptionsBuilder::default().t(seconds).build();
        loop {
            match self.docker.stop_container(id, Some(options.clone())).await {
                Ok(()) | Err(Error::DockerResponseServerError { status_code: 404, .. }) => return,
                Err(error) => {
                    tracing::warn!(container = id, error = %error, "a container was not stopped; trying again");
                    sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    /// Removes a container with its anonymous volumes, killing it if it runs. A start that is still under way fails after that.
    pub(super) async fn remove(&self, container: &str) -> Result<(), EngineError> {
        let give_up = Instant::now() + RETRY_TIMEOUT;
        let options = RemoveContainerOptionsBuilder::default().force(true).v(true).build();
        loop {
            let problem = match self.docker.remove_container(container, Some(options.clone())).await {
                Ok(()) => return Ok(()),
                Err(error) => EngineError::from(error),
            };
            match self.inspect(container).await {
                Ok(None) => return Ok(()),
                _ if Instant::now() >= give_up => return Err(problem),
                _ => sleep(RETRY_INTERVAL).await,
            }
        }
    }
}

/// Whether a container is the one that was to be created.
fn labels_match(body: &ContainerCreateBody, found: &ContainerInfo) -> bool {
    let mut labels = body.labels.iter().flatten();
    labels.all(|(name, value)| found.labels.get(name) == Some(value))
}

/// Adds the default tag. Without one, Docker gets all tags of an image.
fn with_default_tag(image: &str) -> String {
    let last = image.rsplit('/').next().unwrap_or(image);
    match last.contains([':', '@']) {
        true => image.to_owned(),
        false => format!("{image}:latest"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bollard::models::ContainerState;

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
            let found = ContainerInspectResponse { state: Some(state), ..ContainerInspectResponse::default() };
            assert_eq!(ContainerInfo::from_inspect_response(found).state, expected, "{status:?} {started_at}");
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
