//! Attackers between client and node, or at the address of a stopped one, learn no token. Forged
//! metadata has no effect.

use std::io::ErrorKind;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use sched_proto::v1::schedule::Form;
use sched_proto::v1::scheduler_client::SchedulerClient;
use sched_proto::{metadata, v1};
use sched_tests::{Plan, cli, eventually, scenario, tasks};
use sched_trust::{ClusterKey, NodeKey, ServerTls, Token};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tonic::Request;

use crate::{EVENT_TIMEOUT, SCENARIO_TIMEOUT, token};

/// Type of the TLS records that contain data. Clients send them only after they have verified the
/// server.
const APPLICATION_DATA: u8 = 23;

/// What an attacker answers.
#[derive(Clone)]
enum Answer {
    /// Nothing.
    Silence,
    /// HTTP, as from a server without TLS.
    Plain,
    /// The certificate of another cluster.
    Certificate(ServerTls),
    /// What a node answers, passed on.
    Relay(String),
}

/// Records what clients send to it.
struct Eavesdropper {
    address: String,
    notes: Arc<Mutex<Vec<Vec<u8>>>>,
}

impl Eavesdropper {
    async fn start(answer: Answer) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?.to_string();
        let notes = Arc::new(Mutex::new(Vec::new()));
        let kept = notes.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let answer = answer.clone();
                let kept = kept.clone();
                tokio::spawn(async move {
                    let mut bytes = Vec::new();
                    // A client that hangs up is what the tests expect.
                    let _ = listen(stream, answer, &mut bytes).await;
                    kept.lock().push(bytes);
                });
            }
        });
        Ok(Self { address, notes })
    }

    /// Returns what each ended connection has sent so far.
    fn captured_bytes(&self) -> Vec<Vec<u8>> {
        self.notes.lock().clone()
    }

    /// Waits for the end of a connection, and returns what each has sent.
    async fn wait_for_captured_bytes(&self) -> Result<Vec<Vec<u8>>> {
        eventually("a client has connected and hung up", EVENT_TIMEOUT, async || {
            let notes = self.captured_bytes();
            ensure!(!notes.is_empty());
            Ok(notes)
        })
        .await
    }
}

async fn listen(mut stream: TcpStream, answer: Answer, bytes: &mut Vec<u8>) -> std::io::Result<()> {
    match answer {
        Answer::Silence => stream.read_to_end(bytes).await.map(drop),
        Answer::Plain => {
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").await?;
            stream.read_to_end(bytes).await.map(drop)
        }
        // Everything that is heard here was decrypted.
        Answer::Certificate(tls) => tls.accept(stream).await?.read_to_end(bytes).await.map(drop),
        Answer::Relay(address) => relay(stream, TcpStream::connect(address).await?, bytes).await,
    }
}

async fn relay(client: TcpStream, node: TcpStream, bytes: &mut Vec<u8>) -> std::io::Result<()> {
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_node, mut to_node) = node.into_split();
    let there = async {
        let mut chunk = vec![0; 16 * 1024];
        loop {
            match from_client.read(&mut chunk).await? {
                0 => return Err(std::io::Error::from(ErrorKind::UnexpectedEof)),
                count => {
                    bytes.extend_from_slice(&chunk[..count]);
                    to_node.write_all(&chunk[..count]).await?;
                }
            }
        }
    };
    let back = tokio::io::copy(&mut from_node, &mut to_client);
    tokio::select! {
        ended = there => ended,
        ended = back => ended.map(drop),
    }
}

/// Checks that a client has sent only the handshake.
fn is_handshake(mut bytes: &[u8]) -> bool {
    while let [kind, _, _, high, low, rest @ ..] = bytes {
        let length = usize::from(u16::from_be_bytes([*high, *low]));
        // The first byte of HTTP is a letter.
        if !(20..APPLICATION_DATA).contains(kind) {
            return false;
        }
        bytes = rest.get(length..).unwrap_or_default();
    }
    bytes.is_empty()
}

/// Whether bytes contain a token, in part or with the name of its header.
fn contains_token(bytes: &[u8], token: &Token) -> bool {
    let text = token.to_text();
    let secret = &text[text.len() - 20..];
    let has = |word: &str| bytes.windows(word.len()).any(|window| window == word.as_bytes());
    has(secret) || has("authorization") || has("sched_")
}

#[test]
fn client_sends_no_token_to_untrusted_servers() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let token = token(cluster, "submitter", |_| {}).await?;
        let other = ClusterKey::generate()?.issue_node_certificate(&NodeKey::generate()?, 1)?;
        let certificate = Answer::Certificate(ServerTls::new(&other)?);
        for (answer, is_plain) in
            [(Answer::Silence, true), (Answer::Plain, true), (certificate, false)]
        {
            let attacker = Eavesdropper::start(answer).await?;
            let ran = status(&token, &attacker.address).await?;
            ensure!(ran.code != cli::SUCCESS, "{ran}");
            for bytes in attacker.wait_for_captured_bytes().await? {
                ensure!(!contains_token(&bytes, &token), "{bytes:?}");
                let is_right = if is_plain { is_handshake(&bytes) } else { bytes.is_empty() };
                ensure!(is_right, "{bytes:?}");
            }
        }
        // An attacker who passes everything on learns nothing either.
        let between = Eavesdropper::start(Answer::Relay(cluster.nodes[0].client.clone())).await?;
        status(&token, &between.address).await?.expect_success()?;
        let heard = between.wait_for_captured_bytes().await?;
        ensure!(heard.iter().any(|bytes| !is_handshake(bytes)), "no call was made: {heard:?}");
        ensure!(heard.iter().all(|bytes| !contains_token(bytes, &token)), "the token can be read");
        Ok(())
    });
}

/// Runs `schedcli status` against an address.
async fn status(token: &Token, address: &str) -> Result<cli::CliOutput> {
    let mut command = cli::command(&["status", "--deadline", "2s"])?;
    command.env("SCHED_ENDPOINT", address).env("SCHED_TOKEN", token.to_text().as_str());
    cli::run(command, None).await
}

/// The node names an attacker's address as the leader's, as if its answers were forged.
#[test]
fn client_ignores_redirect_to_an_untrusted_server() {
    scenario(Plan::empty(), SCENARIO_TIMEOUT, async |cluster| {
        let other = ClusterKey::generate()?.issue_node_certificate(&NodeKey::generate()?, 1)?;
        let attacker = Eavesdropper::start(Answer::Certificate(ServerTls::new(&other)?)).await?;
        cluster.add_initial_nodes(
            Plan::nodes(1)
                .with_option("--slots", "0")
                .with_option("--advertise", &attacker.address),
        )?;
        cluster.start_and_wait(0).await?;
        let client = cluster.client()?;
        for _ in 0..3 {
            let task = tasks::task(Form::Manual(v1::ManualSchedule {}), tasks::sample(0, 0));
            client
                .submit(tasks::submission(task)?)
                .await
                .context("the address that was given still works")?;
        }
        let heard = attacker.captured_bytes();
        ensure!(heard.iter().all(Vec::is_empty), "{heard:?}");
        Ok(())
    });
}

/// Only nodes can pass on calls for other callers.
#[test]
fn forged_forwarding_metadata_from_clients_is_ignored() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let token = token(cluster, "submitter", |_| {}).await?;
        let follower = &cluster.nodes[cluster.follower().await?];
        let leader = follower.status().await?.leader.context("a leader")?;
        let mut api = SchedulerClient::new(follower.dial(&token)?);
        let task = tasks::task(Form::Manual(v1::ManualSchedule {}), tasks::sample(0, 0));
        let mut request = Request::new(tasks::submit_request(task));
        // A follower refuses a call that another node has passed on.
        metadata::set_forwarded_for(request.metadata_mut(), leader, 1);
        request.metadata_mut().insert(metadata::CLIENT_ORIGIN_KEY, "7".parse()?);
        metadata::set_leader(request.metadata_mut(), "127.0.0.1:9");
        api.submit(request).await.context("the follower believes it")?;
        // So does one that is really a node.
        let task = tasks::task(Form::Manual(v1::ManualSchedule {}), tasks::sample(0, 0));
        let mut request = Request::new(tasks::submit_request(task));
        metadata::set_forwarded_for(request.metadata_mut(), leader, 1);
        let refused = follower.api_as_member()?.submit(request).await;
        ensure!(refused.is_err(), "members are not recognized");
        Ok(())
    });
}

#[test]
fn is_handshake_distinguishes_tls_handshake_from_data() -> Result<()> {
    ensure!(is_handshake(&[22, 3, 1, 0, 2, 1, 0, 21, 3, 3, 0, 1, 0]));
    ensure!(is_handshake(&[]));
    ensure!(!is_handshake(&[22, 3, 1, 0, 1, 1, 23, 3, 3, 0, 1, 0]));
    ensure!(!is_handshake(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"));
    Ok(())
}
