package operator_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/share"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/escrowfile"
)

// soleCard is a cluster of one node with an emulated card, whose operator has an escrow key.
type soleCard struct{ *replacing }

func startSoleCard(t *testing.T) *soleCard {
	return startSoleNode(t, nodetest.Options{
		Plug:      func(i int) nodetest.Opener { return map[int]nodetest.Opener{0: newCurveCard(t)}[i] },
		Configure: func(m *nodetest.Member) { m.Config.ScratchInMemory = m.Name == "node-0" },
	})
}

func startSoleNode(t *testing.T, options nodetest.Options) *soleCard {
	options.Dir = t.TempDir() // a node in memory has no disk from which to withhold the DKEK
	c := nodetest.StartWith(t, 1, options)
	virtualtime.Sleep(5 * time.Second)
	s := &soleCard{withOneApprover(t, c)}
	s.configs[0].EscrowDir, s.configs[0].EscrowKeys = s.folder(0), s.ownerKeys
	return s
}

// runWithKey carries out q with the owner's escrow key, and stops once stopAfter steps are done.
func (s *soleCard) runWithKey(q clusterChange, stopAfter int) error {
	ctx, stop := context.WithCancel(s.t.Context())
	defer stop()
	s.change = &q
	return s.followWithKey(ctx, func(done int, _ string) {
		if done == stopAfter {
			stop()
		}
	})
}

const toTheEnd = -1

func (s *soleCard) makeEscrow() {
	ctx, op := s.t.Context(), s.as(0)
	c, err := op.Escrow(ctx, api.EscrowRequest{Threshold: 1, People: []api.EscrowPerson{s.owner}})
	must(s.t, err)
	_, err = op.WaitFor(ctx, c, api.CeremonyApproved)
	must(s.t, err)
	virtualtime.Sleep(3 * time.Second)
	_, _, err = operator.New(operator.Config{Client: s.Socket(s.old)}).WriteEscrowFiles(ctx, s.folder(0))
	must(s.t, err)
	_, err = op.Wait(ctx, c)
	must(s.t, err)
}

// wantNoDKEKAtNode checks that the node's files with its seal secret yield no share, and that none is in memory.
func (s *soleCard) wantNoDKEKAtNode() {
	s.t.Helper()
	virtualtime.Sleep(5 * time.Second)
	box, err := secret.NewBox(s.old.Seal, dkek.SealPurpose)
	must(s.t, err)
	names, _ := filepath.Glob(filepath.Join(s.old.Config.Dir, "shares", "*"))
	for _, name := range names {
		content, err := os.ReadFile(name)
		must(s.t, err)
		file, err := dkek.ParseShareFile(content)
		must(s.t, err)
		remainder, err := file.OpenRemainder(box)
		must(s.t, err)
		if _, err := file.Open(box); err == nil || remainder.HasFallback() {
			s.t.Errorf("%s yields the DKEK", name)
		}
		_, _, err = clustertest.SharesOf(s.old.Node).Unseal(share.NameOf(&file.Sharing.Plan), file.Sharing.Hash())
		if !errors.Is(err, share.ErrWithheld) {
			s.t.Errorf("the DKEK of %s is in memory: %v", name, err)
		}
	}
	if len(names) == 0 {
		s.t.Error("the node has no share file")
	}
}

func (s *soleCard) replaceDevice(op *operator.Operator) error {
	ctx, cancel := context.WithTimeout(s.t.Context(), time.Minute)
	defer cancel()
	c, err := op.ReplaceDevice(ctx, api.ReplaceRequest{Node: s.old.Name, CeremonyTerms: api.CeremonyTerms{Reason: "dead"}})
	if err == nil {
		_, err = op.Wait(ctx, c)
	}
	return err
}

func (s *soleCard) restart() {
	s.old.Restart()
	virtualtime.Sleep(15 * time.Second)
}

func TestASoleCardIsReplacedOnlyWithTheEscrow(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		s := startSoleCard(t)
		_, err := s.as(0).Client().KeyCreate(t.Context(), api.KeyCreateRequest{Name: "k", Type: "ecdsa-p256"})
		wantText(t, err, "until the DKEK has an escrow")
		s.makeEscrow()
		s.wantNoDKEKAtNode()
		s.restart()
		clustertest.MakeKey(t, s.old, "k")
		if status, err := s.as(0).Client().DKEKStatus(t.Context()); err != nil || status.SoleShare != api.SoleShareWithheld {
			t.Errorf("%+v, %v", status, err)
		}

		s.old.Close()
		s.old.Plug(newCurveCard(t))
		s.old.Start()
		virtualtime.Sleep(15 * time.Second)
		thief := s.configs[0]
		thief.EscrowDir = t.TempDir()
		wantText(t, s.replaceDevice(operator.New(thief)), "needs the DKEK from your escrow file")
		virtualtime.Sleep(time.Minute)
		if status, err := s.old.Device.DKEK(t.Context()); !errors.Is(err, hsm.ErrNotInitialised) {
			t.Fatalf("the new card is not blank: %+v, %v", status, err)
		}
		s.restart()
		for row := range s.old.View().OpenCeremonies() {
			t.Fatalf("the %s still waits, although the restart has lost its key", row.Kind)
		}
		must(t, s.replaceDevice(s.as(0)))
		clustertest.CheckSignAt(t, s.old, "k")
		s.wantNoDKEKAtNode()
	})
}

func TestARekeyOfASoleCardSurvivesRestarts(t *testing.T) {
	for stopAfter := 1; stopAfter <= 3; stopAfter++ {
		t.Run(fmt.Sprint(stopAfter), func(t *testing.T) {
			inBubble(t, func(t *testing.T) {
				s := startSoleCard(t)
				s.makeEscrow()
				clustertest.MakeKey(t, s.old, "k")
				former := clustertest.DeviceKCV(t, s.old)
				rekey := clusterChange{Rekey: true, AcceptOutage: true, Escrow: []api.EscrowPerson{s.owner}}
				if err := s.runWithKey(rekey, stopAfter); !errors.Is(err, context.Canceled) {
					t.Fatal(err)
				}
				s.restart()
				must(t, s.runWithKey(rekey, toTheEnd))
				s.wantNoDKEKAtNode()
				must(t, s.runWithKey(clusterChange{Retire: true}, toTheEnd))
				s.wantNoDKEKAtNode()
				if clustertest.CheckSignAt(t, s.old, "k"); clustertest.DeviceKCV(t, s.old) == former {
					t.Error("the card still has the former DKEK")
				}
			})
		})
	}
}

// Between the deal and the first use of the new escrow, only the former DKEK leads to the new one.
func TestTheFormerDKEKReplacesALostEscrowOfARekey(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		s := startSoleCard(t)
		s.makeEscrow()
		clustertest.MakeKey(t, s.old, "k")
		former := clustertest.DeviceKCV(t, s.old).String()
		rekey := clusterChange{Rekey: true, AcceptOutage: true, Escrow: []api.EscrowPerson{s.owner}}
		if err := s.runWithKey(rekey, 1); !errors.Is(err, context.Canceled) {
			t.Fatal(err)
		}
		opened, err := clustertest.CeremoniesOf(s.old.Node).OpenReshare(t.Context(), node.CeremonyOptions{})
		must(t, err)
		virtualtime.Sleep(5 * time.Second)
		if row, _ := s.old.View().Ceremony(opened.ID); !strings.Contains(row.Detail, "needs an escrow") {
			t.Fatalf("the reshare is %q: %s", row.Outcome, row.Detail)
		}

		s.makeEscrow()
		files, _ := escrowfile.List(s.folder(0))
		for _, f := range files {
			if f.KCV() != former {
				must(t, os.Remove(f.Path))
			}
		}
		s.restart()
		s.makeEscrow()
		must(t, s.runWithKey(clusterChange{Rekey: true, AcceptOutage: true}, toTheEnd))
		s.wantNoDKEKAtNode()
		clustertest.CheckSignAt(t, s.old, "k")
	})
}

func TestASoleCardGainsAndLosesNodes(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		s := startSoleCard(t)
		s.makeEscrow()
		clustertest.MakeKey(t, s.old, "k")
		s.restart()
		must(t, s.runWithKey(clusterChange{Add: s.codes("b", "c")}, toTheEnd))
		s.wantShares(2, 3)
		clustertest.CheckSignAt(t, s.Members[2], "k")

		// The shares are given up only once the escrow has been shown to work.
		files, _ := escrowfile.List(s.folder(0))
		away := filepath.Join(t.TempDir(), "away")
		must(t, os.Rename(files[0].Path, away))
		shrink := clusterChange{Remove: []string{"b", "c"}, Threshold: 1}
		wantText(t, s.runWithKey(shrink, toTheEnd), "needs the DKEK from your escrow file")
		if current, _ := s.old.View().ProvenSharing(); current.Plan.Threshold != 2 {
			t.Fatalf("the threshold is %d", current.Plan.Threshold)
		}
		must(t, os.Rename(away, files[0].Path))
		must(t, s.runWithKey(shrink, toTheEnd))
		s.wantNoDKEKAtNode()
	})
}

func TestAStoredDKEKIsErasedOnlyAfterItsEscrowIsVerified(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		// The device is at first a software device, and later reports that it is a card.
		device, isCard := soft.NewMemory(soft.Options{}), false
		s := startSoleNode(t, nodetest.Options{Plug: func(int) nodetest.Opener {
			return func(context.Context) (hsm.Device, error) {
				if isCard {
					return staysOpen{clustertest.AsHardware{Device: device}}, nil
				}
				return staysOpen{device}, nil
			}
		}})
		ctx := t.Context()
		s.makeEscrow()
		clustertest.MakeKey(t, s.old, "k")
		isCard = true
		s.restart()
		resealAndWant := func(want api.SoleShare) {
			t.Helper()
			virtualtime.Sleep(15 * time.Second)
			next := secret.Random(secret.KeySize)
			must(t, s.old.Reseal(ctx, s.old.Seal, next))
			s.old.Seal, s.old.Config.Seal = next, secret.StaticSource(next)
			status, err := s.as(0).Client().ClusterStatus(ctx)
			must(t, err)
			warns := slices.ContainsFunc(status.Warnings, func(w string) bool { return strings.Contains(w, "--seal-copy") })
			if status.DKEK.SoleShare != want || warns != (want == api.SoleShareStored) {
				t.Fatalf("the share is %q, want %q; warnings %q", status.DKEK.SoleShare, want, status.Warnings)
			}
		}
		resealAndWant(api.SoleShareStored)
		withoutFile := s.configs[0]
		withoutFile.EscrowDir = t.TempDir()
		wantText(t, operator.New(withoutFile).VerifyEscrowOfStoredDKEK(ctx), "no file with the check value")
		resealAndWant(api.SoleShareStored)

		must(t, s.as(0).VerifyEscrowOfStoredDKEK(ctx))
		resealAndWant(api.SoleShareWithheld)
		resealAndWant(api.SoleShareWithheld)
		s.restart()
		s.wantNoDKEKAtNode()
		before, _ := escrowfile.List(s.folder(0))
		s.makeEscrow() // needs the DKEK
		if after, _ := escrowfile.List(s.folder(0)); len(after) != len(before)+1 {
			t.Errorf("%d escrow files, then %d", len(before), len(after))
		}
	})
}

// staysOpen is a device that retains its keys when its node stops.
type staysOpen struct{ hsm.Device }

func (staysOpen) Close() error { return nil }

// inBubble runs a long test in parallel with others, in virtual time.
func inBubble(t *testing.T, test func(*testing.T)) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, test)
}
