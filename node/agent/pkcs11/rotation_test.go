package pkcs11

import (
	"context"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/x509"
	"iter"
	"math/big"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// rotating is a custodian whose key www has a version for each of its private keys.
type rotating struct {
	*fake
	versions []*fake
}

func (r *rotating) rotate(t *testing.T) { r.versions = append(r.versions, newFake(t)) }

func (r *rotating) Keys(context.Context, string) iter.Seq2[api.Key, error] {
	key := r.shown("www")
	for _, v := range r.versions {
		key.Newest++
		key.Versions = append(key.Versions, api.KeyVersion{Number: key.Newest, State: "enabled", Public: v.shown("").Versions[0].Public})
	}
	return func(yield func(api.Key, error) bool) { yield(key, nil) }
}

func (c *caller) read(session, object uint64, kind attributeType) attribute {
	c.Helper()
	value, outcome := c.attribute(session, object, kind)
	if outcome != ckrOK {
		c.Fatalf("attribute %#x: %v", uint32(kind), outcome)
	}
	return attribute{kind, value}
}

// A program finds its version by what it has read before a rotation, also at an agent that was started since.
func TestARememberedObjectIsFoundAfterARotation(t *testing.T) {
	t.Parallel()
	for label, chosen := range map[string]map[string]string{"www": nil, "zone": {storedCKAID: "77", storedCKALabel: "zone"}} {
		custodian := &rotating{fake: newFake(t)}
		custodian.labels = chosen
		running := serverOf(t, Config{Custodian: custodian})
		c, session := connect(t, running, 2)
		private, named := attribute{ckaClass, number(ckoPrivateKey)}, attribute{ckaLabel, []byte(label)}
		handle := c.one(session, private, named)
		id, point := c.read(session, handle, ckaID), c.read(session, handle, ckaECPoint)
		custodian.rotate(t)
		for _, server := range []*Server{running, serverOf(t, Config{Custodian: custodian})} {
			c, session := connect(t, server, 2)
			for _, search := range [][]attribute{{private, id, named}, {private, point, named}, {private, id}, {private, {ckaLabel, []byte("www@1")}}} {
				found := c.one(session, search...)
				if server == running && found != handle {
					t.Errorf("%x: handle %d, was %d", search, found, handle)
				}
				for _, want := range append(search, point) { // libp11 compares again
					if got := c.read(session, found, want.kind); string(got.value) != string(want.value) {
						t.Errorf("%x finds an object with %x", search, got)
					}
				}
			}
			ids := map[string]string{"www": "www@2", "www@2": "www@2"}
			if chosen != nil { // the program has stored the public key of version 1, and perhaps only this label
				ids[label] = string(id.value)
				if all := c.find(session, private); len(all) != 2 {
					t.Errorf("the list of private keys is %v, want one for each version", all)
				}
			}
			for alone, want := range ids {
				if got := c.read(session, c.one(session, private, attribute{ckaLabel, []byte(alone)}), ckaID); string(got.value) != want {
					t.Errorf("the label %s alone finds %q", alone, got.value)
				}
			}
			if found := c.find(session, private, id, attribute{ckaLabel, []byte("www@2")}); len(found) != 0 {
				t.Errorf("the ID of one version and the label of another find %v", found)
			}
		}
	}
}

func certifyInto(t *testing.T, folder, name string, key *ecdsa.PrivateKey) {
	t.Helper()
	blank := &x509.Certificate{SerialNumber: big.NewInt(1)}
	der, err := x509.CreateCertificate(rand.Reader, blank, blank, key.Public(), key)
	if err == nil {
		err = os.WriteFile(filepath.Join(folder, name), der, 0o600)
	}
	if err != nil {
		t.Fatal(err)
	}
}

// Java takes a certificate's label as the alias, and finds the key by the certificate's ID.
func TestAnAliasStaysUntilTheNewVersionHasACertificate(t *testing.T) {
	t.Parallel()
	custodian, folder := &rotating{fake: newFake(t)}, t.TempDir()
	var mu sync.Mutex
	var reported []string
	server := serverOf(t, Config{Custodian: custodian, Certificates: folder, Report: func(_, subject string, err error) {
		mu.Lock()
		defer mu.Unlock()
		reported = append(reported, subject+": "+err.Error())
	}})
	certificate := attribute{ckaClass, number(ckoCertificate)}
	expect := func(byLabel int, want ...string) {
		t.Helper()
		c, session := connect(t, server, 2)
		var got []string
		for _, handle := range c.find(session, certificate) {
			got = append(got, string(c.read(session, handle, ckaLabel).value)+" "+string(c.read(session, handle, ckaID).value))
		}
		if slices.Sort(got); !slices.Equal(got, want) {
			t.Errorf("aliases and IDs: %q, want %q", got, want)
		}
		if found := c.find(session, certificate, attribute{ckaLabel, []byte("www")}); len(found) != byLabel {
			t.Errorf("the label alone finds %d certificates, want %d: only those that fit the newest version", len(found), byLabel)
		}
		c.one(session, certificate, attribute{ckaLabel, []byte("www")}, attribute{ckaID, []byte("www@1")})
	}
	certifyInto(t, folder, "first", custodian.key)
	expect(1, "www www@1")
	custodian.rotate(t)
	expect(0, "www www@1")
	expect(0, "www www@1")
	certifyInto(t, folder, "second", custodian.versions[0].key)
	expect(1, "www www@2", "www@1 www@1")
	mu.Lock()
	defer mu.Unlock()
	if len(reported) != 1 || !strings.HasPrefix(reported[0], "www@2: ") || !strings.Contains(reported[0], "the ID www@1") {
		t.Errorf("reported: %q, want once that www@2 has no certificate", reported)
	}
}

// The halves of a pair agree on its uses, but only the private half derives.
func TestUsesOfAPublicKey(t *testing.T) {
	t.Parallel()
	key := newFake(t).shown("www")
	for _, key.Usage = range [][]api.Verb{{api.VerbSign}, {api.VerbDerive}, {api.VerbDecrypt, api.VerbEncrypt}} {
		pair := keyObjects(key)
		for of, as := range map[attributeType]attributeType{ckaVerify: ckaSign, ckaEncrypt: ckaDecrypt, ckaDerive: ckaDerive} {
			if pair[1].boolOr(of, false) != pair[0].boolOr(as, false) {
				t.Errorf("with %v, attribute %#x of the public key differs from the private key's", key.Usage, uint32(of))
			}
		}
		a := &application{Server: serverOf(t, Config{Custodian: newFake(t)})}
		if _, err := a.keyFor(a.token.registerLocked(pair[1]), mechanism{mechanismInfo: mechanisms[ckmECDH1Derive]}, ckaDerive); err == nil {
			t.Errorf("with %v, the public key derives", key.Usage)
		}
	}
}

// observed is a custodian that another protocol of the agent shares.
type observed struct {
	*rotating
	seen custodian.NewestVersions
}

func (o *observed) SeenVersions() *custodian.NewestVersions { return &o.seen }

func TestASearchFindsTheVersionThatTheAgentHasShown(t *testing.T) {
	t.Parallel()
	custodian := &observed{rotating: &rotating{fake: newFake(t)}}
	custodian.rotate(t)
	c, session := connect(t, serverOf(t, Config{Custodian: custodian}), 2)
	search := []attribute{{ckaClass, number(ckoPrivateKey)}, {ckaLabel, []byte("www")}}
	before := c.one(session, search...)
	custodian.rotate(t)
	for key := range custodian.Keys(t.Context(), "") {
		custodian.seen.Record(key.Name, key.Newest)
	}
	if c.one(session, search...) == before {
		t.Error("the key's name still selects the previous version")
	}
}
