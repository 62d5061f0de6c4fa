package cvc_test

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/sha256"
	"errors"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/hsm/cvc"
)

func must[T []byte | *cvc.Root | *ecdsa.PrivateKey](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// party is a holder with a key. Keys and signatures are the same in every process, as fuzzing needs.
type party struct {
	name string
	key  *ecdsa.PrivateKey
}

func newParty(name string) party {
	scalar := sha256.Sum256([]byte(name))
	return party{name, must(ecdsa.ParseRawPrivateKey(elliptic.P256(), scalar[:]))}
}

func (p party) sign(digest []byte) ([]byte, error) {
	return cvc.Plain(p.key.Curve, must(p.key.Sign(nil, digest, crypto.SHA256)))
}

func (p party) issue(to party, role cvc.Role) []byte {
	return must(cvc.Template{Authority: p.name, Holder: to.name, Public: to.key.Public(), Role: role}.Certificate(p.sign))
}

func (p party) attest() []byte { return must(newKeyRequest.Request(newKey.sign, p.name, p.sign)) }

// impostor has the name of p, and another key.
func (p party) impostor() party { return party{p.name, stranger.key} }

var (
	vendor, issuer, card = newParty("DEROOT00001"), newParty("DEISSUER00001"), newParty("DECARD4200000")
	newKey, stranger     = newParty("UTKEY00001"), newParty("DEOTHER00001")
	newKeyRequest        = cvc.Template{Holder: newKey.name, Public: newKey.key.Public()}

	ofVendor = vendor.issue(vendor, cvc.RoleRoot)
	ofIssuer = vendor.issue(issuer, cvc.RoleIssuer)
	ofCard   = issuer.issue(card, cvc.RoleDevice)
	genuine  = slices.Concat(ofCard, ofIssuer)
)

func isGenuine(s cvc.Statement) bool {
	return newKey.key.PublicKey.Equal(s.Public) && s.Device == card.name && s.Serial == "DECARD42" &&
		slices.Equal(s.Issuers, []string{issuer.name, vendor.name})
}

func TestChainsOfCards(t *testing.T) {
	root := must(cvc.ParseRoot(ofVendor))
	for name, chain := range map[string][]byte{
		"as the vendor writes it": genuine,
		"with the root":           slices.Concat(genuine, ofVendor),
		"after a request":         slices.Concat(card.attest(), genuine),
		"with padding":            slices.Concat(genuine, make([]byte, 7)),
	} {
		if got, err := root.Verify(card.attest(), chain); err != nil || !isGenuine(got) || root.ForTests() {
			t.Errorf("%s: %+v, %v", name, got, err)
		}
	}
}

func TestChainsThatTheRootDoesNotCertify(t *testing.T) {
	root, forger := must(cvc.ParseRoot(ofVendor)), vendor.impostor()
	for name, chain := range map[string][][]byte{
		"no issuer":            {ofCard},
		"self-signed":          {card.issue(card, cvc.RoleDevice)},
		"forged card":          {issuer.impostor().issue(card, cvc.RoleDevice), ofIssuer},
		"brings its own root":  {ofCard, forger.issue(issuer, cvc.RoleIssuer), forger.issue(forger, cvc.RoleRoot)},
		"names another issuer": {party{stranger.name, issuer.key}.issue(card, cvc.RoleDevice), ofIssuer},
		"issued by a device":   {stranger.issue(card, cvc.RoleDevice), issuer.issue(stranger, cvc.RoleDevice), ofIssuer},
		"issuer has no role":   {ofCard, vendor.issue(issuer, 0)},
		"signer is no device":  {vendor.issue(card, cvc.RoleIssuer)},
	} {
		if _, err := root.Verify(card.attest(), slices.Concat(chain...)); !errors.Is(err, cvc.ErrUntrusted) {
			t.Errorf("%s: %v", name, err)
		}
		if got, err := cvc.CheckStatement(card.attest(), slices.Concat(chain...)); err != nil || got.Issuers != nil {
			t.Errorf("%s, without a root: %+v, %v", name, got, err)
		}
	}
}

func TestFalseStatements(t *testing.T) {
	onlyByCard := must(newKeyRequest.Request(card.sign, card.name, card.sign))
	root := must(cvc.ParseRoot(ofVendor))
	for name, c := range map[string]struct {
		statement, chain []byte
		want             error
	}{
		"signed by the key alone": {newKey.attest(), genuine, cvc.ErrNotAttested},
		"no outer signature":      {newKey.issue(newKey, 0), genuine, cvc.ErrNotAttested},
		"wrong outer signature":   {card.impostor().attest(), genuine, cvc.ErrSignature},
		"wrong inner signature":   {onlyByCard, genuine, cvc.ErrSignature},
		"bytes after it":          {append(card.attest(), 1), genuine, cvc.ErrMalformed},
		"no chain":                {card.attest(), nil, cvc.ErrMalformed},
		"a long chain":            {card.attest(), bytes.Repeat(genuine, 5), cvc.ErrMalformed},
		"a short holder":          {newParty("A").attest(), vendor.issue(newParty("A"), cvc.RoleDevice), cvc.ErrMalformed},
	} {
		_, withRoot := root.Verify(c.statement, c.chain)
		if _, err := cvc.CheckStatement(c.statement, c.chain); !errors.Is(err, c.want) || !errors.Is(withRoot, c.want) {
			t.Errorf("%s: %v, and with the root %v", name, err, withRoot)
		}
	}
}

func verifyAll(root, chain, statement []byte) (cvc.Statement, error) {
	parsed, err := cvc.ParseRoot(root)
	if err != nil {
		return cvc.Statement{}, err
	}
	return parsed.Verify(statement, chain)
}

func TestEveryChangedOrMissingByteIsNoticed(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	good := [3][]byte{ofVendor, genuine, card.attest()}
	for part := range good {
		for at := range good[part] {
			changed := bytes.Clone(good[part])
			changed[at] ^= byte(1 + random.IntN(255))
			files := good
			for _, files[part] = range [][]byte{changed, changed[:at]} {
				if _, err := verifyAll(files[0], files[1], files[2]); err == nil {
					t.Errorf("part %d verifies with byte %d changed or missing", part, at)
				}
			}
		}
	}
}

func FuzzVerify(f *testing.F) {
	f.Add(ofVendor, genuine, card.attest())
	f.Fuzz(func(t *testing.T, root, chain, statement []byte) {
		_, withoutRoot := cvc.CheckStatement(statement, chain)
		if got, err := verifyAll(root, chain, statement); err == nil && (withoutRoot != nil || !isGenuine(got)) {
			t.Errorf("verified %+v; without the root: %v", got, withoutRoot)
		}
	})
}
