//! Copies a Kubernetes Job's output, which is the log of the first container in the Job's pod. Kubernetes deletes the log together with the
//! pod, so the worker copies the log as it is written.

use super::api::Api;
use super::pod::{container_state, first_failed_container, main_container};
use crate::executors::written::{OUTPUT_STREAM_COUNT, WrittenOffsets, copy_log, copy_log_until};
use crate::output::OutputWriter;
use http_body_util::BodyExt;
use serde_json::Value;
use std::time::Duration;
use tokio::sync::mpsc::Sender;
use tokio::time::sleep;

/// How often to poll a pod whose log is not available yet.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Copies the log of a pod to the attempt's output, and remembers how much it has copied.
#[derive(Default)]
pub(super) struct PodLogCopier {
    written: WrittenOffsets,
}

impl PodLogCopier {
    /// Keeps copying new output from a Kubernetes Job's log until the future `end` completes. Returns the result of `end`.
    pub(super) async fn follow<T>(
        &mut self,
        api: &Api,
        job: &str,
        output: &mut OutputWriter,
        end: impl Future<Output = T>,
    ) -> T {
        copy_log_until(output, end, |parts| async move {
            loop {
                if let Ok(Some(pod)) = api.pod(job).await
                    && has_started(&pod)
                {
                    self.read(api, &pod, main_container(&pod), true, &parts).await;
                }
                sleep(POLL_INTERVAL).await;
            }
        })
        .await
    }

    /// Copies the rest of the main container's log after the pod has ended. If another container in the pod has failed, appends its log
    /// too.
    pub(super) async fn copy_remaining(&mut self, api: &Api, pod: &Value, output: &mut OutputWriter) {
        copy_log(output, |parts| async move {
            let main = main_container(pod);
            self.read(api, pod, main, false, &parts).await;
            if let Some(other) = first_failed_container(pod).filter(|failed| failed.name != main) {
                Self::default().read(api, pod, other.name, false, &parts).await;
            }
        })
        .await;
    }

    async fn read(&mut self, api: &Api, pod: &Value, container: &str, follow: bool, parts: &Sender<Vec<u8>>) {
        let name = pod["metadata"]["name"].as_str().unwrap_or_default();
        let Ok(mut log) = api.log(name, container, follow).await else {
            return;
        };
        let mut seen = [0; OUTPUT_STREAM_COUNT];
        while let Some(Ok(frame)) = log.frame().await {
            let part = frame.into_data().unwrap_or_default();
            // Reserve a slot in the channel before counting the chunk as written. In the opposite order, cancelling this future during the
            // wait for a slot would lose the chunk.
            let Ok(place) = parts.reserve().await else { return };
            let new = self.written.skip_written(0, &mut seen, &part);
            if !new.is_empty() {
                place.send(new.to_vec());
            }
        }
    }
}

/// Whether the first container of a pod runs or has run.
fn has_started(pod: &Value) -> bool {
    let state = container_state(pod, main_container(pod));
    state["running"].is_object() || state["terminated"].is_object()
}
