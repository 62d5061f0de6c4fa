// Command yubihsm prints a sample YubiHSM key blob and the device's wrapping key as JSON. Only a
// YubiHSM parses the wrapped key inside the blob, so the sample uses random bytes instead. The command
// is separate from the samples command, which must also compile with versions that have no such blobs.
package main

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/json"
	"log"
	"os"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/secret"
)

func main() {
	var sample struct{ DKEK, WrappingKey, Blob, Public, Wrapped []byte }
	key := secret.Random(dkek.Size)
	key.With(func(b []byte) { sample.DKEK = bytes.Clone(b) })
	must(keyblob.NewKeys(key)).YubiHSMKey().With(func(b []byte) { sample.WrappingKey = bytes.Clone(b) })
	public := &must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader)).PublicKey
	sample.Public, sample.Wrapped = must(x509.MarshalPKIXPublicKey(public)), make([]byte, 200)
	rand.Read(sample.Wrapped)
	sample.Blob = must(keyblob.YubiHSMBlob{
		KCV: dkek.KCVOf(key), Type: keyblob.TypeEC, Number: 258, Public: public, Wrapped: sample.Wrapped,
	}.Bytes())
	must(os.Stdout.Write(append(must(json.MarshalIndent(sample, "", " ")), '\n')))
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
