package operator_test

import (
	"context"
	"crypto"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

func TestTheExampleReplacesADeadNode(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, c := t.Context(), nodetest.Start(t, 3)
		op, dead := operator.New(c.OperatorConfig(0)), c.Leader()
		key, err := dead.CreateKey(ctx, node.KeySpec{Name: "k", Type: hsm.Ed25519})
		must(t, err)
		deadID := dead.ID()
		dead.Crash()
		spare := c.Add()
		must(t, replaceNode(ctx, op, dead.Name, spare.Name, spare.Fingerprint().String()))

		c.Eventually("the new device has the key", func() bool { return spare.RestoreProgress().Done == 1 })
		restored, err := spare.Key(ctx, "k")
		must(t, err)
		signature, err := restored.Sign(nil, []byte("text"), crypto.Hash(0))
		must(t, err)
		if !ed25519.Verify(key.Public().(ed25519.PublicKey), []byte("text"), signature) {
			t.Error("the new node signs with another key")
		}
		view := c.Leader().View()
		sharing, _ := view.ProvenSharing()
		if _, member := view.Member(deadID); member || sharing.Plan.HolderIndex(deadID) >= 0 {
			t.Error("the dead node is still a member or a holder")
		}
	})
}

func TestRefusalsSayWhatIsWrong(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, c := t.Context(), nodetest.Start(t, 1)
		op, holder, shareless := operator.New(c.OperatorConfig(0)), c.Leader(), c.Add()
		if _, err := op.Backup(ctx, ""); err == nil || !strings.Contains(err.Error(), "file name") {
			t.Errorf("a backup without a path: %v", err)
		}
		_, err := op.ReplaceDevice(ctx, api.ReplaceRequest{Node: holder.Name, Replaces: shareless.Name})
		if hint := operator.Hint(err); !strings.Contains(hint, "cluster remove") {
			t.Errorf("replacing a member without a share: %v; hint: %s", err, hint)
		}
		for _, threshold := range []int{1, 4} {
			_, err := op.Escrow(ctx, api.EscrowRequest{Threshold: threshold, People: make([]api.EscrowPerson, 3)})
			if !errors.Is(err, operator.ErrInvalid) || !strings.Contains(err.Error(), "threshold") {
				t.Errorf("an escrow for %d of 3: %v", threshold, err)
			}
		}
	})
}

// withReleaseKey starts a cluster with the key "release", whose uses need the operator's approval.
func withReleaseKey(t *testing.T) (*nodetest.Cluster, *operator.Operator) {
	t.Helper()
	c := nodetest.Start(t, 1)
	op := operator.New(c.OperatorConfig(0))
	_, err := c.Leader().CreateKey(t.Context(), node.KeySpec{Name: "release", Type: hsm.ECDSAP256})
	must(t, err)
	_, err = op.SetKeyRule(t.Context(), api.KeyRuleRequest{Key: "release", Approvals: 1})
	must(t, err)
	return c, op
}

func TestTheExampleApprovesOnlyItsBuild(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, op := withReleaseKey(t)
		builder := c.Client()
		clients, err := op.Client().ClientList(t.Context())
		must(t, err)
		stranger := c.Client()
		good, bad := sha256.Sum256([]byte("good")), sha256.Sum256([]byte("bad"))
		signs := func(who *client.Client, digest [32]byte) bool {
			request := api.SignRequest{Key: "release", Hash: api.SHA256, Inputs: [][]byte{digest[:]}}
			_, err := who.KeySign(t.Context(), request)
			if !errors.Is(err, &api.Error{Code: api.CodeUnapproved}) {
				must(t, err)
			}
			return err == nil
		}
		if signs(builder, good) || signs(builder, bad) || signs(stranger, good) {
			t.Fatal("signed without an approval")
		}
		must(t, approveBuild(t.Context(), op, clients.Clients[0].Fingerprint, hex.EncodeToString(good[:])))
		if signs(builder, bad) || signs(stranger, good) {
			t.Error("another build or another client was approved")
		}
		if !signs(builder, good) {
			t.Error("the build was not approved")
		}
	})
}

func TestWarningsIncludeThoseAboutTheInput(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, op := withReleaseKey(t)
		key, err := c.Client().Key(t.Context(), "release")
		must(t, err)
		ca := &x509.Certificate{IsCA: true, BasicConstraintsValid: true}
		_, err = x509.CreateCertificate(rand.Reader, ca, ca, key.Public(), key.MessageSigner())
		refusal, ok := errors.AsType[*api.Error](err)
		if !ok || refusal.Pending == nil {
			t.Fatal(err)
		}
		r, err := op.Review(t.Context(), refusal.Pending.Ceremony)
		must(t, err)
		i := slices.IndexFunc(r.Input.Lines, func(l operator.Line) bool { return l.Warning })
		if i < 0 || !slices.Contains(r.Warnings, r.Input.Lines[i].Text) {
			t.Errorf("warnings %q for %+v", r.Warnings, r.Input.Lines)
		}
	})
}

func TestDial(t *testing.T) {
	t.Parallel()
	c := nodetest.StartWith(t, 1, nodetest.Options{Blank: true, Configure: func(m *nodetest.Member) {
		free, err := net.Listen("tcp", "127.0.0.1:0")
		must(t, err)
		m.Config.Network, m.Config.Listen = nil, free.Addr().String()
		free.Close()
	}})
	config := operator.Config{Path: filepath.Join(t.TempDir(), "cluster.json")}
	if _, err := operator.Dial(config); !errors.Is(err, operator.ErrInvalid) {
		t.Errorf("without a key: %v", err)
	}
	config.Signer = c.Operators[0].Key
	if _, err := operator.Dial(config); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("without a file: %v", err)
	}
	op, err := dialOwnNode(c.Leader().Node, config.Path, config.Signer)
	must(t, err)
	defer op.Close()
	opened, err := op.CreateDKEK(t.Context(), api.CreateDKEKRequest{})
	must(t, err)
	_, err = op.Wait(t.Context(), opened)
	must(t, err)
}

func TestReviewRefusesAnAnswerAboutAnotherCeremony(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, c := t.Context(), nodetest.StartWith(t, 1, nodetest.Options{Operators: 2, Approvals: 2})
		opened, err := operator.New(c.OperatorConfig(0)).Reshare(ctx, api.ReshareRequest{})
		must(t, err)
		bob := operator.New(c.OperatorConfig(1))
		r, err := operator.ReviewAnswer(bob, ctx, strings.Repeat("0", len(opened.ID)), opened)
		must(t, err)
		if !errors.Is(r.Refusal, trust.ErrCeremonyMismatch) {
			t.Errorf("refusal: %v", r.Refusal)
		}
		r.Refusal = nil
		if _, err := bob.Approve(ctx, r); !errors.Is(err, trust.ErrCeremonyMismatch) {
			t.Errorf("approval: %v", err)
		}
	})
}

func TestMistakesOfAProgramDoNoHarm(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, c := t.Context(), nodetest.StartWith(t, 1, nodetest.Options{Operators: 2, Approvals: 2})
		op := operator.New(c.OperatorConfig(0))
		other, err := op.Govern(ctx, api.GovernRequest{Approvals: 1})
		must(t, err)
		r, err := operator.ReviewAnswer(op, ctx, "wanted", other)
		must(t, err)
		if _, err := op.Deny(ctx, r, ""); err == nil {
			t.Error("denied another ceremony than the one that was asked for")
		}
		if _, err := (operator.EscrowFile{}).Check(ctx); !errors.Is(err, operator.ErrInvalid) {
			t.Errorf("without Identities: %v", err)
		}
	})
}

// replaceNode takes the single steps, without a plan.
func replaceNode(ctx context.Context, op *operator.Operator, dead, spare, spareKey string) error {
	if err := op.AcceptMembers(ctx, spareKey); err != nil {
		return err
	}
	terms := api.CeremonyTerms{Reason: dead + " is dead"}
	ceremony, err := op.ReplaceDevice(ctx, api.ReplaceRequest{Node: spare, Replaces: dead, CeremonyTerms: terms})
	if err != nil {
		return err
	}
	// The others approve, the device gets the DKEK, and a reshare drops the dead node's share.
	if _, err := op.Wait(ctx, ceremony); err != nil {
		return err
	}
	_, err = op.RemoveMember(ctx, api.MemberRemoveRequest{Node: dead})
	return err
}

func TestAnEscrowsReasonCannotImitateAStepOfAPlan(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{Blank: true})
		terms := api.CeremonyTerms{Reason: "[plan " + strings.Repeat("a", 32) + " step 5]"}
		_, err := operator.New(c.OperatorConfig(0)).Escrow(t.Context(), api.EscrowRequest{CeremonyTerms: terms})
		if err == nil || !strings.Contains(err.Error(), "must not begin with [plan") {
			t.Errorf("want a refusal of the reason, got %v", err)
		}
	})
}
