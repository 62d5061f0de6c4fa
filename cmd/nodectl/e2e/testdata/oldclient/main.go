// This program is compiled with the Go client of each release, so it uses only what 0.1.0 has. It makes and uses
// keys below the prefix in its argument, and panics if an answer is wrong.
package main

import (
	"bytes"
	"context"
	"crypto"
	"crypto/ecdh"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/x509"
	"errors"
	"os"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func expect(what string, holds bool) {
	if !holds {
		panic("not true: " + what)
	}
}

func main() {
	ctx, prefix, message := context.Background(), os.Args[1], []byte("a message")
	own := must(client.ParseKey(must(os.ReadFile(os.Getenv("NODECTL_KEY")))))
	c := must(client.New(must(client.ReadClusterFile(os.Getenv("NODECTL_CLUSTER"))).Config(own)))
	defer c.Close()
	create := func(kind string, usage ...api.Verb) string {
		return must(c.CreateKey(ctx, api.KeyCreateRequest{Name: prefix + kind, Type: kind, Usage: usage})).Name
	}

	expect("there are three members", len(must(c.Refresh(ctx)).Members) == 3)
	status, _, err := c.Status(ctx)
	expect("the status has the DKEK", must(status, err).DKEK.KCV != "")
	expect("there are 16 random bytes", len(must(c.Random(ctx, 16))) == 16)

	for _, kind := range []string{"rsa-2048", "ecdsa-p256", "ed25519"} {
		request := must(x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{}, must(c.Key(ctx, create(kind)))))
		expect("the signature of "+kind+" verifies", must(x509.ParseCertificateRequest(request)).CheckSignature() == nil)
	}

	decrypter := must(must(c.Key(ctx, prefix+"rsa-2048")).Decrypter())
	padded := must(rsa.EncryptOAEP(sha256.New(), rand.Reader, decrypter.Public().(*rsa.PublicKey), message, nil))
	expect("RSA decrypts", bytes.Equal(must(decrypter.Decrypt(nil, padded, &rsa.OAEPOptions{Hash: crypto.SHA256})), message))

	deriver, peer := must(c.Key(ctx, create("ecdsa-p384", "derive"))), must(ecdh.P384().GenerateKey(rand.Reader))
	shared := must(c.Derive(ctx, deriver.Name(), must(x509.MarshalPKIXPublicKey(peer.PublicKey()))))
	expect("both sides derive one secret", bytes.Equal(shared, must(peer.ECDH(must(deriver.Public().(*ecdsa.PublicKey).ECDH())))))

	aes := create("aes-256")
	sealed := must(c.Encrypt(ctx, aes, message, []byte("place")))
	expect("AES decrypts", bytes.Equal(must(c.Decrypt(ctx, aes, sealed.Ciphertext, []byte("place"))), message))
	expect("a MAC has 16 bytes", len(must(c.MAC(ctx, aes, message))) == 16)

	listed := map[string]bool{}
	for key, err := range c.Keys(ctx, api.KeyListQuery{Prefix: prefix, Limit: 2}) {
		listed[must(key, err).Name] = true
	}
	expect("the pages have five keys", len(listed) == 5)

	_, err = c.Key(ctx, prefix+"missing")
	var refusal *api.Error
	expect("a missing key is not found", errors.As(err, &refusal) && refusal.Code == api.CodeNotFound)
}
