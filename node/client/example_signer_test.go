package client_test

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"log"
	"math/big"
	"net/http"
	"net/http/httptest"
	"time"

	"golang.org/x/crypto/ssh"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// makeKey makes a key and returns its handle. For a key that exists already, Client.Key is
// enough.
func makeKey(name string, keyType hsm.KeyType) *client.Key {
	c, ctx := connected(), context.Background()
	must(c.CreateKey(ctx, api.KeyCreateRequest{Name: name, Type: string(keyType)}))
	return must(c.Key(ctx, name))
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// A signature is verified with the key's public half, without a request to the cluster.
func ExampleKey_Sign() {
	key := makeKey("db/tables-2026", hsm.ECDSAP256)
	digest := sha256.Sum256([]byte("checkpoint 1"))
	signature := must(key.Sign(rand.Reader, digest[:], crypto.SHA256))

	public := key.Public().(*ecdsa.PublicKey)
	fmt.Println("valid signature:", ecdsa.VerifyASN1(public, digest[:], signature))
	// Output: valid signature: true
}

// A web server's private key can stay in the cluster. With the handshake's context, the wait
// for a signature ends when the handshake does.
func ExampleKey_tls() {
	key := makeKey("www", hsm.ECDSAP256)
	template := &x509.Certificate{SerialNumber: big.NewInt(1), DNSNames: []string{"example.com"}, NotAfter: time.Now().AddDate(0, 3, 0)}
	certificate := must(x509.CreateCertificate(rand.Reader, template, template, key.Public(), key))

	server := httptest.NewUnstartedServer(http.NotFoundHandler())
	server.TLS = &tls.Config{
		Certificates: []tls.Certificate{{Certificate: [][]byte{certificate}, PrivateKey: key}}, // for clients that send no server name
		GetCertificate: func(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
			return &tls.Certificate{Certificate: [][]byte{certificate}, PrivateKey: key.WithContext(hello.Context())}, nil
		},
	}
	server.StartTLS()
	defer server.Close()
	answer := must(server.Client().Get("https://example.com"))
	fmt.Println(tls.VersionName(answer.TLS.Version), answer.Status)
	// Output: TLS 1.3 404 Not Found
}

// A certificate authority whose key is in the cluster signs a certificate for a request, and
// later revokes it.
func ExampleKey_x509() {
	now := time.Now()
	key := makeKey("authority", hsm.ECDSAP384)
	own := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "authority"}, NotAfter: now.AddDate(10, 0, 0),
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign | x509.KeyUsageCRLSign,
	}
	own = must(x509.ParseCertificate(must(x509.CreateCertificate(rand.Reader, own, own, key.Public(), key))))

	// The request could come from any machine. Here its key is in the cluster too.
	db := makeKey("db", hsm.Ed25519)
	template := &x509.CertificateRequest{DNSNames: []string{"db.example.com"}}
	request := must(x509.ParseCertificateRequest(must(x509.CreateCertificateRequest(rand.Reader, template, db))))
	if err := request.CheckSignature(); err != nil {
		log.Fatal(err)
	}
	leaf := &x509.Certificate{SerialNumber: big.NewInt(2), DNSNames: request.DNSNames, NotAfter: now.AddDate(0, 3, 0)}
	leaf = must(x509.ParseCertificate(must(x509.CreateCertificate(rand.Reader, leaf, own, request.PublicKey, key))))
	fmt.Println(leaf.DNSNames, leaf.CheckSignatureFrom(own))

	revoked := []x509.RevocationListEntry{{SerialNumber: leaf.SerialNumber, RevocationTime: now}}
	list := &x509.RevocationList{Number: big.NewInt(1), ThisUpdate: now, NextUpdate: now.AddDate(0, 0, 7), RevokedCertificateEntries: revoked}
	list = must(x509.ParseRevocationList(must(x509.CreateRevocationList(rand.Reader, list, own, key))))
	fmt.Println(len(list.RevokedCertificateEntries), list.CheckSignatureFrom(own))
	// Output:
	// [db.example.com] <nil>
	// 1 <nil>
}

// The same signer works as a host key, as a user's key and as an authority that signs
// certificates.
func ExampleKey_ssh() {
	key := makeKey("ssh", hsm.Ed25519)
	signer := must(ssh.NewSignerFromSigner(key))

	server := &ssh.ServerConfig{}
	server.AddHostKey(signer)
	user := &ssh.ClientConfig{User: "alice", Auth: []ssh.AuthMethod{ssh.PublicKeys(signer)}}

	certificate := &ssh.Certificate{
		Key: signer.PublicKey(), CertType: ssh.UserCert, KeyId: "alice's laptop", ValidPrincipals: []string{user.User},
		ValidBefore: uint64(time.Now().Add(8 * time.Hour).Unix()),
	}
	if err := certificate.SignCert(rand.Reader, signer); err != nil {
		log.Fatal(err)
	}
	fmt.Println(certificate.Type(), new(ssh.CertChecker).CheckCert("alice", certificate))
	// Output: ssh-ed25519-cert-v01@openssh.com <nil>
}
