//! Signs webhooks according to the Standard Webhooks specification, so that receivers can verify
//! them with an existing library.
//!
//! The receiver and the cluster share a secret, which is `whsec_` followed by a base64 key. The
//! signature covers the id, the time and the body. While the secret is being rotated, each
//! notification is signed with both the old and the new secret.

use bytes::Bytes;
use data_encoding::{BASE64, BASE64_NOPAD};
use ring::hmac;

/// Prefix of a signing secret. The base64-encoded key follows it.
const SECRET_PREFIX: &str = "whsec_";

/// Decodes the HMAC key from a signing secret. If the secret is not valid base64, its raw bytes are
/// used as the key.
fn hmac_key(secret: &[u8]) -> hmac::Key {
    let text = secret.strip_prefix(SECRET_PREFIX.as_bytes()).unwrap_or(secret);
    let text = text.trim_ascii();

    // Treat base64 padding as optional, because the receivers' libraries do the same.
    let padding = text.iter().rev().take_while(|byte| **byte == b'=').count();
    let decoded = BASE64_NOPAD.decode(&text[..text.len() - padding]).ok();

    hmac::Key::new(hmac::HMAC_SHA256, decoded.as_deref().unwrap_or(secret))
}

/// Returns the value of the `webhook-signature` header, with one signature per secret.
pub(super) fn sign(secrets: &[Bytes], id: &str, seconds: i64, body: &str) -> String {
    let content = format!("{id}.{seconds}.{body}");
    let signature = |secret: &Bytes| {
        let tag = hmac::sign(&hmac_key(secret), content.as_bytes());
        format!("v1,{}", BASE64.encode(tag.as_ref()))
    };

    let signatures: Vec<String> = secrets.iter().map(signature).collect();
    signatures.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example of the specification.
    #[test]
    fn signatures_match_the_standard_webhooks_example() {
        let id = "msg_p5jXN8AQM9LWM0D4loKWxJek";
        let body = r#"{"test": 2432232314}"#;
        let secret = Bytes::from_static(b"whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw");
        let expected = "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=";
        assert_eq!(sign(std::slice::from_ref(&secret), id, 1_614_265_330, body), expected);
        let plain = Bytes::from_static(b"MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw");
        let both = format!("{expected} {expected}");
        assert_eq!(sign(&[secret, plain], id, 1_614_265_330, body), both);
        assert_ne!(sign(&[Bytes::from_static(b"not base64!")], id, 1_614_265_330, body), expected);
    }

    /// The signature is that of standardwebhooks 1.4.2 for Python, with both secrets.
    #[test]
    fn base64_secret_is_accepted_without_padding() {
        for secret in ["whsec_AAECAwQFBgcICQoLDA0ODw==", "whsec_AAECAwQFBgcICQoLDA0ODw"] {
            let signature =
                sign(&[Bytes::from_static(secret.as_bytes())], "a", 1_767_225_600, "{}");
            assert_eq!(signature, "v1,ng9RTyO4QY/D4Efx3Re64bZEg5120kYQA0Tm7/eWetY=", "{secret}");
        }
    }
}
