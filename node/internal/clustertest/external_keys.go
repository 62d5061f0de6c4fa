package clustertest

// This file has keys and certificates that come from outside a cluster.

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/mldsa"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"crypto/x509/pkix"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/plainkey"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// ChainFor returns a certificate for a key, which begins now and lasts for so long, and that of its new root.
func ChainFor(t testing.TB, public crypto.PublicKey, validity time.Duration) [][]byte {
	t.Helper()
	rootPublic, rootKey, err := ed25519.GenerateKey(rand.Reader)
	Must(t, err)
	root := &x509.Certificate{
		Subject: pkix.Name{CommonName: "root"}, NotBefore: time.Now(), NotAfter: time.Now().AddDate(50, 0, 0),
	}
	root.IsCA, root.BasicConstraintsValid = true, true
	leaf := &x509.Certificate{
		Subject: pkix.Name{CommonName: "leaf"}, DNSNames: []string{"leaf"},
		NotBefore: time.Now(), NotAfter: time.Now().Add(validity),
	}
	first, err := x509.CreateCertificate(rand.Reader, leaf, root, public, rootKey)
	Must(t, err)
	second, err := x509.CreateCertificate(rand.Reader, root, root, rootPublic, rootKey)
	Must(t, err)
	return [][]byte{first, second}
}

// PlainKey makes a private key.
func PlainKey(t testing.TB, keyType hsm.KeyType) plainkey.Key {
	t.Helper()
	var private any
	var err error
	switch keyType.Family() {
	case hsm.FamilyRSA:
		private, err = rsa.GenerateKey(rand.Reader, keyType.Bits())
	case hsm.FamilyEC:
		private, err = ecdsa.GenerateKey(keytype.ByName(string(keyType)).Curve, rand.Reader)
	case hsm.FamilyEd25519:
		_, private, err = ed25519.GenerateKey(rand.Reader)
	case hsm.FamilyMLDSA:
		private, err = mldsa.GenerateKey(keytype.ByName(keyType).Parameters)
	default:
		raw := make([]byte, keyType.Bits()/8)
		rand.Read(raw)
		if private = raw; keyType.Family() == hsm.FamilyHMAC {
			private = keyblob.HMAC{Key: raw}
		}
	}
	Must(t, err)
	key, err := plainkey.New(private)
	Must(t, err)
	return key
}

// PrivateImport asks for the import of keys as the versions from 1 on.
func PrivateImport(name string, keys ...plainkey.Key) api.PrivateImportRequest {
	request := api.PrivateImportRequest{Name: name, Type: string(keys[0].Type)}
	for i, key := range keys {
		request.Keys = append(request.Keys, api.ImportedKey{Version: uint32(i + 1), Source: key.Source.String()})
	}
	return request
}

// SealedFor encrypts keys to the recipient of an import.
func SealedFor(t testing.TB, c api.Ceremony, keys ...plainkey.Key) api.PrivateKeysRequest {
	t.Helper()
	open, err := fsm.ParseCeremonyRequest(c.Open)
	Must(t, err)
	var to fsm.RecipientStatement
	Must(t, open.Recipients[0].DecodeUnverified(&to))
	sealed, err := plainkey.Seal(to.Key, fsm.HashCeremonyRequest(c.Open), keys)
	Must(t, err)
	return api.PrivateKeysRequest{Ceremony: c.ID, Sealed: sealed}
}

// ImportPlainKey imports a key into a cluster of software devices.
func ImportPlainKey(c *nodetest.Cluster, name string, key plainkey.Key) {
	c.T.Helper()
	var opened api.Ceremony
	var id fsm.CeremonyID
	Call(c, c.Members[0], api.KeyImportOpen, PrivateImport(name, key), &opened)
	Call(c, c.Members[0], api.KeyImportSend, SealedFor(c.T, opened, key), nil)
	local.DecodeID(id[:], opened.ID)
	c.Done(id)
}
