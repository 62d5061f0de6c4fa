package e2e

const easyRSA = "/usr/share/easy-rsa/easyrsa"

// caOrigin is a program with which a CA was run before it moves in.
type caOrigin struct {
	name string
	// script makes the CAs root and issuing. For each it leaves CA.key, CA.crt, its CRL as CA.crl, the revocations
	// to import as CA.revoked, a good certificate CA-good.crt, and a revoked one, CA-bad.crt.
	script string
	// rolloverFlags are needed where certificates have no key IDs, so that only a name tells two roots apart.
	rolloverFlags string
	// namesSerial is true if certificates identify their issuer by its serial number, which no cross-certificate has.
	namesSerial bool
}

var caOrigins = []caOrigin{
	{name: "openssl", script: opensslCA + `
echo 1000 | tee root.number > issuing.number
settings='crlnumber=$name.number crl_extensions=crl'
request root; as root -selfsign -extensions authority -days 3000 -in root.csr -out root.crt
populate -crl_reason superseded
cp root.index root.revoked; cp issuing.crl issuing.revoked`},

	{name: "openssl-v1", rolloverFlags: `--subject "CN=root 2"`, script: opensslCA + `
ids='subjectKeyIdentifier=none authorityKeyIdentifier=none'
v1=$(openssl req -help 2>&1 | grep -o -e -x509v1 || true) # the default before OpenSSL 3.2
openssl req -x509 $v1 -config /dev/null -newkey rsa:2048 -noenc -keyout root.key -subj /CN=root -days 3000 -out root.crt
populate
[[ $(openssl x509 -in root.crt -text) = *'Version: 1 '* ]]
[[ $(openssl crl -in root.crl -text) = *'Version 1 '* ]]
cp root.crl root.revoked; cp issuing.crl issuing.revoked`},

	{name: "certtool", script: `
issue() { # NAME ISSUER DAYS SETTING...
	certtool --generate-privkey --key-type ecdsa --outfile $1.key
	printf '%s\n' "cn = $1" "organization = Zürich" "expiration_days = $3" "${@:4}" > template
	how="--generate-certificate --load-ca-certificate $2.crt --load-ca-privkey $2.key"
	[ $1 != $2 ] || how=--generate-self-signed
	certtool $how --load-privkey $1.key --template template --outfile $1.crt
}
issue root root 3000 ca cert_signing_key crl_signing_key
issue issuing root 1000 ca cert_signing_key crl_signing_key 'path_len = 0'
for ca in root issuing; do
	issue $ca-good $ca 100 signing_key; issue $ca-bad $ca 100 signing_key
	echo 'crl_next_update = 30' > template
	certtool --generate-crl --load-ca-certificate $ca.crt --load-ca-privkey $ca.key --load-certificate $ca-bad.crt \
		--template template --outfile $ca.crl
	cp $ca.crl $ca.revoked
done`},

	{name: "easy-rsa", namesSerial: true, script: `
as() { ` + easyRSA + ` --batch --use-algo=ec --curve=prime256v1 --pki-dir="$PWD/$1" "${@:2}"; }
as root init-pki; as root --req-cn=root build-ca nopass
as issuing init-pki; as issuing --req-cn=issuing build-ca nopass subca
as root import-req issuing/reqs/ca.req issuing; as root sign-req ca issuing
cp root/issued/issuing.crt issuing/ca.crt
for ca in root issuing; do
	as $ca --days=100 build-server-full $ca-good nopass; as $ca --days=100 build-client-full $ca-bad nopass
	cp $ca/issued/$ca-{good,bad}.crt .
	as $ca revoke $ca-bad superseded; as $ca gen-crl
	cp $ca/private/ca.key $ca.key; cp $ca/ca.crt $ca.crt; cp $ca/crl.pem $ca.crl
done
cp root.crl root.revoked; cp issuing/index.txt issuing.revoked`},
}

// opensslCA defines the functions for a CA that is run with openssl ca. populate makes everything below the root.
const opensslCA = `
settings= ids='subjectKeyIdentifier=hash authorityKeyIdentifier=keyid'
as() {
	[ -e $1.index ] || { touch $1.index; echo 1000 > $1.serial; }
	printf '%s\n' [ca] default_ca=own [own] name=$1 database=$1.index serial=$1.serial new_certs_dir=. \
		default_md=sha256 default_crl_days=30 policy=names $settings [names] commonName=supplied \
		[authority] basicConstraints=critical,CA:true keyUsage=critical,keyCertSign,cRLSign $ids \
		[leaf] basicConstraints=CA:false $ids [crl] authorityKeyIdentifier=keyid > ca.cnf
	openssl ca -batch -config ca.cnf -cert $1.crt -keyfile $1.key "${@:2}"
}
populate() {
	request issuing; as root -extensions authority -days 1000 -in issuing.csr -out issuing.crt
	for ca in root issuing; do
		for leaf in $ca-good $ca-bad; do
			request $leaf; as $ca -extensions leaf -days 100 -in $leaf.csr -out $leaf.crt
		done
		as $ca -revoke $ca-bad.crt "$@"; as $ca -gencrl -out $ca.crl
	done
}`
