package nodetest_test

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"math/big"
	"net"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/crypto/ssh"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// signers returns the keys of a cluster of one member, each as an embedded node and as a
// remote client has it. They are not in a bubble, because external programs connect to them.
var signers = sync.OnceValue(func() map[string]crypto.Signer {
	cluster, ctx := nodetest.Start(nodetest.Outside(), 1), context.Background()
	remote, all := cluster.Client(), map[string]crypto.Signer{}
	for _, keyType := range []hsm.KeyType{hsm.ECDSAP256, hsm.ECDSAP384, hsm.ECDSAP521, hsm.Ed25519, hsm.RSA2048} {
		name := string(keyType)
		own, err := cluster.Members[0].CreateKey(ctx, node.KeySpec{Name: name, Type: keyType})
		if err != nil {
			panic(err)
		}
		theirs, err := remote.Key(ctx, name)
		if err != nil {
			panic(err)
		}
		all["node, "+name], all["client, "+name] = own, theirs
	}
	return all
})

// Code that accepts a private key of the standard library accepts a key of a cluster too.
func TestKeysStandForPrivateOnes(t *testing.T) {
	testtier.Long(t)
	for name, key := range signers() {
		t.Run(name, func(t *testing.T) {
			for _, algorithm := range algorithms(key) {
				if err := authority(key, algorithm); err != nil {
					t.Errorf("x509, %v: %v", algorithm, err)
				}
			}
			for _, version := range []uint16{tls.VersionTLS12, tls.VersionTLS13} {
				if err := shakeHands(key, version); err != nil {
					t.Errorf("%s: %v", tls.VersionName(version), err)
				}
			}
			if err := shakeSSH(key); err != nil {
				t.Errorf("SSH: %v", err)
			}
		})
	}
}

// Options of the standard library are either followed or refused, never replaced
// by something else.
func TestOptionsOfSignaturesAreHeeded(t *testing.T) {
	digest := sha256.Sum256([]byte("tables"))
	pss := func(salt int) crypto.SignerOpts { return &rsa.PSSOptions{SaltLength: salt, Hash: crypto.SHA256} }
	for name, key := range signers() {
		signs := func(options crypto.SignerOpts) bool {
			_, err := key.Sign(nil, digest[:], options)
			return err == nil
		}
		switch public := key.Public().(type) {
		case ed25519.PublicKey:
			if !signs(nil) || !signs(crypto.Hash(0)) || !signs(&ed25519.Options{}) {
				t.Errorf("%s does not sign a message", name)
			}
			if signs(&ed25519.Options{Context: "tables"}) || signs(&ed25519.Options{Hash: crypto.SHA512}) || signs(crypto.SHA256) {
				t.Errorf("%s signs as Ed25519ctx or Ed25519ph: no device does", name)
			}
		case *rsa.PublicKey:
			for _, salt := range []int{rsa.PSSSaltLengthAuto, rsa.PSSSaltLengthEqualsHash, 32} {
				signature, err := crypto.SignMessage(key, nil, []byte("tables"), pss(salt))
				if err != nil || rsa.VerifyPSS(public, crypto.SHA256, digest[:], signature, nil) != nil {
					t.Errorf("%s, a salt of %d: %v", name, salt, err)
				}
			}
			if signs(pss(20)) || signs(pss(-2)) {
				t.Errorf("%s promises a salt of another length", name)
			}
		case *ecdsa.PublicKey:
			if !signs(pss(0)) { // ecdsa.PrivateKey ignores them, except for the hash
				t.Errorf("%s does not sign with options for RSA", name)
			}
			if signs(nil) || signs(crypto.SHA384) {
				t.Errorf("%s signs something that is not a digest", name)
			}
		}
	}
}

// The same holds for decryption.
func TestOptionsOfDecryptionAreHeeded(t *testing.T) {
	for _, side := range []string{"node", "client"} {
		decrypter, err := signers()[side+", rsa-2048"].(signerAndDecrypter).Decrypter()
		if err != nil {
			t.Fatal(err)
		}
		public := decrypter.Public().(*rsa.PublicKey)
		text := []byte("sixteen secret b")
		oaep, err := rsa.EncryptOAEP(sha256.New(), rand.Reader, public, text, []byte("label"))
		if err != nil {
			t.Fatal(err)
		}
		//lint:ignore SA1019 old programs send this
		old, err := rsa.EncryptPKCS1v15(rand.Reader, public, text)
		if err != nil {
			t.Fatal(err)
		}
		for _, c := range []struct {
			ciphertext []byte
			options    crypto.DecrypterOpts
			want       bool
		}{
			{oaep, &rsa.OAEPOptions{Hash: crypto.SHA256, Label: []byte("label")}, true},
			{oaep, &rsa.OAEPOptions{Hash: crypto.SHA256, MGFHash: crypto.SHA256, Label: []byte("label")}, true},
			{oaep, &rsa.OAEPOptions{Hash: crypto.SHA256, MGFHash: crypto.SHA384, Label: []byte("label")}, false},
			{oaep, &rsa.OAEPOptions{Hash: crypto.SHA256}, false},
			{oaep, &rsa.OAEPOptions{Label: []byte("label")}, false},
			{old, nil, true},
			//lint:ignore SA1019 old programs send this
			{old, &rsa.PKCS1v15DecryptOptions{SessionKeyLen: len(text)}, true},
			{old, rsa.OAEPOptions{Hash: crypto.SHA256}, false},
		} {
			plaintext, err := decrypter.Decrypt(nil, c.ciphertext, c.options)
			if (err == nil) != c.want || err == nil && string(plaintext) != string(text) {
				t.Errorf("%s, %T %+v: %q, %v", side, c.options, c.options, plaintext, err)
			}
		}
	}
	if _, err := signers()["node, ed25519"].(signerAndDecrypter).Decrypter(); err == nil {
		t.Error("an Ed25519 key decrypts")
	}
}

// A context ends the wait for a device that hangs, even in calls that have no
// context of their own.
func TestAContextEndsTheWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster := nodetest.Start(t, 1)
		member := cluster.Members[0]
		own, err := member.CreateKey(t.Context(), node.KeySpec{Name: "k", Type: hsm.RSA2048})
		if err != nil {
			t.Fatal(err)
		}
		remote, err := cluster.Client().Key(t.Context(), "k")
		if err != nil {
			t.Fatal(err)
		}
		member.Device.Plan(hsmtest.Plan{Op: hsmtest.OpSign, Times: -1, Flavour: hsmtest.HangBefore},
			hsmtest.Plan{Op: hsmtest.OpDecrypt, Times: -1, Flavour: hsmtest.HangBefore})
		digest := sha256.Sum256([]byte("tables"))
		for name, with := range map[string]func(context.Context) signerAndDecrypter{
			"node":   func(ctx context.Context) signerAndDecrypter { return own.WithContext(ctx) },
			"client": func(ctx context.Context) signerAndDecrypter { return remote.WithContext(ctx) },
		} {
			within := func(do func(signerAndDecrypter) error) {
				ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
				defer cancel()
				began := time.Now()
				if err := do(with(ctx)); !errors.Is(err, context.DeadlineExceeded) || time.Since(began) != 3*time.Second {
					t.Errorf("%s: after %v: %v", name, time.Since(began), err)
				}
			}
			within(func(key signerAndDecrypter) error {
				_, err := key.Sign(nil, digest[:], crypto.SHA256)
				return err
			})
			within(func(key signerAndDecrypter) error {
				decrypter, err := key.Decrypter()
				if err == nil {
					_, err = decrypter.Decrypt(nil, make([]byte, 256), nil)
				}
				return err
			})
		}
	})
}

// signerAndDecrypter has the common methods of a node's keys and a client's keys.
type signerAndDecrypter interface {
	crypto.Signer
	Decrypter() (crypto.Decrypter, error)
}

// algorithms returns the signature algorithms for certificates to test with a
// key; 0 is the default.
func algorithms(key crypto.Signer) []x509.SignatureAlgorithm {
	if _, ok := key.Public().(*rsa.PublicKey); ok {
		return []x509.SignatureAlgorithm{0, x509.SHA512WithRSA, x509.SHA256WithRSAPSS, x509.SHA384WithRSAPSS, x509.SHA512WithRSAPSS}
	}
	return []x509.SignatureAlgorithm{0}
}

// certify makes a self-signed certificate for the key, valid for a server and a client
// with the name "custodian", and for an authority.
func certify(key crypto.Signer, algorithm x509.SignatureAlgorithm) (*x509.Certificate, error) {
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "custodian"}, DNSNames: []string{"custodian"}, NotAfter: time.Now().Add(time.Hour),
		SubjectKeyId: []byte{1}, IsCA: true, BasicConstraintsValid: true,
		KeyUsage: x509.KeyUsageDigitalSignature | x509.KeyUsageCertSign | x509.KeyUsageCRLSign, SignatureAlgorithm: algorithm,
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		return nil, err
	}
	return x509.ParseCertificate(der)
}

// authority lets a key make every kind of signature that package x509 uses.
func authority(key crypto.Signer, algorithm x509.SignatureAlgorithm) error {
	own, err := certify(key, algorithm)
	if err != nil {
		return err
	}
	der, err := x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{SignatureAlgorithm: algorithm}, key)
	if err != nil {
		return err
	}
	request, err := x509.ParseCertificateRequest(der)
	if err != nil {
		return err
	}
	list := &x509.RevocationList{Number: big.NewInt(1), NextUpdate: time.Now().Add(time.Hour), SignatureAlgorithm: algorithm}
	if der, err = x509.CreateRevocationList(rand.Reader, list, own, key); err != nil {
		return err
	}
	if list, err = x509.ParseRevocationList(der); err != nil {
		return err
	}
	return errors.Join(own.CheckSignatureFrom(own), request.CheckSignature(), list.CheckSignatureFrom(own))
}

// shakeHands lets a TLS server and its client prove the same key.
func shakeHands(key crypto.Signer, version uint16) error {
	own, err := certify(key, 0)
	if err != nil {
		return err
	}
	known := x509.NewCertPool()
	known.AddCert(own)
	config := &tls.Config{
		Certificates: []tls.Certificate{{Certificate: [][]byte{own.Raw}, PrivateKey: key}}, ServerName: "custodian",
		RootCAs: known, ClientCAs: known, ClientAuth: tls.RequireAndVerifyClientCert, MinVersion: version, MaxVersion: version,
	}
	return between(func(conn net.Conn) error {
		_, err := tls.Server(conn, config).Write([]byte("hello"))
		return err
	}, func(conn net.Conn) error {
		_, err := tls.Client(conn, config).Read(make([]byte, 5))
		return err
	})
}

// shakeSSH lets a host and its user prove the same key, with certificates that the
// key signed itself.
func shakeSSH(key crypto.Signer) error {
	signer, err := ssh.NewSignerFromSigner(key)
	if err != nil {
		return err
	}
	proven := func(kind uint32) (ssh.Signer, error) {
		certificate := &ssh.Certificate{Key: signer.PublicKey(), CertType: kind, ValidPrincipals: []string{"custodian"}, ValidBefore: ssh.CertTimeInfinity}
		if err := certificate.SignCert(rand.Reader, signer); err != nil {
			return nil, err
		}
		return ssh.NewCertSigner(certificate, signer)
	}
	host, err := proven(ssh.HostCert)
	if err != nil {
		return err
	}
	user, err := proven(ssh.UserCert)
	if err != nil {
		return err
	}
	ours := func(authority ssh.PublicKey) bool {
		return string(authority.Marshal()) == string(signer.PublicKey().Marshal())
	}
	checker := &ssh.CertChecker{IsUserAuthority: ours, IsHostAuthority: func(authority ssh.PublicKey, _ string) bool { return ours(authority) }}
	server := &ssh.ServerConfig{PublicKeyCallback: checker.Authenticate}
	server.AddHostKey(host)
	client := &ssh.ClientConfig{User: "custodian", Auth: []ssh.AuthMethod{ssh.PublicKeys(user)}, HostKeyCallback: checker.CheckHostKey}
	return between(func(conn net.Conn) error {
		_, _, _, err := ssh.NewServerConn(conn, server)
		return err
	}, func(conn net.Conn) error {
		_, _, _, err := ssh.NewClientConn(conn, "custodian:22", client)
		return err
	})
}

// between runs the two sides of one connection.
func between(server, client func(net.Conn) error) error {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	defer listener.Close()
	served := make(chan error, 1)
	go func() {
		near, err := listener.Accept()
		if err == nil {
			defer near.Close()
			err = server(near)
		}
		served <- err
	}()
	far, err := net.Dial("tcp", listener.Addr().String())
	if err != nil {
		return err
	}
	failed := client(far)
	far.Close()
	return errors.Join(<-served, failed)
}
