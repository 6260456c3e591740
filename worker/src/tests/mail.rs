use parking_lot::Mutex;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use sched_core::run::{RunResult, Verdict};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use super::*;
use crate::stop::{StopCause, StopRequester, StopUrgency};
use crate::tests::{RunnerHarness, assignment};

/// What the server does when it has the message.
#[derive(Clone, Copy)]
enum RelayBehavior {
    /// Answers the line that begins so with this, everything else well.
    Answers(&'static str, &'static str),
    /// Takes everything, and never answers the end of the message.
    Hangs,
    /// Answers each recipient that contains the first text with the second.
    RefusesRecipients(&'static [(&'static str, &'static str)]),
}

impl RelayBehavior {
    /// Returns the answer to a line, if it differs from the usual one.
    fn special_answer(self, line: &str) -> Option<&'static str> {
        match self {
            Self::Answers(begin, answer) if line.starts_with(begin) => Some(answer),
            Self::RefusesRecipients(refused) if line.starts_with("RCPT") => {
                let found = refused.iter().find(|(who, _)| line.contains(who));
                found.map(|(_, answer)| *answer)
            }
            _ => None,
        }
    }
}

const ACCEPT_ALL: RelayBehavior = RelayBehavior::Answers("?", "");

/// Opens a port, and returns it with the settings of a plain relay there.
async fn bind_relay() -> (TcpListener, Relay) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let relay = Relay {
        host: "127.0.0.1".into(),
        port: listener.local_addr().unwrap().port(),
        tls: SmtpTls::None,
        ca: None,
        login: None,
    };
    (listener, relay)
}

/// A relay for one connection. Returns every line it was told, the message with them.
async fn relay(manner: RelayBehavior) -> (Relay, JoinHandle<Vec<String>>) {
    let (listener, relay) = bind_relay().await;
    let served = tokio::spawn(async move {
        let (stream, _) = listener.accept().await.unwrap();
        serve_smtp(stream, manner, true).await
    });
    (relay, served)
}

/// Like [`relay`], with TLS from the first byte or after STARTTLS, under a certificate of the
/// authority in `tests/tls`.
async fn tls_relay(tls: SmtpTls) -> (Relay, JoinHandle<Vec<String>>) {
    sched_trust::install_crypto_provider();
    let (listener, relay) = bind_relay().await;
    let chain = CertificateDer::pem_slice_iter(include_bytes!("tls/relay.pem"));
    let key = PrivateKeyDer::from_pem_slice(include_bytes!("tls/relay.key")).unwrap();
    let config = rustls::ServerConfig::builder_with_provider(sched_trust::crypto_provider().into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain.collect::<Result<_, _>>().unwrap(), key)
        .unwrap();
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));

    let served = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        if tls == SmtpTls::StartTls {
            let mut plain = BufReader::new(&mut stream);
            plain.write_all(b"220 relay.test ESMTP\r\n").await.unwrap();
            let mut line = String::new();
            for (begins, answer) in
                [("EHLO", "250-relay.test\r\n250 STARTTLS\r\n"), ("STARTTLS", "220 go on\r\n")]
            {
                line.clear();
                plain.read_line(&mut line).await.unwrap();
                assert!(line.starts_with(begins), "{line:?} is told in the clear");
                plain.write_all(answer.as_bytes()).await.unwrap();
            }
        }
        match acceptor.accept(stream).await {
            Ok(stream) => serve_smtp(stream, ACCEPT_ALL, tls == SmtpTls::Tls).await,
            // The other side does not trust the certificate.
            Err(_) => Vec::new(),
        }
    });

    let ca = Some(concat!(env!("CARGO_MANIFEST_DIR"), "/src/tests/tls/authority.pem").into());
    (Relay { tls, ca, ..relay }, served)
}

async fn serve_smtp(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    manner: RelayBehavior,
    greets: bool,
) -> Vec<String> {
    let mut stream = BufReader::new(stream);
    let mut told = Vec::new();
    let mut in_data = false;
    if greets {
        stream.write_all(b"220 relay.test ESMTP\r\n").await.unwrap();
    }

    let mut line = String::new();
    loop {
        line.clear();
        // The other side may break off: that it did is seen by what it told.
        if stream.read_line(&mut line).await.unwrap_or(0) == 0 {
            return told;
        }

        let text = line.trim_end().to_owned();
        told.push(text.clone());
        let is_end = in_data && text == ".";
        if in_data && !is_end {
            continue;
        }

        in_data = text == "DATA";
        let answer = match manner.special_answer(&text) {
            Some(answer) => answer,
            _ if is_end && matches!(manner, RelayBehavior::Hangs) => continue,
            _ if text.starts_with("EHLO") => "250-relay.test\r\n250 AUTH PLAIN",
            _ if text.starts_with("AUTH") => "235 welcome",
            _ if text == "DATA" => "354 go on",
            _ if text == "QUIT" => "221 bye",
            _ => "250 queued as 4711",
        };
        if stream.write_all(format!("{answer}\r\n").as_bytes()).await.is_err() {
            return told;
        }
    }
}

fn mail() -> Action {
    mail_from(Some("ops@example.org"))
}

fn mail_from(sender: Option<&str>) -> Action {
    Action::Mail(MailAction {
        from: sender.map(str::to_owned),
        to: vec!["ann@example.org".into(), "bob@example.org".into()],
        cc: vec!["cy@example.org".into()],
        subject: "Bücher".into(),
        text: "The books\r.are closed.\n".into(),
    })
}

fn options(relay: Relay) -> MailOptions {
    MailOptions {
        relay: Some(relay),
        cluster: Arc::new(|| "c0ffee".to_owned()),
        ..MailOptions::default()
    }
}

async fn run(options: MailOptions, action: Action) -> RunResult {
    RunnerHarness::with_mail(options).run(&assignment(3, action)).await
}

fn reason(finished: &RunResult) -> &str {
    match &finished.verdict {
        Verdict::Failure { reason } | Verdict::Snooze { reason, .. } => reason,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn mail_is_delivered_with_envelope_headers_and_body() {
    let (relay, served) = relay(ACCEPT_ALL).await;
    let finished = run(options(relay), mail()).await;
    assert_eq!(finished.verdict, Verdict::Success);
    assert_eq!(finished.exit_code, Some(250));

    let output = String::from_utf8_lossy(&finished.output_tail).into_owned();
    assert!(
        output.contains("<run-7-3@c0ffee.sched.invalid> taken by 127.0.0.1: 250 queued as 4711"),
        "{output}"
    );

    let told = served.await.unwrap();
    for line in [
        "MAIL FROM:<ops@example.org>",
        "RCPT TO:<ann@example.org>",
        "RCPT TO:<bob@example.org>",
        "RCPT TO:<cy@example.org>",
        "Message-ID: <run-7-3@c0ffee.sched.invalid>",
        "From: ops@example.org",
        "To: ann@example.org, bob@example.org",
        "Cc: cy@example.org",
        "Subject: =?utf-8?b?QsO8Y2hlcg==?=",
        "Date: Tue, 14 Nov 2023 22:13:20 +0000",
        "Auto-Submitted: auto-generated",
        "The books",
        // A leading dot is doubled on the wire.
        "..are closed.",
    ] {
        assert!(told.iter().any(|told| told == line), "{line:?} is not among {told:#?}");
    }
}

#[tokio::test]
async fn smtp_5xx_fails_and_4xx_snoozes() {
    for (line, answer, code, delayed) in [
        ("MAIL", "550 not you", 550, false),
        ("RCPT", "550 nobody here", 550, false),
        (".", "554 looks bad", 554, false),
        ("MAIL", "421 busy", 421, true),
        ("RCPT", "450 greylisted", 450, true),
        (".", "452 disk full", 452, true),
    ] {
        let (relay, served) = relay(RelayBehavior::Answers(line, answer)).await;
        let finished = run(options(relay), mail()).await;
        assert_eq!(finished.exit_code, Some(code), "{answer}");
        let is_delayed = matches!(finished.verdict, Verdict::Snooze { delay_ms: 300_000, .. });
        assert_eq!(is_delayed, delayed, "{answer}: {:?}", finished.verdict);
        assert!(reason(&finished).contains(&answer[4..]), "{:?}", finished.verdict);
        served.abort();
    }
}

/// A relay for any number of connections that refuses recipients; returns who got a mail.
async fn relay_refusing_recipients(
    refused: &'static [(&'static str, &'static str)],
) -> (Relay, Arc<Mutex<Vec<String>>>) {
    let (listener, relay) = bind_relay().await;
    let taken = Arc::new(Mutex::new(Vec::new()));
    let got = taken.clone();
    let manner = RelayBehavior::RefusesRecipients(refused);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let told = serve_smtp(stream, manner, true).await;
            if told.contains(&"DATA".to_owned()) {
                let accepted = told.iter().filter(|line| manner.special_answer(line).is_none());
                let to = accepted.filter_map(|line| line.strip_prefix("RCPT TO:"));
                got.lock().extend(to.map(str::to_owned));
            }
        }
    });
    (relay, taken)
}

/// Returns who got a mail, once there are as many as expected: the relay counts a mail when its
/// connection has ended.
async fn wait_for_recipients(taken: &Mutex<Vec<String>>, expected: usize) -> Vec<String> {
    let all = tokio::time::timeout(Duration::from_secs(20), async {
        loop {
            let now = taken.lock().clone();
            if now.len() >= expected {
                return now;
            }
            tokio::task::yield_now().await;
        }
    });
    all.await.unwrap()
}

#[tokio::test]
async fn refused_recipient_does_not_block_other_recipients() {
    for (refused, code, delayed, others, named) in [
        (&[("ann@", "550 no such user")][..], 550, false, 2, &["ann@example.org"][..]),
        (&[("cy@", "450 greylisted")], 450, true, 2, &["cy@example.org"]),
        (
            &[("ann@", "450 full"), ("bob@", "550 gone")],
            550,
            true,
            1,
            &["ann@example.org", "bob@example.org"],
        ),
    ] {
        let (relay, taken) = relay_refusing_recipients(refused).await;
        let finished = run(options(relay), mail()).await;

        assert_eq!(finished.exit_code, Some(code), "{refused:?}");
        let is_delayed = matches!(finished.verdict, Verdict::Snooze { .. });
        assert_eq!(is_delayed, delayed, "{refused:?}");
        let reason = reason(&finished);
        assert!(reason.contains("the others have it"), "{reason}");

        let taken = wait_for_recipients(&taken, others).await;
        assert_eq!(taken.len(), others, "{taken:?}");
        for name in named {
            assert!(
                reason.contains(name) && !taken.iter().any(|to| to.contains(name)),
                "{reason} {taken:?}"
            );
        }
    }
}

#[tokio::test]
async fn later_attempts_skip_delivered_recipients() {
    let (choosy, first) = relay_refusing_recipients(&[("bob@", "550 no such user")]).await;
    let failed = run(options(choosy.clone()), mail()).await;
    assert_eq!(wait_for_recipients(&first, 2).await, ["<ann@example.org>", "<cy@example.org>"]);

    let again = |last_result| Assignment { last_result, ..assignment(3, mail()) };
    let refused = RunnerHarness::with_mail(options(choosy)).run(&again(failed.result)).await;
    assert!(reason(&refused).contains("bob@example.org"), "{:?}", refused.verdict);

    let (willing, second) = relay_refusing_recipients(&[]).await;
    let bench = RunnerHarness::with_mail(options(willing));
    let done = bench.run(&again(refused.result)).await;
    assert_eq!((done.verdict, done.result), (Verdict::Success, Vec::new()));
    assert_eq!(wait_for_recipients(&second, 1).await, ["<bob@example.org>"]);
    assert_eq!(wait_for_recipients(&first, 2).await.len(), 2, "the second attempt reached nobody");

    // The worker was stopped before it could report.
    let everybody = br#"{"delivered":["ann@example.org","bob@example.org","cy@example.org"]}"#;
    let done = bench.run(&again(everybody.to_vec())).await;
    assert_eq!(done.verdict, Verdict::Success);
    assert_eq!(wait_for_recipients(&second, 1).await.len(), 1);
}

#[tokio::test]
async fn smtp_421_snoozes_mail_for_all_recipients() {
    let (relay, taken) = relay_refusing_recipients(&[("bob@", "421 closing")]).await;
    let finished = run(options(relay), mail()).await;
    let verdict = &finished.verdict;
    assert!(matches!(verdict, Verdict::Snooze { .. }), "{verdict:?}");
    assert_eq!((finished.result, taken.lock().len()), (Vec::new(), 0));
}

#[test]
fn delivered_recipient_list_is_bounded() {
    let delivered: Vec<String> =
        (0..100).map(|n| format!("{n}{}@example.org", "x".repeat(200))).collect();
    let result = DeliveredRecipients { delivered: delivered.clone() }.encode();
    let read = DeliveredRecipients::decode(&result);
    assert!(result.len() <= RESULT_BYTES_MAX && read.len() > 50 && delivered.starts_with(&read));
    assert!(
        DeliveredRecipients::decode(b"").is_empty()
            && DeliveredRecipients::decode(b"no JSON").is_empty()
    );
}

#[tokio::test]
async fn hanging_or_unreachable_relay_fails_with_reason() {
    let (relay, _served) = relay(RelayBehavior::Hangs).await;
    let impatient = MailOptions { timeout: Duration::from_millis(700), ..options(relay.clone()) };
    let finished = run(impatient, mail()).await;
    assert!(reason(&finished).contains("within 700ms"), "{:?}", finished.verdict);
    // Nobody listens there: the port is held by a socket that does not.
    let holder = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = holder.local_addr().unwrap().port();
    drop(holder);
    let finished = run(options(Relay { port, ..relay }), mail()).await;
    let reason = reason(&finished).to_owned();
    assert!(reason.contains(&format!("127.0.0.1:{port} did not take it")), "{reason}");
}

#[tokio::test]
async fn a_cancelled_mail_ends_at_once() {
    let (relay, _served) = relay(RelayBehavior::Hangs).await;
    let bench = RunnerHarness::with_mail(options(relay));
    let stopper = StopRequester::new();
    stopper.escalate(StopUrgency::Terminate, StopCause::Cancelled);
    let finished = bench.runner.run(&assignment(1, mail()), &stopper).await.unwrap();
    assert_eq!(finished.verdict, Verdict::Cancelled);
}

#[tokio::test]
async fn missing_mail_setting_is_named_in_failure() {
    let finished = run(MailOptions::default(), mail()).await;
    assert!(reason(&finished).contains("--smtp-relay"), "{:?}", finished.verdict);

    let (relay, _served) = relay(ACCEPT_ALL).await;
    let finished = run(options(relay.clone()), mail_from(None)).await;
    assert!(reason(&finished).contains("--smtp-from"), "{:?}", finished.verdict);

    // A relay without TLS is not used when TLS is asked for.
    let guarded = Relay { tls: SmtpTls::StartTls, ..relay.clone() };
    let finished = run(options(guarded), mail()).await;
    let verdict = &finished.verdict;
    assert!(matches!(verdict, Verdict::Failure { .. }), "{verdict:?}");

    let locked = Relay { login: Some(("u".into(), "/no/such/file".into())), ..relay };
    let finished = run(options(locked), mail()).await;
    assert!(
        reason(&finished).contains("smtp_password_file /no/such/file"),
        "{:?}",
        finished.verdict
    );
}

#[tokio::test]
async fn the_default_sender_and_the_password_file_are_used() {
    let (relay, served) = relay(ACCEPT_ALL).await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("password");
    std::fs::write(&file, "secret\n").unwrap();
    let options = MailOptions {
        from: Some("sched@example.org".into()),
        ..options(Relay { login: Some(("u".into(), file)), ..relay })
    };
    let finished = run(options, mail_from(None)).await;
    assert_eq!(finished.verdict, Verdict::Success);
    let told = served.await.unwrap();
    assert!(told.contains(&"MAIL FROM:<sched@example.org>".to_owned()), "{told:#?}");
    // Base 64 of a zero byte, `u`, a zero byte and `secret`.
    assert!(told.contains(&"AUTH PLAIN AHUAc2VjcmV0".to_owned()), "{told:#?}");
}

#[tokio::test]
async fn mail_is_sent_over_tls_with_configured_ca() {
    for tls in [SmtpTls::StartTls, SmtpTls::Tls] {
        let (relay, served) = tls_relay(tls).await;
        let finished = run(options(relay), mail()).await;
        assert_eq!(finished.verdict, Verdict::Success, "{tls:?}");
        let told = served.await.unwrap();
        for line in ["MAIL FROM:<ops@example.org>", "Message-ID: <run-7-3@c0ffee.sched.invalid>"] {
            assert!(told.iter().any(|told| told == line), "{line:?} is not among {told:#?}");
        }
    }
}

#[tokio::test]
async fn nothing_is_sent_to_relay_with_untrusted_certificate() {
    for (ca, host) in [(false, "127.0.0.1"), (true, "localhost")] {
        let (relay, served) = tls_relay(SmtpTls::StartTls).await;
        let distrusted = Relay {
            ca: if ca { relay.ca } else { None },
            // Its certificate is not for this name.
            host: host.into(),
            ..relay
        };
        let finished = run(options(distrusted), mail()).await;
        assert!(reason(&finished).contains("certificate"), "{:?}", finished.verdict);
        assert_eq!(served.await.unwrap(), Vec::<String>::new());
    }
}
