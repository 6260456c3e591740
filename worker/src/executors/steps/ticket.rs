//! The ticket with which a command reaches its steps.
//!
//! A ticket names the attempt, and holds the attempt's secrets, encrypted with a key of the worker.
//! So a worker that has restarted can still keep the secrets out of the steps, although it never
//! writes them to its disk.

use data_encoding::BASE64URL_NOPAD;
use prost::Message;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use sched_client::worker::link::UNSTORED_KEY;
use sched_proto::v1::write_step_request::Action;
use sched_proto::{v1, worker as pb};
use sched_supervisor::SecretRedactor;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::wire::{Assignment, attempt_to_wire};

/// Maximum size of the secrets in a ticket. An environment variable has at most 128 KiB.
const SECRETS_BYTES_MAX: usize = 64 * 1024;

/// What a ticket says.
#[derive(Message)]
#[prost(skip_debug)]
pub(super) struct Ticket {
    #[prost(message, optional, tag = "1")]
    pub(super) attempt: Option<pb::Attempt>,
    #[prost(bytes = "vec", repeated, tag = "2")]
    secrets: Vec<Vec<u8>>,
    /// Set if the secrets were too large for the ticket. Any text may then hold one.
    #[prost(bool, tag = "3")]
    lacks_secrets: bool,
}

/// Issues and reads tickets.
pub(super) struct TicketKey(LessSafeKey);

impl TicketKey {
    pub(super) fn new(key: &str) -> Self {
        // A SHA-256 hash has the length that the cipher needs.
        let key = UnboundKey::new(&CHACHA20_POLY1305, &Sha256::digest(key)).expect("a valid key");
        Self(LessSafeKey::new(key))
    }

    pub(super) fn issue(&self, assignment: &Assignment) -> Option<String> {
        let mut secrets: Vec<_> = assignment.secrets.values().map(<[u8]>::to_vec).collect();
        let lacks_secrets = secrets.iter().map(Vec::len).sum::<usize>() > SECRETS_BYTES_MAX;
        if lacks_secrets {
            secrets.clear();
        }

        let attempt = Some(attempt_to_wire(assignment.run, assignment.token));
        let mut bytes = Ticket { attempt, secrets, lacks_secrets }.encode_to_vec();

        let nonce: [u8; NONCE_LEN] = rand::random();
        let unique_nonce = Nonce::assume_unique_for_key(nonce);
        self.0.seal_in_place_append_tag(unique_nonce, Aad::empty(), &mut bytes).ok()?;
        Some(BASE64URL_NOPAD.encode(&[&nonce[..], &bytes].concat()))
    }

    /// Returns what a ticket says, or `None` if it was not issued with this key.
    pub(super) fn read(&self, text: &[u8]) -> Option<Ticket> {
        let mut bytes = BASE64URL_NOPAD.decode(text).ok()?;
        let (nonce, sealed) = bytes.split_at_mut_checked(NONCE_LEN)?;

        let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
        let content = self.0.open_in_place(nonce, Aad::empty(), sealed).ok()?;
        Ticket::decode(&*content).ok()
    }
}

impl Ticket {
    /// Keeps the attempt's secrets out of a request. Texts for people are masked. A value is
    /// replaced by a placeholder, because its work is done.
    ///
    /// # Errors
    /// Fails if a name or the parameter of a subtask holds a secret.
    pub(super) fn remove_secrets(&self, request: &mut v1::WriteStepRequest) -> Result<(), String> {
        let redactor = SecretRedactor::new(self.secrets.iter().map(Vec::as_slice));
        let holds_secret = |text: &[u8]| redactor.redact_other(text) != text;
        let mask = |text: &mut String| {
            if self.lacks_secrets && !text.is_empty() {
                "***".clone_into(text);
            }
            *text = String::from_utf8_lossy(&redactor.redact_other(text.as_bytes())).into_owned();
        };

        let mut names = request.answers.iter().map(|answer| &answer.name).chain([&request.name]);
        if names.any(|name| holds_secret(name.as_bytes())) {
            return Err("a name holds a secret, and names are shown to everyone".to_owned());
        }

        mask(&mut request.prompt);
        mask(&mut request.error_type);
        mask(&mut request.unfit_reason);

        match &mut request.action {
            Some(Action::Error(error)) => mask(error),
            Some(Action::ValueJson(value)) if value != "null" => {
                // A value is JSON, in which a secret's own escapes are escaped again.
                let text = serde_json::from_str::<Value>(value).unwrap_or_default();
                let text = text.as_str().unwrap_or_default();
                if self.lacks_secrets
                    || holds_secret(value.as_bytes())
                    || holds_secret(text.as_bytes())
                {
                    let reason = "it may hold a secret; read the secret again where it is needed";
                    *value = json!({ UNSTORED_KEY: reason }).to_string();
                }
            }
            Some(Action::Gather(gather)) if holds_secret(&gather.encode_to_vec()) => {
                return Err("an item holds a secret; give the secret to the subtask's task".into());
            }
            _ => {}
        }
        Ok(())
    }
}
