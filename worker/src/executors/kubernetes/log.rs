//! Copies a Kubernetes Job's output, which is the log of the first container in the Job's pod.
//! Kubernetes deletes the log together with the pod, so the worker copies the log as it is written.

use std::time::Duration;

use http_body_util::BodyExt;
use serde_json::Value;
use tokio::time::sleep;

use super::api::Api;
use super::pod::{container_state, first_failed_container, main_container};
use crate::executors::log_copy::{FIRST_STREAM, LogCopier, SECOND_STREAM};

/// How often to poll a pod whose log is not available yet.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps copying new output from a Kubernetes Job's log. Never returns.
pub(super) async fn follow<T>(api: &Api, job: &str, copier: &mut LogCopier) -> T {
    loop {
        if let Ok(Some(pod)) = api.pod(job).await
            && has_started(&pod)
        {
            let follow = true;
            read(api, &pod, main_container(&pod), follow, copier).await;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Copies the rest of the main container's log after the pod has ended. If another container in the
/// pod has failed, appends its log too.
pub(super) async fn copy_remaining(api: &Api, pod: &Value, copier: &mut LogCopier) {
    let main = main_container(pod);
    let follow = false;
    read(api, pod, main, follow, copier).await;

    if let Some(failed) = first_failed_container(pod)
        && failed.name != main
    {
        read(api, pod, failed.name, follow, copier).await;
    }
}

/// Passes a container's log to `copier`, from its start. With `follow`, also waits for new output.
async fn read(api: &Api, pod: &Value, container: &str, follow: bool, copier: &mut LogCopier) {
    let name = pod["metadata"]["name"].as_str().unwrap_or_default();
    let Ok(mut log) = api.log(name, container, follow).await else { return };

    // Kubernetes merges stdout and stderr, so the second stream is free for the other container.
    let stream = if container == main_container(pod) { FIRST_STREAM } else { SECOND_STREAM };
    copier.rewind();
    while let Some(Ok(frame)) = log.frame().await {
        copier.push(stream, &frame.into_data().unwrap_or_default()).await;
    }
}

/// Whether the first container of a pod runs or has run.
fn has_started(pod: &Value) -> bool {
    let state = container_state(pod, main_container(pod));
    state["running"].is_object() || state["terminated"].is_object()
}
