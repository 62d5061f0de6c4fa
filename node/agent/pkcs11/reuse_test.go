package pkcs11

import (
	"context"
	"errors"
	"iter"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func (c *caller) set(session, object uint64, wanted attribute) returnValue {
	_, value := c.try(25, "uuaA", func(e *encoder) { e.uint64(session); e.uint64(object); e.templateOf(wanted) })
	return value
}

// pair asks for a key pair, and returns the handle of the private key.
func (c *caller) pair(session uint64, chosen ...attribute) (uint64, returnValue) {
	d, value := c.try(59, "uMaAaA", func(e *encoder) {
		e.uint64(session)
		c.mechanismOf(e, ckmECKeyPairGen, nil)
		e.templateOf(p256(c.T))
		e.templateOf(append(chosen, attribute{ckaToken, boolean(true)})...)
	})
	d.uint64()
	return d.uint64(), value
}

func (c *caller) expectPair(session uint64, want returnValue, chosen ...attribute) uint64 {
	c.Helper()
	private, value := c.pair(session, chosen...)
	if value != want {
		c.Fatalf("a pair with %x: %v, want %v", chosen, value, want)
	}
	return private
}

func TestReuseAfterADeletion(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cluster := nodetest.Start(t, 1).Client()
		private, label := attribute{ckaClass, number(ckoPrivateKey)}, attribute{ckaLabel, []byte("zone")}
		for _, row := range []struct {
			prefix, name string
			chosen       template
		}{
			{"", "zone", template{label}}, {"a/", "a/zone", template{label}},
			{"b/", "b/id-01", template{{ckaID, []byte{1}}, label}},
		} {
			server := serverOf(t, Config{Custodian: custodian.FromClient(cluster), Prefix: row.prefix})
			c, session := connect(t, server, 2)
			newest := c.expectPair(session, ckrOK, row.chosen...)
			for _, name := range []string{row.name, row.name + ".2"} {
				former := newest
				c.destroy(session, former)
				newest = c.expectPair(session, ckrOK, row.chosen...)
				c.expectPair(session, ckrAttributeValueInvalid, row.chosen...)
				_, err := cluster.KeyUndelete(t.Context(), api.KeyRequest{Key: name})
				noError(t, err)
				_, err = cluster.KeyEnable(t.Context(), api.KeyRequest{Key: name})
				noError(t, err)
				for _, wanted := range row.chosen {
					if c.one(session, private, wanted) != newest {
						t.Errorf("%x does not find the successor of %s", wanted, name)
					}
				}
				if c.one(session, private, attribute{ckaID, []byte(name + "@1")}) != former {
					t.Errorf("%s@1 is another key", name)
				}
			}
		}
	})
}

func TestAnIDBelongsToOneKey(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cluster := nodetest.Start(t, 1).Client()
		custodian := custodian.FromClient(cluster)
		c, session := connect(t, serverOf(t, Config{Custodian: custodian}), 2)
		one, two, shared := attribute{ckaID, []byte{1}}, attribute{ckaID, []byte{2}}, attribute{ckaLabel, []byte("x")}
		c.set(session, c.expectPair(session, ckrOK, one, shared), two)
		c.expectPair(session, ckrAttributeValueInvalid, two)
		second := c.expectPair(session, ckrOK, one, shared)
		if value := c.set(session, second, two); value != ckrAttributeValueInvalid {
			t.Errorf("to set the ID of another key: %v", value)
		}
		_, err := cluster.KeyDisable(t.Context(), api.KeyRequest{Key: "id-01"})
		noError(t, err)
		c.expectPair(session, ckrAttributeValueInvalid, two)

		own := attribute{ckaLabel, []byte("y")}
		c.set(session, second, own)
		c.destroy(session, second)
		c, session = connect(t, serverOf(t, Config{Custodian: withoutManage{Custodian: custodian}}), 2)
		c.expectPair(session, ckrTokenWriteProtected, one)
		c.expectPair(session, ckrTokenWriteProtected, own)
		c.expectPair(session, ckrOK, attribute{ckaID, []byte{3}}, own)
	})
}

// withoutManage is refused as a client is that lacks the verb manage.
type withoutManage struct{ custodian.Custodian }

func (withoutManage) LabelKey(context.Context, string, map[string]string) (api.Key, error) {
	return api.Key{}, &api.Error{Code: api.CodeNotAllowed}
}

// interrupted calls before ahead of each list and creation, and loses the answer to a creation that succeeds.
type interrupted struct {
	custodian.Custodian
	before func()
}

func (i interrupted) Keys(ctx context.Context, prefix string) iter.Seq2[api.Key, error] {
	i.before()
	return i.Custodian.Keys(ctx, prefix)
}

func (i interrupted) CreateKey(ctx context.Context, request api.KeyCreateRequest) (api.Key, error) {
	i.before()
	_, err := i.Custodian.CreateKey(ctx, request)
	return api.Key{}, firstError(err, errors.New("the connection broke"))
}

// A second agent asks for the same ID before each step of the first in turn. In the last round it does not, and the
// first repeats a request whose answer was lost.
func TestRequestsForAReusedIDMakeOneKey(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		custodian, id := custodian.FromClient(nodetest.Start(t, 1).Client()), attribute{ckaID, []byte{1}}
		other, otherSession := connect(t, serverOf(t, Config{Custodian: custodian}), 2)
		made, left := other.expectPair(otherSession, ckrOK, id), 0
		c, session := connect(t, serverOf(t, Config{Custodian: interrupted{custodian, func() {
			if left--; left == 0 {
				made, _ = other.pair(otherSession, id)
			}
		}}}), 2)
		for step := 1; left <= 0; step++ {
			other.destroy(otherSession, made)
			left = step
			if _, value := c.pair(session, id); (value == ckrAttributeValueInvalid) != (left <= 0) {
				t.Fatalf("step %d: %v", step, value)
			}
		}
		left = 0
		if c.expectPair(session, ckrOK, id) != c.one(session, attribute{ckaClass, number(ckoPrivateKey)}) {
			t.Error("the repeated request got another key")
		}
	})
}
