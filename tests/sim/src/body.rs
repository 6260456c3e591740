//! The body of a stream: frames arrive in order, each after a delay. They stall while the link is
//! cut, and the stream breaks when that lasts.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::Frame;
use http_body_util::BodyExt;
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;

use crate::environment::{Environment, env};
use crate::net::{KEEP_ALIVE_TIMEOUT, Link};

/// Maximum number of frames on the way. The sender waits when it is reached, as with a flow control
/// window.
const FRAMES_MAX: usize = 64;

type StreamFrame = Result<Frame<Bytes>, Status>;
/// A frame, and when it arrives.
type ScheduledFrame = (Instant, StreamFrame);

struct DelayedBody {
    frames: mpsc::Receiver<ScheduledFrame>,
    next: Option<(Pin<Box<Sleep>>, StreamFrame)>,
}

/// Returns the body as it arrives at the other end of the link. The stream breaks when one of the
/// two processes ends.
pub(crate) fn delay_body(body: Body, link: Link, lives: [CancellationToken; 2]) -> Body {
    let (tx, frames) = mpsc::channel(FRAMES_MAX);
    tokio::spawn(async move {
        let env = env();
        let [one, other] = lives;
        tokio::select! {
            biased;
            () = tx.closed() => {}
            () = one.cancelled() => drop(tx.try_send(error_frame("connection reset"))),
            () = other.cancelled() => drop(tx.try_send(error_frame("connection reset"))),
            () = forward_frames(&env, body, &link, &tx) => {}
        }
    });
    Body::new(DelayedBody { frames, next: None })
}

fn error_frame(why: &'static str) -> ScheduledFrame {
    (Instant::now(), Err(Status::unavailable(why)))
}

async fn forward_frames(
    env: &Environment,
    mut body: Body,
    link: &Link,
    tx: &mpsc::Sender<ScheduledFrame>,
) {
    let mut arrives = Instant::now();
    loop {
        // Keep-alive also breaks an idle connection whose link is cut.
        let frame = loop {
            tokio::select! {
                biased;
                frame = body.frame() => break frame,
                () = tokio::time::sleep(KEEP_ALIVE_TIMEOUT) => {
                    let is_open = env.net.wait_until_open(link).await
                        && env.net.wait_until_open(&link.reverse()).await;
                    if !is_open {
                        drop(tx.send(error_frame("keep-alive timed out")).await);
                        return;
                    }
                }
            }
        };
        let Some(frame) = frame else { return };
        if !env.net.wait_until_open(link).await {
            drop(tx.send(error_frame("connection timed out")).await);
            return;
        }
        arrives = arrives.max(Instant::now() + env.random_delay());
        let last = frame.is_err();
        if tx.send((arrives, frame)).await.is_err() || last {
            return;
        }
    }
}

impl http_body::Body for DelayedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<StreamFrame>> {
        if self.next.is_none() {
            match self.frames.poll_recv(cx) {
                Poll::Ready(Some((at, frame))) => {
                    self.next = Some((Box::pin(sleep_until(at)), frame))
                }
                Poll::Ready(None) => return Poll::Ready(None),
                Poll::Pending => return Poll::Pending,
            }
        }
        if let Some((arrival, _)) = &mut self.next
            && arrival.as_mut().poll(cx).is_pending()
        {
            return Poll::Pending;
        }
        Poll::Ready(self.next.take().map(|(_, frame)| frame))
    }
}
