# Arguments: the curve of the CA, the curve of OpenSSL's key, and the hash with which the CA signs.
nodectl() { "$PROGRAM" "$@"; }
ca=$(echo $1 | tr P p)
nodectl key create $ca --type ecdsa-$ca
openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:$2 -out other.key

# OpenSSL certifies our request, and its chain is stored. The second request replaces the first.
nodectl key csr $ca --subject CN=First --out own.csr
nodectl key csr $ca --subject CN=Own --out own.csr
openssl req -x509 -key other.key -subj /CN=Other -out other.crt
openssl x509 -req -in own.csr -CA other.crt -CAkey other.key -out own.crt
nodectl key certificate set $ca other.crt own.crt
test "$(nodectl key certificate show $ca)" = "$(cat own.crt other.crt)"

# We certify OpenSSL's request, whose key has explicit parameters.
nodectl key certificate sign $ca --self --ca --subject CN=Root --valid-for 9d --out root.crt
nodectl key certificate set $ca root.crt
openssl ec -in other.key -param_enc explicit -out explicit.key
openssl req -new -key explicit.key -subj /CN=leaf -out leaf.csr
nodectl key certificate sign $ca --csr leaf.csr --valid-for 1d --out leaf.crt 2>review
grep "ECDSA $2, sha256" review
test "$(openssl x509 -in leaf.crt -noout -pubkey)" = "$(openssl pkey -in other.key -pubout)"
openssl x509 -in leaf.crt -noout -text | grep ecdsa-with-$3
openssl verify -check_ss_sig -CAfile root.crt leaf.crt

# OpenSSL accepts the renewed root and the CRLs.
nodectl key certificate sign $ca --renew root.crt --valid-for 20d --out renewed.crt
nodectl key certificate sign $ca --crl --valid-for 1d --out ca.crl
openssl verify -check_ss_sig -CAfile renewed.crt -crl_check -CRLfile ca.crl leaf.crt
nodectl key certificate sign $ca --crl --from ca.crl --revoke leaf.crt --valid-for 1d --out ca.crl
openssl verify -CAfile renewed.crt -crl_check -CRLfile ca.crl leaf.crt 2>&1 | grep 'certificate revoked'

# We take over a CA of OpenSSL from a PKCS #12 file, and continue its CRL.
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:$1 -noenc -keyout old.key -subj /CN=Old -out old.crt
openssl req -x509 -key other.key -subj /CN=leaf -CA old.crt -CAkey old.key -out revoked.crt
printf '[old]\ndatabase=index.txt\ndefault_md=sha256\ncertificate=old.crt\nprivate_key=old.key\n' >old.cnf
touch index.txt
openssl ca -config old.cnf -name old -revoke revoked.crt
openssl ca -config old.cnf -name old -gencrl -crldays 1 -out old.crl
openssl pkcs12 -export -inkey old.key -in old.crt -passout pass: -out old.p12
openssl pkcs12 -nodes -in old.p12 -passin pass: | nodectl key import old-$ca - --yes
nodectl key certificate sign old-$ca --crl --from old.crl --valid-for 1d --out next.crl
openssl verify -CAfile old.crt -crl_check -CRLfile next.crl revoked.crt 2>&1 | grep 'certificate revoked'
