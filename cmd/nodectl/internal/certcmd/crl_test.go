package certcmd

import (
	"bytes"
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"math/big"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/node/api"
)

// revoker is a CA with the name Root, a local key and no key ID. Its nodes record nothing, as before an upgrade.
type revoker struct {
	t              *testing.T
	private        crypto.Signer
	root           *x509.Certificate
	key            api.Key
	issued         []api.IssuedCertificate // if set, the nodes list these records
	reason         string
	hasUnknownPast bool
	waiting        func() // runs in place of the wait for approvals
}

func newRevoker(t *testing.T, private crypto.Signer) *revoker {
	if private == nil {
		private = orPanic(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	}
	ca := &revoker{t: t, private: private, waiting: func() {}}
	c := &x509.Certificate{Subject: pkix.Name{CommonName: "Root"}}
	ca.root = orPanic(x509.ParseCertificate(
		orPanic(x509.CreateCertificate(rand.Reader, c, c, private.Public(), private))))
	return ca
}

func (ca *revoker) leaf(serial int64) []byte {
	c := &x509.Certificate{SerialNumber: big.NewInt(serial), Subject: pkix.Name{CommonName: fmt.Sprint("leaf", serial)}}
	return orPanic(x509.CreateCertificate(rand.Reader, c, ca.root, make(ed25519.PublicKey, 32), ca.private))
}

func (ca *revoker) save(path string, content []byte) {
	if err := os.WriteFile(path, content, 0o600); err != nil {
		ca.t.Fatal(err)
	}
}

// expect signs a CRL. want is a part of the error, or of the messages and the list of serial numbers.
func (ca *revoker) expect(want, from, revoke, out string) (list *x509.RevocationList) {
	ca.t.Helper()
	var said bytes.Buffer
	a := &cli.App{Streams: cli.Streams{Out: &said, Err: &said}, Getenv: os.Getenv}
	key := &signer{key: ca.key, public: ca.private.Public(), sign: func(m []byte, hash crypto.Hash) ([]byte, error) {
		ca.waiting()
		return crypto.SignMessage(ca.private, rand.Reader, m, hash)
	}}
	key.version.Number, key.call = 2, func(_ context.Context, route string, _, response any) error {
		if route == api.KeyIssued && ca.issued != nil {
			response.(*api.IssuedCertificates).Certificates = ca.issued
			return nil
		}
		return &api.Error{Code: api.CodeNotFound, Cause: api.CauseUnknownRoute}
	}
	f := crlFlags{
		fromFiles: strings.Fields(from), noRevocations: from == "" && !ca.hasUnknownPast,
		revokeArgs: strings.Fields(revoke), reason: ca.reason,
	}
	err := f.signCRL(ca.t.Context(), a, key, certs.Chain{ca.root}, out, time.Hour)
	got := fmt.Sprint(err)
	if err == nil {
		block, _ := pem.Decode(orPanic(os.ReadFile(out)))
		list = orPanic(x509.ParseRevocationList(block.Bytes))
		var serials []*big.Int
		for _, e := range list.RevokedCertificateEntries {
			serials = append(serials, e.SerialNumber)
		}
		got = fmt.Sprintf("%s%x", &said, serials)
	}
	if !strings.Contains(got, want) {
		ca.t.Fatalf("--from %q --revoke %q --out %s: want %q in\n%.2000s", from, revoke, out, want, got)
	}
	return list
}

func TestCRLHasTheAlgorithmOfItsKey(t *testing.T) {
	t.Chdir(t.TempDir())
	for i, key := range []crypto.Signer{
		nil, orPanic(rsa.GenerateKey(rand.Reader, 1024)), ed25519.NewKeyFromSeed(make([]byte, 32)),
		orPanic(ecdsa.GenerateKey(elliptic.P384(), rand.Reader)),
		orPanic(ecdsa.GenerateKey(elliptic.P521(), rand.Reader)),
	} {
		ca := newRevoker(t, key)
		list := ca.expect("[]", "", "", fmt.Sprint(i))
		err := ca.root.CheckSignature(ca.root.SignatureAlgorithm, list.RawTBSRevocationList, list.Signature)
		if err != nil {
			t.Errorf("%T: %v", key, err)
		}
	}
}

func TestRevokeTakesAllOrRefuses(t *testing.T) {
	t.Chdir(t.TempDir())
	ca := newRevoker(t, nil)
	ca.save("chain", certs.EncodePEM([][]byte{ca.root.Raw, ca.leaf(1), newRevoker(t, ca.private).root.Raw, ca.leaf(2)}))
	ca.save("mixed", certs.EncodePEM([][]byte{ca.leaf(1), newRevoker(t, nil).leaf(2)}))
	ca.save("db01.crt", ca.root.Raw)
	ca.save("own", certs.EncodePEM([][]byte{ca.root.Raw, ca.root.Raw}))
	const ecdsaWith = "\xce\x3d\x04\x03"
	ca.save("unknown-hash", bytes.ReplaceAll(ca.leaf(3), []byte(ecdsaWith+"\x02"), []byte(ecdsaWith+"\x09")))
	for i, c := range [][2]string{
		{"chain", "[1 2]"}, {"chain", "CN=leaf2"}, {"mixed", "does not verify"}, {"own", "only the CA's own"},
		{"db01.crt", "refusing to revoke the CA's own root"}, {"unknown-hash", "[3]"},
		{"db01", "no such file"}, {"ca1", "no such file"}, {"1001", "no such file"},
		{"12345678901234567890", "no such file"}, {"serial=-05 -0x5 0XFF 0xca1", "[-5 ff ca1]"},
		{"0x1001 10:01 00:10:01 serial=1001", "[1001]"},
	} {
		ca.expect(c[1], "", c[0], fmt.Sprint("out", i))
	}
}

func TestReplacingACRLLosesNothing(t *testing.T) {
	t.Chdir(t.TempDir())
	ca, next := newRevoker(t, nil), newRevoker(t, nil)
	next.expect("records no certificates or CRLs", "", "", "older")
	ca.expect("[1]", "", "0x1", "older")
	first, again := ca.expect("[1 2]", "older", "0x2", "out"), ca.expect("[1 2]", "older", "0x2", "out")
	if again.Number.Cmp(first.Number) <= 0 {
		t.Errorf("CRL number %v follows %v", again.Number, first.Number)
	}
	ca.expect("would be missing", "older", "", "out")
	next.expect("CN=Root", "out", "", "other")
	next.expect("not signed by this key", "out", "", "other")
	next.key.Versions = []api.KeyVersion{{Number: 1, Public: ca.root.RawSubjectPublicKeyInfo}}
	next.expect("CRL of key version 1", "", "", "out")
	next.expect("CRL of key version 1", "out", "", "out")
	next.expect("[1 2 3]", "out", "0x3", "other")

	own, other := orPanic(os.ReadFile("out")), orPanic(os.ReadFile("other"))
	for _, content := range [][]byte{own[:100], other, []byte("V\t1Z\t\t01\tunknown"), slices.Concat(own, other)} {
		ca.save("file", content)
		ca.expect("refusing to overwrite", "out", "", "file")
	}
	ca.expect("not signed by this key", "file", "", "out") // its revocations would be dropped
	ca.waiting = func() { ca.save("out", other) }
	if ca.expect("refusing to overwrite", "out", "", "out"); !bytes.Equal(orPanic(os.ReadFile("out")), other) {
		t.Error("the changed file is replaced")
	}
}

func TestCRLIsSignedAgainAfterAKill(t *testing.T) {
	t.Chdir(t.TempDir())
	ca := newRevoker(t, nil)
	var kept []byte
	ca.key.Rule, ca.waiting = new(api.KeyRule), func() { kept = orPanic(os.ReadFile("out.pending")) }
	ca.expect("[1]", "", "0x1", "out")
	ca.save("out.pending", kept)
	ca.expect("[1]", "", "0x1", "out")
}

func TestLongCRLOfEd25519IsRefusedBeforeApprovals(t *testing.T) {
	t.Chdir(t.TempDir())
	ca := newRevoker(t, ed25519.NewKeyFromSeed(make([]byte, 32)))
	var index []byte
	for i := range 7000 {
		index = fmt.Appendf(index, "R\t491231000000Z\t200101000000Z\t7%039X\tunknown\t/CN=x\n", i)
	}
	ca.save("index.txt", index)
	ca.expect("an Ed25519 key signs at most", "index.txt", "", "out")
}

func TestTheIndexOfTheCAAboveIsRefused(t *testing.T) {
	t.Chdir(t.TempDir())
	ca := newRevoker(t, nil)
	ca.root.NotAfter = time.Date(2040, 1, 1, 0, 0, 0, 0, time.UTC)
	const index = "V\t400101000000Z\t\t0%X\tunknown\t/CN=%s\nR\t400101000000Z\t200101000000Z\t01\tunknown\t/CN=gone\n"
	ca.save("itself", fmt.Appendf(nil, index, ca.root.SerialNumber, "Root"))
	ca.save("leaf", fmt.Appendf(nil, index, ca.root.SerialNumber, "Root 2"))
	ca.expect("/CN=gone", "itself", "", "out") // a root may list itself
	ca.root.RawIssuer = subjectDER("CN=Above")
	ca.expect("the parent CA", "itself", "", "out")
	ca.expect("[1]", "leaf", "", "out")
}

func TestARevokedLinkDoesNotRevokeItsRoot(t *testing.T) {
	t.Chdir(t.TempDir())
	old, next := newRevoker(t, nil), newRevoker(t, nil)
	old.key.Versions = []api.KeyVersion{{Number: 1, Public: next.root.RawSubjectPublicKeyInfo}}
	serial := fmt.Sprintf("%#x", old.root.SerialNumber)
	next.expect(" 1]", "", serial+" 0x1", "next")
	old.expect("[1]", "next", "", "old")
	old.expect("refusing to revoke", "old", serial, "old")
}

func TestAHoldThatReturnsIsNamed(t *testing.T) {
	t.Chdir(t.TempDir())
	ca := newRevoker(t, nil)
	ca.reason = "certificateHold"
	ca.expect("[1]", "", "0x1", "held")
	ca.reason = "removeFromCRL"
	ca.expect("releasing the hold", "held", "0x1", "released")
	ca.expect("0x1 is on hold in only some", "released held", "", "out")
}

func TestAnUnknownPastRequiresAList(t *testing.T) {
	t.Chdir(t.TempDir())
	ca := newRevoker(t, nil)
	ca.expect("[1]", "", "0x1", "first")
	ca.hasUnknownPast = true
	ca.expect("may have revoked certificates", "", "", "second")
	ca.expect("[1]", "first", "", "second")
}

// Verifiers ignore an entry of a CRL whose issuing distribution point excludes the certificate.
func TestAScopedCRLRevokesNothingOutsideItsScope(t *testing.T) {
	t.Chdir(t.TempDir())
	ca := newRevoker(t, nil)
	ca.issued = []api.IssuedCertificate{{Serial: "0x1", Names: []string{"leaf1"}, ExpiresAt: time.Now().Add(time.Hour)}}
	ca.save("leaf.crt", certs.EncodePEM([][]byte{ca.leaf(1)}))
	issuer := *ca.root
	issuer.KeyUsage, issuer.SubjectKeyId = x509.KeyUsageCRLSign, []byte{1}
	onlyCAs := pkix.Extension{Id: []int{2, 5, 29, 28}, Critical: true, Value: []byte("\x30\x03\x82\x01\xff")}
	ca.save("scoped", orPanic(x509.CreateRevocationList(rand.Reader, &x509.RevocationList{
		Number: big.NewInt(1), ThisUpdate: time.Now(), NextUpdate: time.Now().Add(time.Hour),
		ExtraExtensions: []pkix.Extension{onlyCAs},
	}, &issuer, ca.private)))

	ca.expect("excludes the certificate", "scoped", "leaf.crt", "out")
	ca.expect("covers only some certificates", "scoped", "leaf1", "out")
	ca.expect("[1]", "scoped", "0x1", "out")
	ca.expect("[1]", "", "leaf1", "unscoped")
}

func TestSerialNumberAsWindowsShowsIt(t *testing.T) {
	if serial, ok := parseSerial("\u200e10 01 ab "); !ok || serial.Int64() != 0x1001ab {
		t.Errorf("got %x, %v", serial, ok)
	}
}
