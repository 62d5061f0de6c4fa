# hvac logs in as the clients of docs/integration/move-from-vault.md. It prints nothing and ends with 0.
import os
from pathlib import Path

import hvac


def refused(call):
    try:
        call()
    except hvac.exceptions.Forbidden:
        return True
    return False


def jwt(client, secret):
    # Older versions of hvac do not keep the token of this method.
    client.token = client.auth.jwt.jwt_login("shop", secret)["auth"]["client_token"]


def kubernetes(client, secret):
    client.auth.kubernetes.login("shop", secret)


def approle(client, secret):
    client.auth.approle.login("billing", secret)


for login, right, wrong in [
    (jwt, "web.jwt", "other.jwt"),
    (kubernetes, "web.jwt", "other.jwt"),
    (approle, "billing.token", "db.token"),
]:
    client = hvac.Client(os.environ["VAULT_ADDR"], token="ended", verify=os.environ["VAULT_CACERT"])
    assert refused(lambda: login(client, Path(wrong).read_text())), login
    assert not client.is_authenticated(), login
    login(client, Path(right).read_text())
    assert client.is_authenticated(), login
    transit = client.secrets.transit
    made = transit.encrypt_data("orders", "c2VjcmV0")["data"]["ciphertext"]
    assert transit.decrypt_data("orders", made)["data"]["plaintext"] == "c2VjcmV0", login
    transit.rewrap_data("orders", transit.generate_data_key("orders", "plaintext")["data"]["ciphertext"])
    assert refused(lambda: transit.rotate_key("orders")), login
    assert refused(lambda: transit.encrypt_data("release", "c2VjcmV0")), login
