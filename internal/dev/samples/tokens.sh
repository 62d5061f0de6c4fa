# Runs under nodectl agent. It writes tokens of the Transit API to the present folder, each to token.NAME.
vault() { curl --silent --show-error --fail-with-body --header 'X-Vault-Request: true' --header "X-Vault-Token: $VAULT_TOKEN" "$VAULT_ADDR/v1/$1" "${@:2}"; }
token() { vault auth/token/create --data "$2" | grep -o '"client_token": *"[^"]*' | sed 's/.*"//' > "token.$1"; }
as() { VAULT_TOKEN=$(cat "token.$1") "${@:2}"; }

token parent '{"display_name": "sample", "meta": {"team": "red"}}'
as parent token child '{}'
token counted '{"num_uses": 3}'
as counted vault released/keys/aes-256
token no-keys '{"policies": ["default"]}'
token revoked '{}'
as revoked vault auth/token/revoke-self --data '{}'
token renewable '{"ttl": "24h", "explicit_max_ttl": "48h"}'
token expired '{"ttl": "1s"}'

# The path released/again is mounted a second time, so its keys have another prefix.
for path in again unmounted; do
	vault sys/mounts/released/$path --data '{"type": "transit"}'
	vault released/$path/keys/first --data '{}'
	vault sys/mounts/released/$path --request DELETE
done
vault sys/mounts/released/again --data '{"type": "transit", "description": "sample"}'
vault released/again/keys/second --data '{}'
echo "{$(vault released/again/encrypt/second --data "{\"plaintext\": \"$(base64 < ../plain)\"}" | grep -o '"ciphertext": *"[^"]*"')}" > decrypt.json

# Version 1 is disabled with the agent's mark.
vault released/again/keys/second/rotate --data '{}'
vault released/again/keys/second/config --data '{"min_decryption_version": 2}'
