# Prints the samples of format_test.go, made from docs/format.md with Python's cryptography.
from base64 import b64encode
from hashlib import sha256
from cryptography.hazmat.primitives.ciphers.aead import AESGCM


def ciphertext(version, nonce, plaintext, associated_data=b"", context=b""):
    key = bytes([version]) * 32  # of the test's custodian
    marker = ""
    if context:
        fields = b"".join(len(field).to_bytes(8, "big") + field for field in (context, associated_data))
        marker, associated_data = "WithContext1", b"keycustodian transit context v1 " + sha256(fields).hexdigest().encode()
    content = nonce + AESGCM(key).encrypt(nonce, plaintext, associated_data)
    return f"vault:v{version}:{marker}{b64encode(content).decode()}"


print(ciphertext(1, b"\xa1" * 12, b"a secret"))
print(ciphertext(12, b"\xa2" * 12, b"a secret", b"row 7"))
print(ciphertext(1, b"\xa3" * 12, b"a secret", b"row 7", b"tenant"))
