package api_test

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/keys/publickey/publickeytest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestKeysWithCompressedPointsAreRead(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		check := func(err error) {
			if t.Helper(); err != nil {
				t.Fatal(err)
			}
		}
		key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
		check(err)
		usual, err := x509.MarshalPKIXPublicKey(key.Public())
		check(err)
		compressed, point := publickeytest.Compressed(t, usual)
		c := nodetest.Start(t, 1)
		m, operator := c.Leader(), clustertest.NewBrowser(t, c, c.Operators[0].Key)

		create := api.KeyCreateRequest{Name: "dh", Type: "ecdsa-p256", Usage: []api.Verb{api.VerbDerive}}
		made := clustertest.Decode[api.Key](t, operator.Post(m, "/v1/keys", create))
		parsed, err := x509.ParsePKIXPublicKey(made.Versions[0].Public)
		check(err)
		theirs, err := parsed.(*ecdsa.PublicKey).ECDH()
		check(err)
		ours, err := key.ECDH()
		check(err)
		want, err := ours.ECDH(theirs)
		check(err)
		for _, peer := range [][]byte{compressed, point} {
			got := clustertest.Decode[api.DeriveResponse](t, operator.Post(m, "/v1/key/derive", api.DeriveRequest{Key: "dh", Peer: peer}))
			if !bytes.Equal(got.Shared, want) {
				t.Errorf("another secret with the peer %x", peer)
			}
		}

		change := api.GovernRequest{Number: 1, Add: []api.OperatorKey{{Name: "bob", Public: compressed}}}
		open, err := fsm.ParseCeremonyRequest(clustertest.Decode[api.Ceremony](t, operator.Post(m, "/v1/operators/govern", change)).Open)
		check(err)
		if !slices.ContainsFunc(open.Proposal.Operators, func(o fsm.Operator) bool { return bytes.Equal(o.Public, usual) }) {
			t.Errorf("proposed: %+v", open.Proposal.Operators)
		}

		clustertest.Decode[api.Client](t, operator.Post(m, "/v1/clients", api.ClientAddRequest{Name: "app", Public: compressed, Role: api.Auditor}))
		if who := clustertest.Decode[api.Identity](t, clustertest.NewBrowser(t, c, key).Get(m, "/v1/whoami")); who.Name != "app" {
			t.Errorf("the client is taken for %+v", who)
		}

		first := c.NewMember()
		first.Start()
		_, err = first.Init(t.Context(), node.InitOptions{Operators: []node.Operator{{Name: "bob", Public: compressed}}})
		check(err)
		if cluster, _ := first.View().Cluster(); !bytes.Equal(cluster.Operators.Operators[0].Public, usual) {
			t.Errorf("the first operators: %+v", cluster.Operators)
		}
	})
}
