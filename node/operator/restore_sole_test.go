package operator_test

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/sha256"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// restoreAlone carries out q with the owner's backups and escrow file, and returns the kinds of its steps.
func (s *soleCard) restoreAlone(q operator.Restore) (steps string, _ error) {
	ctx, stop := context.WithTimeout(s.t.Context(), 5*time.Minute)
	defer stop()
	q.From, q.DKEK = []string{s.folder(0)}, &operator.DKEKSource{EscrowPath: s.folder(0)}
	op := s.as(0)
	defer op.Close()
	p, err := op.PlanRestore(ctx, q)
	if err == nil {
		err = op.ApprovePlan(ctx, p)
	}
	if err != nil {
		return "", err
	}
	options := operator.PlanOptions{Folder: s.folder(0), EscrowKeys: s.configs[0].EscrowKeys, SendShare: true}
	return stepKinds(p), op.FollowPlan(ctx, p, options)
}

// makeKeyAndBackup creates the key k, writes a backup, and returns the public key.
func (s *soleCard) makeKeyAndBackup() crypto.PublicKey {
	s.makeEscrow()
	public := clustertest.MakeKey(s.t, s.old, "k").Public()
	_, err := s.as(0).Backup(s.t.Context(), filepath.Join(s.folder(0), "last.backup"))
	must(s.t, err)
	return public
}

// wantSignature checks that k signs for a client with the owner's cluster file.
func (s *soleCard) wantSignature(public crypto.PublicKey) {
	s.t.Helper()
	c, err := s.as(0).Client().For(s.configs[0].Cluster.Cluster)
	must(s.t, err)
	defer c.Close()
	digest := sha256.Sum256(restoreMessage)
	signed, err := c.KeySign(s.t.Context(), api.SignRequest{Key: "k", Inputs: [][]byte{digest[:]}, Hash: "sha256"})
	if must(s.t, err); !ecdsa.VerifyASN1(public.(*ecdsa.PublicKey), digest[:], signed.Signatures[0]) {
		s.t.Error("the key has changed")
	}
}

// burn destroys the node, and prepares a machine with the same name and a blank card.
func (s *soleCard) burn() operator.Restore {
	name := s.old.Name
	s.lose(s.old)
	m := s.NewMember()
	m.Plug(newCurveCard(s.t))
	m.Config.ScratchInMemory = true
	s.old = s.prepareMachine(m, name)
	return operator.Restore{Nodes: []string{s.request.With}, Lost: []string{name}}
}

func TestRestoreAfterASoleMachineWithACardHasBurnt(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		s := startSoleCard(t)
		public := s.makeKeyAndBackup()
		steps, err := s.restoreAlone(s.burn())
		if must(t, err); steps != "restore reshare provision backup" {
			t.Errorf("the steps were %q", steps)
		}
		s.wantSignature(public)
		s.wantNoDKEKAtNode()
	})
}

func TestRestoreProvisionsTheBlankCardOfASoleSurvivor(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		s := startSoleCard(t)
		public := s.makeKeyAndBackup()
		virtualtime.Sleep(5 * time.Second)
		s.old.Close()
		s.old.Plug(newCurveCard(t))
		must(t, node.Hold(s.old.Config))
		s.old.Start()
		steps, err := s.restoreAlone(operator.Restore{})
		if must(t, err); steps != "restore provision backup" {
			t.Errorf("the steps were %q", steps)
		}
		s.wantSignature(public)
		s.wantNoDKEKAtNode()
	})
}

func TestRestoreIsRefusedIfNoDeviceCanHoldAKey(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		s := startSoleNode(t, nodetest.Options{})
		_, err := s.old.CreateKey(t.Context(), node.KeySpec{Name: "software-only", Type: hsm.Ed25519})
		must(t, err)
		public := s.makeKeyAndBackup()
		q := s.burn()
		_, err = s.restoreAlone(q)
		if blocked, ok := errors.AsType[*operator.Blocked](err); !ok || blocked.Guard != operator.GuardDevices {
			t.Fatal(err)
		}
		q.AcceptLoss = true
		_, err = s.restoreAlone(q)
		must(t, err)
		s.wantSignature(public)
	})
}

func TestRestoreIsRefusedIfTheOnlyDeviceHasAnotherDKEK(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		foreign := soft.NewMemory(soft.Options{})
		plug := func(context.Context) (hsm.Device, error) { return staysOpen{foreign}, nil }
		nodetest.StartWith(t, 1, nodetest.Options{Plug: func(int) nodetest.Opener { return plug }}).CrashAll()

		s := startSoleNode(t, nodetest.Options{})
		s.makeKeyAndBackup()
		s.old.Close()
		s.old.Plug(plug)
		must(t, node.Hold(s.old.Config))
		s.old.Start()
		_, err := s.restoreAlone(operator.Restore{})
		if blocked, ok := errors.AsType[*operator.Blocked](err); !ok || blocked.Guard != operator.GuardDevices {
			t.Fatal(err)
		}
	})
}

func TestTheReviewOfARestoreNamesAnUnusableDevice(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		s := startSoleNode(t, nodetest.Options{})
		public := s.makeKeyAndBackup()
		virtualtime.Sleep(5 * time.Second)
		s.old.Close()
		must(t, node.Hold(s.old.Config))
		s.old.Start()
		review := func() string {
			op := s.as(0)
			defer op.Close()
			p, err := op.PlanRestore(t.Context(), operator.Restore{})
			if err != nil {
				return err.Error()
			}
			return fmt.Sprint(p.Lines)
		}
		const advice, outage = "nodectl device info --node ", "no device can serve 1 key version"
		if text := review(); strings.Contains(text, advice) || strings.Contains(text, outage) {
			t.Errorf("with a working device: %s", text)
		}
		for name, fault := range map[string]hsmtest.Plan{
			"hangs":   {Op: hsmtest.OpInfo, Times: -1, Flavour: hsmtest.HangBefore},
			"is gone": {Op: hsmtest.OpInfo, Times: -1, Err: hsm.ErrGone},
		} {
			s.old.Device.Heal()
			s.old.Device.Plan(fault)
			if text := review(); !strings.Contains(text, advice+s.old.Name) || !strings.Contains(text, outage) {
				t.Errorf("with a device that %s: %s", name, text)
			}
		}

		s.old.Device.Heal()
		s.old.Device.Plan(hsmtest.Plan{Op: hsmtest.OpInfo, Times: -1, Err: hsm.ErrGone})
		_, err := s.restoreAlone(operator.Restore{})
		must(t, err)
		s.old.Device.Heal()
		virtualtime.Sleep(2 * time.Minute)
		s.wantSignature(public)
	})
}
