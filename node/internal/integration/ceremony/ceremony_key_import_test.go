package ceremony_test

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/plainkey"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// bringIn opens an import at one member, and sends its keys through another.
func bringIn(t *testing.T, c *nodetest.Cluster, request api.PrivateImportRequest, keys ...plainkey.Key) (opened api.Ceremony, id fsm.CeremonyID) {
	t.Helper()
	clustertest.Call(c, c.Members[0], api.KeyImportOpen, request, &opened)
	clustertest.Call(c, c.Members[len(c.Members)-1], api.KeyImportSend, clustertest.SealedFor(t, opened, keys...), nil)
	local.DecodeID(id[:], opened.ID)
	return opened, id
}

// withCards starts a cluster in which no device wraps a key from outside.
func withCards(t *testing.T) *nodetest.Cluster {
	c := nodetest.StartWith(t, 3, nodetest.Options{Operators: 2, Approvals: 2})
	for _, m := range c.Members {
		clustertest.MakeHardware(m)
	}
	c.Eventually("all report a card, and answer", func() bool {
		for _, at := range c.Members {
			for _, m := range c.Members {
				row, ok := at.View().Member(m.ID())
				if !ok || row.Device.Kind == "soft" || row.Device.State != string(hsm.Ready) || !clustertest.LocalOf(at.Node).CanParticipate(m.ID()) {
					return false
				}
			}
		}
		return true
	})
	return c
}

// decrypts checks that a version at a member is this AES key.
func decrypts(t *testing.T, m *nodetest.Member, ref string, key plainkey.Key) {
	t.Helper()
	block, err := aes.NewCipher(key.Private.(keyblob.AES).Key)
	clustertest.Must(t, err)
	gcm, err := cipher.NewGCMWithRandomNonce(block)
	clustertest.Must(t, err)
	used, err := clustertest.Use(t.Context(), m.Node, keys.Operation{Key: ref, Verb: node.Decrypt, Input: gcm.Seal(nil, nil, []byte("old"), nil), Here: true})
	if err != nil || string(used.Output) != "old" {
		t.Errorf("%s: %q, %v", ref, used.Output, err)
	}
}

func TestOneOperatorImportsIntoASoftwareDevice(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Operators: 2, Approvals: 2})
		keys := []plainkey.Key{clustertest.PlainKey(t, hsm.AES192), clustertest.PlainKey(t, hsm.AES192)}
		request := clustertest.PrivateImport("k", keys...)
		request.Keys[0].Version, request.Keys[1].Version, request.Labels, request.Copies = 3, 7, map[string]string{"from": "vault"}, 3
		opened, id := bringIn(t, c, request, keys...)
		if row := clustertest.AwaitEnd(c, id); opened.Needed != 0 || row.Outcome != fsm.OutcomeSuccess || len(row.Releases) > 0 {
			t.Fatalf("%d approvals, %s %s, %d releases", opened.Needed, row.Outcome, row.Detail, len(row.Releases))
		}
		key, err := c.Members[0].Client().KeyShow(t.Context(), api.KeyQuery{Key: "k"})
		if err != nil || key.Labels["from"] != "vault" || len(key.Versions[1].HeldBy) != 3 || key.Versions[1].Imported != keys[1].Source.String() {
			t.Errorf("%+v, %v", key, err)
		}
		decrypts(t, c.Members[1], "k@3", keys[0])
		decrypts(t, c.Members[1], "k", keys[1])
		if bytes.Contains(clustertest.Backup(t, c), keys[0].Private.(keyblob.AES).Key) {
			t.Error("the state has the key in the clear")
		}

		fresh := clustertest.PlainKey(t, hsm.AES192)
		clustertest.MakeKey(t, c.Members[0], "own")
		over := clustertest.PrivateImport("own", clustertest.PlainKey(t, hsm.ECDSAP256))
		over.Keys[0].Version = 2
		labelled := clustertest.PrivateImport("k", fresh)
		labelled.Labels = request.Labels
		operator := clustertest.Dial(c, c.Operators[0], c.Members[0])
		for why, refused := range map[string]api.PrivateImportRequest{
			"cannot be added twice":    clustertest.PrivateImport("again", keys[0]),
			"cannot have imported":     over,
			"usage, labels and policy": labelled,
			"is of type aes-192":       clustertest.PrivateImport("k", clustertest.PlainKey(t, hsm.AES256)),
			"legacy permission":        clustertest.PrivateImport("weak", clustertest.PlainKey(t, hsm.RSA1024)),
		} {
			if _, err := operator.Do(t.Context(), api.KeyImportOpen, refused, nil); err == nil || !strings.Contains(err.Error(), why) {
				t.Errorf("want %q: %v", why, err)
			}
		}
	})
}

func TestAHostWithACardGetsTheDKEKOnlyWithApprovalsAndKeys(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, key := withCards(t), clustertest.PlainKey(t, hsm.AES256)
		var opened api.Ceremony
		var id fsm.CeremonyID
		clustertest.Call(c, c.Members[0], api.KeyImportOpen, clustertest.PrivateImport("k", key), &opened)
		local.DecodeID(id[:], opened.ID)
		noShare := func(when string) {
			t.Helper()
			time.Sleep(5 * time.Second)
			if row, _ := c.Leader().View().Ceremony(id); len(row.Releases) > 0 || row.Outcome != fsm.OutcomeOpen {
				t.Fatalf("%s: %d releases, %s", when, len(row.Releases), row.Outcome)
			}
		}
		c.Approve(id, 2)
		changed := clustertest.SealedFor(t, opened, key)
		changed.Sealed[len(changed.Sealed)-1] ^= 1
		operator := clustertest.Dial(c, c.Operators[0], c.Members[0])
		for _, wrong := range []api.PrivateKeysRequest{changed, clustertest.SealedFor(t, opened, clustertest.PlainKey(t, hsm.AES256))} {
			if _, err := operator.Do(t.Context(), api.KeyImportSend, wrong, nil); !errors.Is(err, &api.Error{Code: api.CodeBadRequest}) {
				t.Errorf("other keys than were approved: %v", err)
			}
		}
		noShare("without the keys")
		clustertest.Call(c, c.Members[1], api.KeyImportSend, clustertest.SealedFor(t, opened, key), nil)
		c.Done(id)
		decrypts(t, c.Members[0], "k", key)

		pair := clustertest.PlainKey(t, hsm.ECDSAP256)
		_, id = bringIn(t, c, clustertest.PrivateImport("pair", pair), pair)
		c.Approve(id, 1)
		noShare("with one approval of two")
		c.Approve(id, 2)
		c.Done(id)
		clustertest.CheckSignAt(t, c.Members[0], "pair")
		if cluster, _ := c.Members[0].View().Cluster(); cluster.ReshareDue != "" {
			t.Error(cluster.ReshareDue)
		}
	})
}

func TestAnImportWhoseNodeRestarts(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Operators: 2, Approvals: 2})
		cluster, _ := c.Leader().View().Cluster()
		proposal := fsm.Proposal{Operators: cluster.Operators.Operators, Approvals: 2, Policy: fsm.Policy{DualControl: true}}
		govern, err := clustertest.CeremoniesOf(c.Leader().Node).OpenOperatorChange(t.Context(), proposal, node.CeremonyOptions{})
		clustertest.Must(t, err)
		c.Approve(govern.ID, 2)
		key := clustertest.PlainKey(t, hsm.AES256)
		request := clustertest.PrivateImport("k", key)
		request.Node = c.Members[1].Name
		_, id := bringIn(t, c, request, key)
		c.Members[1].Crash()
		c.Members[1].Start()
		if row := clustertest.AwaitEnd(c, id); row.Outcome != fsm.OutcomeLost {
			t.Fatalf("%s %s", row.Outcome, row.Detail)
		}
		request.Node = ""
		_, id = bringIn(t, c, request, key)
		c.Approve(id, 2)
		c.Done(id)
		decrypts(t, c.Members[0], "k", key)
	})
}
