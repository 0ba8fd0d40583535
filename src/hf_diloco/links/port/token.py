"""Creates and parses auth tokens of the form ``<secret>.<certificate SHA-256>`` (or ``<secret>`` without TLS)."""

import datetime
import hashlib
import re
import ssl
import stat
from pathlib import Path
from typing import NamedTuple

from hf_diloco.errors import ConfigError

SYNCER_SECRET_PREFIX = "hf-diloco-syncer."
_FINGERPRINT = re.compile(r"[0-9a-f]{64}")
_MAX_SECRET_BYTES = 4096
_TOKEN = re.compile(r"[0-9a-f]{64}(\.[0-9a-f]{64})?")
_PRIVATE_KEY = "PRIVATE KEY-----"


class Token(NamedTuple):
    """A parsed auth token: the secret and an optional certificate fingerprint."""

    secret: str
    fingerprint: str | None  # of the only trusted certificate; None without TLS


def read_token(text: str) -> Token:
    """Split a token into its parts. Raises `ConfigError` if it is truncated or damaged."""
    if text.strip().startswith(SYNCER_SECRET_PREFIX):
        raise ConfigError("The auth token is a syncer secret, which only the syncer may have. Use the file `token`.")
    secret, dot, fingerprint = text.strip().partition(".")
    if not secret or (dot and not _FINGERPRINT.fullmatch(fingerprint)):
        raise ConfigError(
            f"The auth token is damaged ({len(text.strip())} characters; expected a secret, a dot and 64 hex digits). "
            "Copy the file `token` from the syncer's run directory again."
        )
    return Token(secret, fingerprint or None)


def write_token(secret: str, certificate: str | None) -> str:
    """Build an auth token from a secret and a PEM certificate."""
    return secret if certificate is None else f"{secret}.{fingerprint(_der(certificate))}"


def with_fingerprint(token: str, pinned: str | None) -> str:
    """Return the auth token with its certificate fingerprint replaced, to connect to another shard of the run."""
    own = read_token(token)
    return own.secret if own.fingerprint is None else f"{own.secret}.{pinned or own.fingerprint}"


def fingerprint(certificate: bytes) -> str:
    """Return the SHA-256 of a DER certificate in hex."""
    return hashlib.sha256(certificate).hexdigest()


def make_certificate() -> str:
    """Generate a private key and a self-signed certificate in PEM format.

    The certificate has no host name and never expires, because learners only verify its fingerprint.
    """
    from cryptography import x509  # takes 0.1 s, and is needed once per run
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "hf-diloco syncer")])
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime.datetime(2000, 1, 1))
        .not_valid_after(datetime.datetime(9999, 12, 31))
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    unencrypted = serialization.NoEncryption()
    key_text = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, unencrypted)
    return (key_text + certificate.public_bytes(pem)).decode("ascii")


def _der(text: str) -> bytes:
    """Extract the DER certificate from a PEM key and certificate file. Raises `ValueError` if it is missing."""
    start = text.index(ssl.PEM_HEADER)
    return ssl.PEM_cert_to_DER_cert(text[start:])


def is_secret_file(path: Path) -> bool:
    """Return whether a file is an auth token, a syncer secret or a TLS key. Checks the content, not only the name."""
    try:
        info = path.stat()
        if not stat.S_ISREG(info.st_mode) or info.st_size > _MAX_SECRET_BYTES:
            return False
        text = path.read_bytes().decode("ascii", errors="ignore").replace("\0", "").strip()  # also UTF-16
    except OSError:
        return False
    if token := _TOKEN.fullmatch(text):  # without TLS, a token looks like a checksum
        return bool(token[1]) or "token" in path.name or not info.st_mode & 0o077
    return text.startswith(SYNCER_SECRET_PREFIX) or ("certificate.pem" in path.name and _PRIVATE_KEY in text)
