package e2e

// These scripts complete the recipes of the agent's pages, which show only the lines that concern keycustodian. A page's
// lines replace KEY_LINES. Later scripts use the keys and files of earlier ones.
const (
	gitRecipe = `nodectl key rotate ssh/me
git init --quiet work
git -C work -c gpg.format=ssh -c user.signingkey="key::$(cat me.pub)" -c user.name=me -c user.email=me@example.org \
    commit --quiet --allow-empty --gpg-sign --message signed
echo "me@example.org $(cat me.pub)" > allowed
git -C work -c gpg.ssh.allowedSignersFile="$PWD/allowed" verify-commit HEAD
`

	digestRecipe = `date > file
OPENSSL_CONF=openssl.cnf openssl dgst -engine pkcs11 -keyform engine -sign 'pkcs11:object=app/www' -sha256 -out file.sig file
nodectl key public app/www > www.pub
openssl dgst -sha256 -verify www.pub -signature file.sig file
`

	generateRecipe = `nodectl agent --prefix app/ -- pkcs11-tool --module "$MODULE" --keypairgen --key-type EC:prime256v1 --id 0102 --label zone
openssl dgst -sha256 -binary -out digest file
pkcs11-tool --module "$MODULE" --sign -m ECDSA --id 0102 -i digest -o file.sig --signature-format openssl
nodectl key public app/id-0102 > zone.pub
openssl dgst -sha256 -verify zone.pub -signature file.sig file
`

	selfTestRecipe = `nodectl key create app/test/rsa --type rsa-2048 --legacy
nodectl agent --prefix app/test/ -- pkcs11-tool --module "$MODULE" --test
`

	stepCARecipe = `nodectl key create app/ca --type ecdsa-p256
openssl req -new -x509 -noenc -newkey ec -pkeyopt ec_paramgen_curve:P-256 -keyout root.key -subj /CN=Root -days 3650 -out root.crt
OPENSSL_CONF=openssl.cnf openssl req -new -engine pkcs11 -keyform engine -key 'pkcs11:object=app/ca' -subj /CN=Intermediate \
    -addext basicConstraints=critical,CA:true,pathlen:0 -out ca.csr
openssl x509 -req -in ca.csr -copy_extensions copy -CA root.crt -CAkey root.key -days 365 -out ca.crt
cat > ca.json <<END
{
  "root": "root.crt", "crt": "ca.crt",
KEY_LINES  "address": "127.0.0.1:8445", "dnsNames": ["localhost"],
  "db": {"type": "badgerv2", "dataSource": "ca"},
  "authority": {"provisioners": [{"type": "ACME", "name": "acme"}]}
}
END
step-ca ca.json &
curl --retry 9 --retry-connrefused --silent --fail --cacert root.crt https://localhost:8445/acme/acme/directory
kill $!
`

	relayRecipe = `nodectl agent --dir /run/www-keys --group www-data --protocols pkcs11 --certificates certificates &
eval "$(nodectl agent --dir /run/www-keys --env --relay)"
`

	nginxRecipe = `cat > nginx.conf <<END
env P11_KIT_SERVER_ADDRESS;
env OPENSSL_CONF;
worker_processes 2;
pid nginx.pid;
error_log stderr;
user www-data;
events {}
http {
  access_log off;
  client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
  server {
    listen 127.0.0.1:8443 ssl;
KEY_LINES    return 200 "served\n";
  }
}
END
OPENSSL_CONF=$PWD/openssl.cnf nginx -p "$PWD" -c nginx.conf
curl --no-progress-meter --cacert certificates/www.crt https://localhost:8443/
kill "$(cat nginx.pid)"
`

	renewalRecipe = `nodectl key rotate app/www
OPENSSL_CONF=openssl.cnf openssl req -new -engine pkcs11 -keyform engine -key 'pkcs11:id=app%2Fwww%402' \
    -subj /CN=localhost -addext subjectAltName=DNS:localhost -out www-2.csr
OPENSSL_CONF=openssl.cnf openssl x509 -req -in www-2.csr -copy_extensions copy -engine pkcs11 -keyform engine \
    -key 'pkcs11:id=app%2Fwww%402' -days 90 -out certificates/www-2.crt
nodectl key public app/www@2 > www-2.pub
openssl x509 -in certificates/www-2.crt -noout -pubkey | cmp - www-2.pub
`

	apacheRecipe = `cat > httpd.conf <<END
LoadModule mpm_event_module /usr/lib/apache2/modules/mod_mpm_event.so
LoadModule authz_core_module /usr/lib/apache2/modules/mod_authz_core.so
LoadModule ssl_module /usr/lib/apache2/modules/mod_ssl.so
ServerName localhost
PidFile httpd.pid
ErrorLog httpd.log
User www-data
Group www-data
Listen 127.0.0.1:8446
SSLEngine on
SSLCertificateFile certificates/www.crt
SSLCertificateKeyFile "pkcs11:id=app%2Fwww%401;type=private"
END
OPENSSL_CONF=$PWD/openssl.cnf apache2 -d "$PWD" -f httpd.conf
curl --retry 9 --retry-connrefused --silent --cacert certificates/www.crt https://localhost:8446/ > /dev/null
kill "$(cat httpd.pid)"
`

	gnuTLSRecipe = `gnutls-serv --quiet --port 8444 --provider "$MODULE" \
    --x509certfile certificates/www.crt --x509keyfile 'pkcs11:id=app%2Fwww%401;type=private' &
curl --retry 9 --retry-connrefused --silent --cacert certificates/www.crt https://localhost:8444/ > /dev/null
kill $!
`

	powerDNSRecipe = `printf '%s\n' '@ 60 SOA ns admin 1 60 60 600 60' '@ 60 NS ns' 'ns 60 A 127.0.0.1' > zone
echo "zone \"example.test\" { type native; file \"$PWD/zone\"; };" > named.conf
printf '%s\n' launch=bind bind-config=named.conf bind-dnssec-db=keys.db socket-dir=. \
    local-address=127.0.0.1:8053 security-poll-suffix= > pdns.conf
pdnsutil --config-dir=. create-bind-db keys.db
pdnsutil --config-dir=. hsm assign example.test ecdsa256 ksk keycustodian keycustodian 0000 dns/zone@1 dns/zone@1
pdns_server --config-dir=. &
for try in $(seq 60); do drill -t -p 8053 @127.0.0.1 example.test SOA | grep NOERROR && break; sleep 1; done
drill -p 8053 @127.0.0.1 example.test AXFR | ldns-verify-zone
kill $!
`

	openDNSSECRecipe = `cat > conf.xml <<END
<Configuration><RepositoryList><Repository name="cluster">
  <Module>$MODULE</Module><TokenLabel>keycustodian</TokenLabel><PIN>0000</PIN>
</Repository></RepositoryList></Configuration>
END
nodectl agent --prefix app/ -- ods-hsmutil -c conf.xml generate cluster ecdsa 256
nodectl agent --prefix app/ -- ods-hsmutil -c conf.xml list cluster
`

	hvacRecipe = `cat > encrypt.py <<END
import base64, hvac, os
client = hvac.Client(os.environ["VAULT_ADDR"], os.environ["VAULT_TOKEN"])
made = client.secrets.transit.encrypt_data("tables", base64.b64encode(b"secret").decode(), mount_point="app")
print(made["data"]["ciphertext"])
END
nodectl agent --listen 127.0.0.1:0 -- python3 encrypt.py
`

	kmsRecipe = `nodectl agent --dir kms --kms-key app/etcd &
nodectl agent --dir kms --env # waits for the socket
printf '\0\0\0\0\0' |
    curl -sS --http2-prior-knowledge --unix-socket kms/kms \
        -H 'Content-Type: application/grpc' --data-binary @- http://localhost/v2.KeyManagementService/Status |
    grep -aoE '[[:graph:]]{2,}'
`
)
