#!/bin/bash
# Issues a certificate with an extension that nodectl key certificate sign does not support. openssl first signs a
# draft with a throwaway key. This script then replaces the draft's signature with one by a key in the cluster, which
# must have the type ecdsa-p384. It writes signed.der and signature.der to the current directory.
#
# Usage: bash sign-draft.sh KEY DRAFT CERTIFICATE
#
# To create the certificate of the root whose key is root-ca:
#
#   openssl genpkey -algorithm ec -pkeyopt ec_paramgen_curve:P-384 -out throwaway.key
#   nodectl key public root-ca > root.pub
#   printf '%s\n' basicConstraints=critical,CA:true keyUsage=critical,keyCertSign,cRLSign authorityKeyIdentifier=none > root.ext
#   openssl x509 -new -subj '/CN=Example Root' -force_pubkey root.pub -key throwaway.key -sha384 -days 3650 -extfile root.ext -out draft.pem
#   bash sign-draft.sh root-ca draft.pem root.pem
#
# To issue a certificate for issuing.csr, first copy the root with the throwaway key. The copy supplies the issuer:
#
#   openssl x509 -in root.pem -key throwaway.key -out throwaway.pem
#   printf '%s\n' basicConstraints=critical,CA:true,pathlen:0 keyUsage=critical,keyCertSign,cRLSign > issuing.ext
#   openssl x509 -req -in issuing.csr -CA throwaway.pem -CAkey throwaway.key -sha384 -days 1825 -extfile issuing.ext -out draft.pem
#   bash sign-draft.sh root-ca draft.pem issuing.pem
#   openssl verify -check_ss_sig -CAfile root.pem issuing.pem
set -eo pipefail

openssl asn1parse -in "$2" -strparse 4 -noout -out signed.der
nodectl key sign "$1" --in signed.der --hash sha384 --out signature.der --reason "$3"

ecdsa_with_sha384=300A06082A8648CE3D040303
bit_string_header=$(printf 03%02X00 $(($(wc -c < signature.der) + 1)))
body=$(basenc --base16 -w0 signed.der)$ecdsa_with_sha384$bit_string_header$(basenc --base16 -w0 signature.der)
printf 3082%04X%s $((${#body} / 2)) "$body" | basenc --base16 -d | openssl x509 -inform der -out "$3"
