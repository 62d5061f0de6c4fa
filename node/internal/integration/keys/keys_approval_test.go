package keys_test

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	remote "github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// ruled is a cluster in which one operator is enough for a ceremony, and whose key "root" needs two
// of the first three operators.
type ruled struct {
	*nodetest.Cluster
	t *testing.T
}

func startRuled(t *testing.T) ruled {
	r := ruled{nodetest.StartWith(t, 3, nodetest.Options{Operators: 4}), t}
	r.setRule("root")
	r.create("root", hsm.ECDSAP256)
	return r
}

func (r ruled) setRule(name string) {
	r.t.Helper()
	r.Approve(clustertest.OpenStricterRule(r.Cluster, name, 2, r.Operators[:3]...), 1)
}

func (r ruled) create(name string, keyType hsm.KeyType) *node.Key {
	r.t.Helper()
	key, err := r.Leader().CreateKey(r.t.Context(), node.KeySpec{Name: name, Type: keyType, Usage: fsm.SupportedVerbs(keyType)})
	if err != nil {
		r.t.Fatal(err)
	}
	clustertest.AwaitCopies(r.t, r.Cluster, r.Leader(), 3, name)
	return key
}

// pending returns the ceremony that a refused request waits for.
func (r ruled) pending(err error) (id fsm.CeremonyID) {
	r.t.Helper()
	var said *api.Error
	if !errors.As(err, &said) || said.Code != api.CodeUnapproved || said.Pending == nil {
		r.t.Fatalf("want a request that waits for approvals, got %v", err)
	}
	var raw []byte
	if _, err := fmt.Sscanf(said.Pending.Ceremony, "%x", &raw); err != nil {
		r.t.Fatal(err)
	}
	return fsm.CeremonyID(raw)
}

// approve lets operators approve, and waits until the members that run know it.
func (r ruled) approve(id fsm.CeremonyID, operators ...int) {
	r.t.Helper()
	r.Eventually("the leader knows the ceremony", func() bool { _, ok := r.Leader().View().Ceremony(id); return ok })
	for _, i := range operators {
		if err := r.Operators[i].Approve(r.t.Context(), r.Leader().Node, id); err != nil {
			r.t.Fatal(err)
		}
	}
	r.caughtUp()
}

func (r ruled) caughtUp() {
	at := r.Leader().View().Index()
	r.Eventually("all have caught up", func() bool {
		return !slices.ContainsFunc(r.Members, func(m *nodetest.Member) bool { return m.Node != nil && m.View().Index() < at })
	})
}

func signText(ctx context.Context, m *nodetest.Member, key, text string) error {
	digest := sha256.Sum256([]byte(text))
	_, err := clustertest.Use(ctx, m.Node, keys.Operation{Key: key, Verb: node.Sign, Input: digest[:], Hash: crypto.SHA256})
	return err
}

// A signer that waits gets its signature after the second approval, although a node dies meanwhile.
// The approval is for that caller and that digest only.
func TestASignerWaitsForApprovals(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRuled(t)
		own, thief := r.Client(), r.Client()
		key, err := own.Key(t.Context(), "root")
		stolen, err2 := thief.Key(t.Context(), "root")
		if err := errors.Join(err, err2); err != nil {
			t.Fatal(err)
		}
		digest, other := sha256.Sum256([]byte("release")), sha256.Sum256([]byte("malware"))
		progress, signed := make(chan api.Pending, 10), make(chan []byte, 1)
		go func() {
			waits := remote.Approval{Reason: "version 1.4: 100% done, Köln", Wait: true, Progress: func(p api.Pending) { progress <- p }}
			signature, err := key.WithContext(remote.WithApproval(t.Context(), waits)).Sign(nil, digest[:], crypto.SHA256)
			if err != nil {
				t.Error(err)
			}
			signed <- signature
		}()
		var first api.Pending
		select {
		case first = <-progress:
		case <-signed:
			t.Fatal("the signer did not wait")
		}
		id := r.pending(&api.Error{Code: api.CodeUnapproved, Pending: &first})
		r.approve(id, 0)
		info, err := r.Leader().Ceremony(t.Context(), id)
		if err != nil || info.Terms.Reason != "version 1.4: 100% done, Köln" || [32]byte(info.Terms.Use.Input.Digest) != digest || info.Needed != 2 {
			t.Fatalf("%+v, %v", info, err)
		}
		if err := r.Operators[3].Approve(t.Context(), r.Leader().Node, id); !errors.Is(err, fsm.NotAllowed) {
			t.Errorf("an operator who is no approver: %v", err)
		}
		if p := <-progress; p.Approvals != 1 || p.Needed != 2 || len(signed) > 0 {
			t.Fatalf("%+v", p)
		}
		r.Leader().Crash()
		virtualtime.Sleep(10 * time.Second)
		r.approve(id, 2)
		if !ecdsa.VerifyASN1(key.Public().(*ecdsa.PublicKey), digest[:], <-signed) {
			t.Error("the signature does not verify")
		}
		if _, err := key.Sign(nil, digest[:], crypto.SHA256); err != nil {
			t.Errorf("the same request again: %v", err)
		}
		_, err = key.Sign(nil, other[:], crypto.SHA256)
		_, err2 = stolen.Sign(nil, digest[:], crypto.SHA256)
		if r.pending(err) == id || r.pending(err2) == id {
			t.Error("another digest or caller is taken for the approved one")
		}
	})
}

// A wait ends with a denial and with the expiry, and opens no further ceremony.
func TestAWaitForApprovalsEnds(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRuled(t)
		m, b := r.Follower(), clustertest.NewBrowser(t, r.Cluster, r.Operators[3].Key)
		id := r.pending(signText(t.Context(), m, "root", "a"))
		ended := make(chan error)
		go func() {
			ended <- signText(keys.WithApproval(t.Context(), keys.ApprovalOptions{Wait: time.Hour}), m, "root", "a")
		}()
		row, _ := m.View().Ceremony(id)
		signature, err := fsm.SignMessage(r.Operators[1].Key, fsm.DomainDeny, row.Open)
		if err == nil {
			err = m.Deny(t.Context(), id, fsm.Approval{Operator: r.Operators[1].Public().Fingerprint(), Signature: signature}, "unknown")
		}
		if err != nil {
			t.Fatal(err)
		}
		if err := <-ended; err == nil || !strings.Contains(err.Error(), "was denied") {
			t.Errorf("after a denial: %v", err)
		}

		key, err := r.Client().Key(t.Context(), "root")
		if err != nil {
			t.Fatal(err)
		}
		began, before := time.Now(), m.View().Count(fsm.TableCeremonies)
		_, err = key.WithContext(remote.WithApproval(t.Context(), remote.Approval{Wait: true, Expires: time.Minute})).Sign(nil, make([]byte, 32), crypto.SHA256)
		if took := time.Since(began); !errors.Is(err, &api.Error{Code: api.CodeExpired}) || took < 55*time.Second ||
			m.View().Count(fsm.TableCeremonies) != before+1 {
			t.Errorf("after %v, with %d new ceremonies: %v", took, m.View().Count(fsm.TableCeremonies)-before, err)
		}

		body := fmt.Appendf(nil, `{"key":"root","hash":"sha256","inputs":[%q]}`, base64.StdEncoding.EncodeToString(make([]byte, 32)))
		clustertest.WantCode(t, b.Send(m, "POST", "/v1/key/sign", "", body, api.HeaderWait, "91"), api.CodeBadRequest)
		began = time.Now()
		clustertest.WantCode(t, b.Send(m, "POST", "/v1/key/sign", "", body, api.HeaderWait, "5"), api.CodeUnapproved)
		if took := time.Since(began); took < 5*time.Second || took > 6*time.Second {
			t.Errorf("the node waited for %v", took)
		}
	})
}

// A key that is disabled while a request waits for its approvals is not used.
func TestAKeyDisabledDuringTheWaitIsNotUsed(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRuled(t)
		m := r.Leader()
		id, ended := r.pending(signText(t.Context(), m, "root", "a")), make(chan error)
		go func() {
			ended <- signText(keys.WithApproval(t.Context(), keys.ApprovalOptions{Wait: time.Hour}), m, "root", "a")
		}()
		virtualtime.Sleep(time.Second)
		if _, err := m.Client().KeyDisable(t.Context(), api.KeyRequest{Key: "root"}); err != nil {
			t.Fatal(err)
		}
		r.approve(id, 0, 1)
		if err := <-ended; !errors.Is(err, fsm.WrongState) {
			t.Error(err)
		}
	})
}

// An approval of a number of uses is counted over all nodes, and ends on time.
func TestAnApprovalOfSeveralUses(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRuled(t)
		b := clustertest.NewBrowser(t, r.Cluster, r.Operators[3].Key)
		grant := func(request byte, count int) {
			id := fsm.CeremonyID{request}
			if got := b.Send(r.Leader(), "POST", "/v1/key/request", id.String(),
				fmt.Appendf(nil, `{"key":"root","verb":"sign","count":%d,"expires_seconds":60}`, count)); got.Status != 200 {
				t.Fatalf("%s", got.Body)
			}
			r.approve(id, 0, 1)
		}
		sign := func(i int) clustertest.Reply {
			defer r.caughtUp()
			digest := sha256.Sum256([]byte{byte(i)})
			return b.Send(r.Members[i%3], "POST", "/v1/key/sign", "",
				fmt.Appendf(nil, `{"key":"root","hash":"sha256","inputs":[%q]}`, base64.StdEncoding.EncodeToString(digest[:])))
		}
		grant(1, 3)
		for _, i := range []int{0, 1, 0, 2, 1} {
			if got := sign(i); got.Status != 200 {
				t.Fatalf("input %d: %s", i, got.Body)
			}
		}
		clustertest.WantCode(t, sign(3), api.CodeUnapproved)
		grant(3, 2)
		batch := fmt.Appendf(nil, `{"key":"root","hash":"sha256","inputs":["A%[1]s","B%[1]s","C%[1]s","D%[1]s"]}`,
			base64.StdEncoding.EncodeToString(make([]byte, 32))[1:])
		clustertest.WantCode(t, b.Send(r.Follower(), "POST", "/v1/key/sign", "", batch), api.CodeUnapproved) // its inputs race for the last use
		grant(2, 5)
		if again := b.Send(r.Leader(), "POST", "/v1/key/request", fsm.CeremonyID{9}.String(),
			[]byte(`{"key":"root","verb":"sign","count":5}`)); !strings.Contains(string(again.Body), fsm.CeremonyID{2}.String()) {
			t.Errorf("the same request under another ID: %s", again.Body)
		}
		virtualtime.Sleep(61 * time.Second)
		clustertest.WantCode(t, sign(4), api.CodeUnapproved)
	})
}

// Each action that a rule guards fails before its approvals, and succeeds after them.
func TestARuleGuardsEveryAction(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRuled(t)
		r.setRule("secret")
		ctx, m, aes := t.Context(), r.Leader(), r.create("secret", hsm.AES256)
		root, err := m.Key(ctx, "root")
		clustertest.Must(t, err)
		peer, err := keytype.MarshalPublic(root.Public())
		sealed, err2 := m.Encrypt(ctx, aes.Name(), []byte("plain"), []byte("context"))
		if err := errors.Join(err, err2, clustertest.ErrOf(m.Client().KeyDisable(ctx, api.KeyRequest{Key: "root"}))); err != nil {
			t.Fatal(err)
		}
		for _, action := range []func() error{
			func() error { return clustertest.ErrOf(m.Client().KeyEnable(ctx, api.KeyRequest{Key: "root"})) },
			func() error { _, err := m.Client().Derive(ctx, "root", peer); return err },
			func() error { _, err := m.Decrypt(ctx, "secret@1", sealed.Ciphertext, []byte("context")); return err },
			func() error { _, err := m.Client().MAC(ctx, "secret@1", []byte("message")); return err },
			func() error { return clustertest.DeleteAfter(ctx, m.Node, "secret", time.Hour) },
		} {
			id := r.pending(action())
			r.approve(id, 1)
			r.pending(action())
			r.approve(id, 2)
			if err := action(); err != nil {
				t.Fatal(err)
			}
		}
		export, err := clustertest.OpenKeyExport(ctx, m.Node, "root", node.CeremonyOptions{})
		if err != nil {
			t.Fatal(err)
		}
		r.approve(export.ID, 3, 0)
		if _, err := m.Client().ExportKey(ctx, export.ID.String()); err == nil {
			t.Fatal("exported with one approver")
		}
		r.approve(export.ID, 1)
		if _, err := m.Client().ExportKey(ctx, export.ID.String()); err != nil {
			t.Fatal(err)
		}
	})
}

// A restore of a backup from before a rule does not take the rule away.
func TestARuleOutlastsARestore(t *testing.T) {
	eachRollback(t, func(t *testing.T, r ruled, backUp func() func()) {
		r.create("k-0", hsm.ECDSAP256)
		rollBack := backUp()
		opened, err := clustertest.OpenKeyRule(t.Context(), r.Leader().Node, "k-0", 1, nil, node.CeremonyOptions{})
		if err != nil {
			t.Fatal(err)
		}
		r.approve(opened.ID, 0)
		shown := string(clustertest.NewBrowser(t, r.Cluster, r.Operators[0].Key).Get(r.Leader(), "/v1/key/rules?key=k-0").Body)
		if !strings.Contains(shown, `"pinned":["node-0","node-1","node-2"]`) {
			t.Fatal(shown)
		}
		rollBack()
		r.Eventually("the rule is in the log again", func() bool { return r.Leader().View().Rule("k-0").RequiresApproval() })
		m := r.Leader()
		r.approve(r.pending(signText(t.Context(), m, "k-0", "a")), 0)
		r.Eventually("the key signs", func() bool { return signText(t.Context(), m, "k-0", "a") == nil })
	})
}
