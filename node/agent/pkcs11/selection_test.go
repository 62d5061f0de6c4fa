package pkcs11

import (
	"context"
	"fmt"
	"iter"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// crowded is a custodian with many keys, which counts those that it gives out.
type crowded struct {
	*fake
	keys      []api.Key
	ignores   bool // the narrowing
	noQuorum  bool
	delivered atomic.Int32
}

func newCrowded(t *testing.T) *crowded {
	c := &crowded{fake: newFake(t)}
	for i := range 3 * smallTokenLimit {
		c.keys = append(c.keys, c.shown(fmt.Sprintf("k%03d", i)))
	}
	c.keys[200].Labels = map[string]string{storedCKAID: "beef", storedCKALabel: "My Key"}
	c.keys[201].Labels = map[string]string{storedCKAID: "CAFE", storedCKALabel: "k007"}
	return c
}

func (c *crowded) Keys(ctx context.Context, prefix string) iter.Seq2[api.Key, error] {
	return func(yield func(api.Key, error) bool) {
		label, value, labelled := strings.Cut(custodian.NarrowingOf(ctx).Label, "=")
		none := true
		for _, key := range c.keys {
			if strings.HasPrefix(key.Name, prefix) && (c.ignores || !labelled || key.Labels[label] == value) {
				none = false
				if c.delivered.Add(1); !yield(key, nil) {
					return
				}
			}
		}
		if none && c.noQuorum {
			yield(api.Key{}, &api.Error{Code: api.CodeNoQuorum})
		}
	}
}

func TestASearchInALargeTokenFetchesOnlyItsKeys(t *testing.T) {
	t.Parallel()
	private := attribute{ckaClass, number(ckoPrivateKey)}
	for _, ignores := range []bool{false, true} {
		custodian := newCrowded(t)
		custodian.ignores = ignores
		c, session := connect(t, serverOf(t, Config{Custodian: custodian}), 2)
		first := c.one(session, private, attribute{ckaLabel, []byte("k001")})
		custodian.delivered.Store(0)
		for _, search := range []struct {
			kind  attributeType
			value string
			ids   string
		}{
			{ckaLabel, "k299", "k299@1"}, {ckaLabel, "k298@1", "k298@1"}, {ckaID, "k297@1", "k297@1"}, {ckaLabel, "k29", ""}, {ckaID, "k297@2", ""},
			{ckaLabel, "My Key", "\xbe\xef"}, {ckaID, "\xbe\xef", "\xbe\xef"}, {ckaID, "\xca\xfe", "\xca\xfe"}, {ckaLabel, "k007", "k007@1\xca\xfe"},
			{ckaLabel, "", ""}, {ckaLabel, "\xff", ""},
		} {
			ids := ""
			for _, handle := range c.find(session, private, attribute{search.kind, []byte(search.value)}) {
				ids += string(c.read(session, handle, ckaID).value)
			}
			if ids != search.ids {
				t.Errorf("%q finds %q, want %q", search.value, ids, search.ids)
			}
		}
		if n := custodian.delivered.Load(); n > 20 && !ignores {
			t.Errorf("%d keys were fetched", n)
		}
		if all := c.find(session, private); len(all) != len(custodian.keys) || all[1] != first {
			t.Errorf("a list has %d keys, and the handle %d for %d", len(all), all[1], first)
		}
	}
}

func TestCertificatesOfALargeToken(t *testing.T) {
	t.Parallel()
	custodian, folder, own := newCrowded(t), t.TempDir(), newFake(t)
	custodian.keys[202] = own.shown("k202")
	certifyInto(t, folder, "own", own.key)
	certifyInto(t, folder, "foreign", newFake(t).key)
	c, session := connect(t, serverOf(t, Config{Custodian: custodian, Certificates: folder}), 2)
	certificate := attribute{ckaClass, number(ckoCertificate)}
	handle := c.one(session, certificate, attribute{ckaLabel, []byte("k202")})
	if found := c.find(session, attribute{ckaLabel, []byte("k001")}); len(found) != 2 {
		t.Errorf("a key without a certificate has the objects %v", found)
	}
	if id := c.read(session, handle, ckaID); string(id.value) != "k202@1" || custodian.delivered.Load() > smallTokenLimit+5 {
		t.Errorf("the certificate has the ID %q after %d keys", id.value, custodian.delivered.Load())
	}
	c.one(session, certificate, attribute{ckaLabel, nil}) // the foreign one, whose subject has no name
}

// A node without a majority finds a key, but does not say that there is none.
func TestALargeTokenWithoutAMajority(t *testing.T) {
	t.Parallel()
	custodian := newCrowded(t)
	custodian.noQuorum = true
	server := serverOf(t, Config{Custodian: custodian})
	for label, fails := range map[string]bool{"k250": false, "My Key": false, "other": true} {
		found, err := server.token.find(t.Context(), template{{ckaClass, number(ckoPrivateKey)}, {ckaLabel, []byte(label)}}, time.Now())
		if (err != nil) != fails || !fails && len(found) != 1 {
			t.Errorf("%s: %v, %v", label, found, err)
		}
	}
}

func TestALargeTokenLooksForAnAuthorityWithoutAMajority(t *testing.T) {
	t.Parallel()
	custodian := newCrowded(t)
	custodian.noQuorum = true
	if _, err := serverOf(t, Config{Custodian: custodian}).token.find(t.Context(), template{{ckaLabel, []byte("An authority")}}, time.Now()); err != nil {
		t.Error(err)
	}
}
