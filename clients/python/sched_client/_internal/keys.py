"""Cluster keys, fingerprints and tokens.

This module follows the same rules as the Rust crate ``sched-trust``.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import re
from dataclasses import dataclass, field, replace

#: Salt for key derivation. It ensures that other programs derive different keys, even
#: if they start from the same key.
_SALT = b"sched cluster key 1"
#: The bytes just before the 32-byte key in ``ECPrivateKey`` (RFC 5915). They occur
#: nowhere earlier in a key file.
_BEFORE_SCALAR = b"\x02\x01\x01\x04\x20"


def base32(data: bytes) -> str:
    """Returns the text form of keys and secrets: lower-case base32 without padding."""
    return base64.b32encode(data).decode().rstrip("=").lower()


def fingerprint_of(certificate: bytes) -> str:
    """Returns the fingerprint of a DER certificate.

    It is the first 128 bits of the SHA-256 hash, encoded as 26 characters.
    """
    return base32(hashlib.sha256(certificate).digest()[:16])


def parse_fingerprint(text: str) -> str:
    """Returns a fingerprint in lower case. Raises ``ValueError`` if it is invalid."""
    fingerprint = text.strip().lower()
    if not re.fullmatch(r"[a-z2-7]{26}", fingerprint):
        raise ValueError(
            f"{text[:100]!r} is not a fingerprint; "
            "expected 26 characters from a to z and 2 to 7"
        )
    return fingerprint


@dataclass(frozen=True)
class AccessToken:
    """The token that a caller authenticates with. ``repr`` hides the secret."""

    cluster: str
    """Fingerprint of the only cluster to which it may be sent."""
    id: int
    secret: str = field(repr=False)

    @classmethod
    def parse(cls, text: str) -> AccessToken:
        """Parses a token of the form ``sched_FINGERPRINT_ID_SECRET``.

        Raises ``ValueError`` if it is invalid. The message never contains the secret.
        """
        text = text.strip().lower()
        if not text:
            raise ValueError("the token is empty")
        if not text.startswith("sched_"):
            raise ValueError("this is not a token; a token begins with `sched_`")

        match = re.fullmatch(
            r"sched_([a-z2-7]{26})_(0|[1-9][0-9]{0,19})_([a-z2-7]{52})", text
        )
        if match is None:
            raise ValueError(
                "the token is damaged; expected `sched_FINGERPRINT_ID_SECRET`; "
                "was it copied completely?"
            )

        cluster, id, secret = match.groups()
        return cls(cluster, int(id), secret)

    def of(self, cluster: str) -> AccessToken:
        """Returns a copy of this token with another cluster's fingerprint."""
        return replace(self, cluster=cluster)

    @property
    def text(self) -> str:
        """The whole token, with its secret."""
        return f"sched_{self.cluster}_{self.id}_{self.secret}"


def pem_blocks(text: str) -> list[tuple[str, bytes]]:
    """Returns the tag and the decoded content of each block in a PEM file.

    Raises ``ValueError`` for invalid base64.
    """
    blocks = re.findall(
        r"-----BEGIN ([A-Z0-9 ]+)-----(.*?)-----END \1-----", text, re.DOTALL
    )
    return [(tag, base64.b64decode(body)) for tag, body in blocks]


def admin_token(key_file: str) -> AccessToken:
    """Returns the admin token, which every holder of the cluster key can compute.

    Raises ``ValueError`` for a damaged key file.
    """
    blocks = pem_blocks(key_file)
    keys = [content for tag, content in blocks if tag == "PRIVATE KEY"]
    certificates = [content for tag, content in blocks if tag == "CERTIFICATE"]
    if len(keys) != 1 or not certificates:
        raise ValueError(
            "is not a cluster key; expected one private key in PKCS#8 and its "
            "certificate, as from `schednode key`"
        )

    scalar = keys[0].partition(_BEFORE_SCALAR)[2][:32]
    if len(scalar) != 32:
        raise ValueError(
            "the private key cannot be read; expected a P-256 key in PKCS#8, "
            "as from `schednode key`"
        )

    secret = base32(_derive(scalar, b"admin token"))
    return AccessToken(cluster=fingerprint_of(certificates[0]), id=0, secret=secret)


def _derive(key: bytes, label: bytes) -> bytes:
    """Derives a key of 32 bytes with HKDF-SHA-256 (RFC 5869)."""
    root = hmac.digest(_SALT, key, "sha256")
    info = len(label).to_bytes(8, "big") + label
    # HKDF-Expand needs only one round, because one SHA-256 hash already has 32 bytes.
    return hmac.digest(root, info + b"\x01", "sha256")
