//! Notifications by webhook and mail, also while the receiver fails.

use sched_proto::v1;
use sched_worker::executors::SmtpTls;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::time::timeout;

use super::one_node::{TestNode, WAIT_TIMEOUT, manual, now, shell, trigger_request};

/// A received request: its id and its body.
type ReceivedRequest = (String, Value);

/// Starts a server that answers requests with these statuses, in order.
async fn start_webhook_server<const N: usize>(
    statuses: [&'static str; N],
) -> (String, UnboundedReceiver<ReceivedRequest>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/hook", listener.local_addr().unwrap());
    let (tx, rx) = unbounded_channel();
    tokio::spawn(async move {
        for status in statuses {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut bytes = Vec::new();
            // The request ends with the body, which is a JSON object.
            while !bytes.ends_with(b"}") {
                assert_ne!(stream.read_buf(&mut bytes).await.unwrap(), 0, "incomplete request");
            }
            let answer =
                format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
            stream.write_all(answer.as_bytes()).await.unwrap();
            let text = String::from_utf8(bytes).unwrap();
            let (head, body) = text.split_once("\r\n\r\n").unwrap();
            let key = head.lines().find_map(|line| line.strip_prefix("webhook-id: ")).unwrap();
            tx.send((key.to_owned(), serde_json::from_str(body).unwrap())).unwrap();
        }
    });
    (url, rx)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_webhook_is_notified_of_failure_and_recovery() {
    sched_trust::install_crypto_provider();
    let mut one = TestNode::start().await;
    let (url, mut received) =
        start_webhook_server(["500 Broken", "200 OK", "204 No Content"]).await;
    let mut task = shell(manual(), "exit $SCHED_PARAM_CODE");
    task.params.insert("CODE".to_owned(), Default::default());
    task.policy = vec![v1::Param::new("notify", url)];
    let id = one.submit(task).await.unwrap().id;
    let mut notifications = Vec::new();
    // The first run causes no notification. The failure is sent twice, because the first response
    // is an error.
    for (number, code, requests) in [(1, "0", 0), (2, "3", 2), (3, "0", 1)] {
        let trigger = trigger_request(id, vec![v1::Param::new("CODE", code)]);
        one.client.trigger(trigger).await.unwrap();
        one.wait_run(id, number).await;
        for _ in 0..requests {
            notifications.push(timeout(WAIT_TIMEOUT, received.recv()).await.unwrap().unwrap());
        }
    }
    let [first, second, third] = notifications.try_into().unwrap();
    assert_eq!(first, second, "a retry has the same key and body");
    assert_ne!(second.0, third.0);
    for ((_, body), event, text) in
        [(second, "opened", "exit code 3"), (third, "closed", "has recovered")]
    {
        let problem = &body["problems"][0];
        assert_eq!(problem["event"], event);
        assert_eq!(problem["task"], id);
        assert_eq!(problem["problem"], format!("failing:{id}"));
        assert!(body["text"].as_str().unwrap().contains(text), "{body}");
    }
    one.node.stop().await;
}

/// Starts a mail relay that accepts everything, one connection at a time, and returns each message
/// with its envelope.
async fn start_mail_relay() -> (String, UnboundedReceiver<Vec<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (tx, rx) = unbounded_channel();
    tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            let mut stream = BufReader::new(stream);
            stream.write_all(b"220 relay.test ESMTP\r\n").await.unwrap();
            let mut received = Vec::new();
            let mut in_data = false;
            let mut line = String::new();
            while stream.read_line(&mut line).await.unwrap_or(0) > 0 {
                let text = std::mem::take(&mut line).trim_end().to_owned();
                received.push(text.clone());
                let ends = in_data && text == ".";
                if in_data && !ends {
                    continue;
                }
                in_data = text == "DATA";
                let answer = match text.as_str() {
                    "DATA" => "354 go on\r\n",
                    "QUIT" => "221 bye\r\n",
                    _ => "250 fine\r\n",
                };
                // After QUIT, the client may not wait for the reply.
                if stream.write_all(answer.as_bytes()).await.is_err() {
                    break;
                }
            }
            if tx.send(received).is_err() {
                return;
            }
        }
    });
    (address, rx)
}

#[tokio::test(flavor = "multi_thread")]
async fn mails_are_sent_for_a_failure_and_for_every_end() {
    let (address, mut received) = start_mail_relay().await;
    let one = TestNode::start_with(|settings| {
        settings.web_url = Some("https://127.0.0.1:7400".into());
        settings.common.smtp_relay = Some(address);
        settings.common.smtp_tls = Some(SmtpTls::None);
        settings.common.smtp_from = Some("sched@example.org".into());
    })
    .await;
    let mut task = shell(now(), "echo disk full; exit 3");
    task.name = Some("books".into());
    task.policy = ["mailto:ann", "end=mailto:bob"]
        .map(|to| v1::Param::new("notify", format!("{to}@example.org")))
        .into();
    let id = one.submit(task).await.unwrap().id;
    let mut mails = Vec::new();
    for _ in 0..2 {
        mails.push(timeout(WAIT_TIMEOUT, received.recv()).await.unwrap().unwrap());
    }
    for to in ["ann@example.org", "bob@example.org"] {
        let envelope = format!("RCPT TO:<{to}>");
        let mail = mails.iter().find(|mail| mail.contains(&envelope)).unwrap();
        for line in [
            "MAIL FROM:<sched@example.org>".to_owned(),
            format!("To: {to}"),
            "Auto-Submitted: auto-generated".to_owned(),
            "disk full".to_owned(),
        ] {
            assert!(mail.contains(&line), "{line:?} is not among {mail:#?}");
        }
        for part in
            ["Subject: books failed at ", "Message-ID: <notify-", &format!("/ui/runs/{id}:1")]
        {
            assert!(mail.iter().any(|line| line.contains(part)), "{part:?} is not in {mail:#?}");
        }
    }
    one.node.stop().await;
}
