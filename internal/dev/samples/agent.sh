# Runs under nodectl agent, whose sockets are in $1. It writes to the present folder.
sockets=$1

# Transit: NAME.json is the body of a request that decrypts or verifies what was made.
transit() { curl --silent --show-error --fail-with-body --unix-socket "$sockets/vault" --data "$2" "http://localhost/v1/released/$1"; }
field() { grep -o "\"$1\": *\"[^\"]*\""; }
plain=$(base64 < ../plain)
transit keys/transit '{"type": "aes256-gcm96"}' > /dev/null
for version in 1 2; do
	echo "{$(transit encrypt/transit "{\"plaintext\": \"$plain\", \"associated_data\": \"cGxhY2U=\"}" | field ciphertext), \"associated_data\": \"cGxhY2U=\"}" > decrypt.transit.$version.json
	transit keys/transit/rotate '{}' > /dev/null
done
echo "{$(transit encrypt/rsa-2048 "{\"plaintext\": \"$plain\"}" | field ciphertext)}" > decrypt.rsa-2048.1.json
for key in ecdsa-p256 rsa-2048 ed25519; do
	echo "{$(transit sign/$key "{\"input\": \"$plain\"}" | field signature), \"input\": \"$plain\"}" > verify.$key.json
done

# KMS: the answer to Encrypt has the ciphertext as field 1 and the key's ID as field 2. The
# request Decrypt has the ID as field 3.
kms() { curl --silent --show-error --fail --http2-prior-knowledge --unix-socket "$sockets/kms" --header 'Content-Type: application/grpc' --data-binary @- "http://localhost/v2.KeyManagementService/$1"; }
printf '\0\0\0\0\0' | kms Status > /dev/null
id=released/etcd@2
printf '\0\0\0\0\x0f\x0a\x0dold plaintext' | kms Encrypt > answer
[ "$(tail -c ${#id} answer)" = $id ]
{ head -c -$((${#id} + 2)) answer; printf '\x1a'; tail -c $((${#id} + 1)) answer; } > kms.decrypt
rm answer

# age: the file is for the first of two versions.
nodectl key create released/files --type ecdsa-p256 --usage derive
age-plugin-keycustodian released/files > identity.txt
age --encrypt --identity identity.txt --output plain.age ../plain
nodectl key rotate released/files

# PKCS #11: keys that programs made, with an ID, and with a label that is no name.
module=$(ls /usr/lib/*/pkcs11/p11-kit-client.so)
pkcs11-tool --module "$module" --keypairgen --key-type EC:prime256v1 --id 0102 --label zone
pkcs11-tool --module "$module" --keypairgen --key-type EC:prime256v1 --label 'My Key'
pkcs11-tool --module "$module" --list-objects --type pubkey | grep -E '^ *(EC_POINT|label|ID):' > pkcs11.objects
