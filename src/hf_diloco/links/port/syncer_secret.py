"""The syncer secret: a syncer's credentials in one line, so that they can be created before the run starts.

Its form is ``hf-diloco-syncer.<secret>.<private key and certificate>``, with the last part as base64-encoded PEM.
"""

import base64
import hashlib
import os
import secrets
from typing import NamedTuple

from hf_diloco.config import read_secret_file
from hf_diloco.errors import ConfigError
from hf_diloco.links.port.token import SYNCER_SECRET_PREFIX, make_certificate, write_token

VARIABLE = "HF_DILOCO_SYNCER_SECRET"
FILE_VARIABLE = "HF_DILOCO_SYNCER_SECRET_FILE"


class SyncerSecret(NamedTuple):
    """The secret that the syncer shares with its learners, and its private key and certificate as PEM."""

    secret: str
    certificate: str

    @classmethod
    def create(cls) -> SyncerSecret:
        return cls(secrets.token_hex(32), make_certificate())

    def token(self) -> str:
        """Return the auth token for the learners. It does not contain the private key."""
        return write_token(self.secret, self.certificate)

    def operator_key(self) -> str:
        """Return the key that may stop the run and evict learners. It cannot be derived without the private key."""
        return hashlib.sha256(f"hf-diloco operator|{self.secret}|{self.certificate.strip()}".encode()).hexdigest()

    def text(self) -> str:
        return f"{SYNCER_SECRET_PREFIX}{self.secret}.{base64.urlsafe_b64encode(self.certificate.encode()).decode()}"


def given_syncer_secret() -> SyncerSecret | None:
    """Return the syncer secret that the environment specifies, if any. Raises `ConfigError` if it is unusable."""
    text = os.environ.get(VARIABLE)
    path = os.environ.get(FILE_VARIABLE)
    if text and path:
        raise ConfigError(f"Both {VARIABLE} and {FILE_VARIABLE} are set. Use one.")
    if path:
        return parse_syncer_secret(read_secret_file(os.path.expanduser(path), repair=True), path)
    return parse_syncer_secret(text.strip(), VARIABLE) if text else None


def parse_syncer_secret(text: str, source: str) -> SyncerSecret:
    """Parse the text of a syncer secret. Raise `ConfigError`, which names ``source``, if it is unusable."""
    from cryptography import x509
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    remedy = "Use the file `syncer-secret` from `hf-diloco token create`; the file `token` is for learners."
    if not text.startswith(SYNCER_SECRET_PREFIX):
        raise ConfigError(f"{source} is not a syncer secret. {remedy}")
    try:
        secret, encoded = text.removeprefix(SYNCER_SECRET_PREFIX).split(".")
        pem = base64.urlsafe_b64decode(encoded)
        public_key = load_pem_private_key(pem, password=None).public_key()
        if len(bytes.fromhex(secret)) == 32 and public_key == x509.load_pem_x509_certificate(pem).public_key():
            return SyncerSecret(secret, pem.decode("ascii"))
    except ValueError:
        pass  # its message could quote the secret
    raise ConfigError(f"The syncer secret in {source} is damaged ({len(text)} characters). {remedy}")
