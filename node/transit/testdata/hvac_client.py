# What hvac's users do, against an agent or a node at VAULT_ADDR. It prints nothing and ends with 0.
import base64
import os

import hvac

server = {"url": os.environ["VAULT_ADDR"], "verify": os.environ.get("VAULT_CACERT", True)}
client = hvac.Client(token=os.environ["VAULT_TOKEN"], **server)
assert client.is_authenticated()
assert not client.sys.is_sealed()
transit = client.secrets.transit


def b64(text):
    return base64.b64encode(text.encode()).decode()


transit.create_key(name="app", mount_point="db")
transit.create_key(name="release", key_type="ecdsa-p256", mount_point="db")
assert transit.list_keys(mount_point="db")["data"]["keys"] == ["app", "release"]

made = transit.encrypt_data(name="app", plaintext=b64("secret"), mount_point="db")["data"]["ciphertext"]
transit.rotate_key(name="app", mount_point="db")
assert transit.read_key(name="app", mount_point="db")["data"]["latest_version"] == 2
made = transit.rewrap_data(name="app", ciphertext=made, mount_point="db")["data"]["ciphertext"]
assert made.startswith("vault:v2:"), made
assert transit.decrypt_data(name="app", ciphertext=made, mount_point="db")["data"]["plaintext"] == b64("secret")

batch = [{"plaintext": b64("one")}, {"plaintext": b64("two")}]
results = transit.encrypt_data(name="app", plaintext="", batch_input=batch, mount_point="db")["data"]["batch_results"]
assert len(results) == 2 and all("ciphertext" in result for result in results), results

signature = transit.sign_data(name="release", hash_input=b64("file"), mount_point="db")["data"]["signature"]
for text, valid in {"file": True, "another": False}.items():
    checked = transit.verify_signed_data(name="release", hash_input=b64(text), signature=signature, mount_point="db")
    assert checked["data"]["valid"] is valid, checked

key = transit.generate_data_key(name="app", key_type="plaintext", mount_point="db")["data"]
assert len(base64.b64decode(key["plaintext"])) == 32
assert len(transit.generate_random_bytes(n_bytes=8, output_format="hex", mount_point="db")["data"]["random_bytes"]) == 16

transit.update_key_configuration(name="app", deletion_allowed=True, mount_point="db")
transit.delete_key(name="app", mount_point="db")
try:
    transit.read_key(name="app", mount_point="db")
    raise AssertionError("a deleted key is there")
except hvac.exceptions.InvalidPath:
    pass
try:
    transit.encrypt_data(name="none", plaintext=b64("secret"), mount_point="db")
    raise AssertionError("a key was made by encrypting with it")
except hvac.exceptions.InvalidRequest as error:
    assert "encryption key not found" in str(error), error
try:
    hvac.Client(token="another", **server).secrets.transit.list_keys(mount_point="db")
    raise AssertionError("another token is let in")
except hvac.exceptions.Forbidden as error:
    assert "permission denied" in str(error), error
