package operator_test

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

const theftWithSpare = "remove provision reshare deal rewrap backup refill refill refill drop backup"

// lastingCard is a card that can be opened again.
type lastingCard struct{ *hsmtest.Faulty }

func (c lastingCard) Info(ctx context.Context) (hsm.Info, error) {
	return clustertest.AsHardware{Device: c.Faulty}.Info(ctx)
}

func (lastingCard) Close() error { return nil }

// withCards adds a spare, and gives all members that stay a scratch card, and a card without a source for its SO-PIN.
func (r *replacing) withCards() (spare *nodetest.Member) {
	spare = r.Add()
	r.request.With = spare.Name
	for _, m := range r.Members[1:] {
		m.Close()
		scratch := m.Config.Device
		scratch.Device = lastingCard{hsmtest.Fault(soft.NewMemory(soft.Options{}))}
		m.Config.OpenScratch = func(context.Context) (hsm.Token, error) { return scratch, nil }
		m.Config.Device.Device, m.Config.Device.SOPIN = lastingCard{m.Device}, nil
		m.Start()
		virtualtime.Sleep(5 * time.Second)
	}
	return spare
}

func (r *replacing) stealAmongCards() (spare *nodetest.Member) {
	spare = r.withCards()
	r.request.Hosts = api.RekeyHosts{Writer: r.Members[1].Name, Checker: r.Members[2].Name}
	r.steal()
	return spare
}

func (r *replacing) enterSOPIN(members ...*nodetest.Member) {
	for _, m := range members {
		must(r.t, clustertest.DeviceOf(m.Node).EnterSOPIN(clustertest.SecretOf(nodetest.SOPIN)))
	}
}

func (r *replacing) wantSOPIN(m *nodetest.Member, want error) {
	r.t.Helper()
	if err := clustertest.DeviceOf(m.Node).CheckInitPINs(r.t.Context()); !errors.Is(err, want) {
		r.t.Errorf("the SO-PIN of %s: %v, want %v", m.Name, err, want)
	}
}

func TestATheftTakesEachSOPINOnce(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		spare := r.stealAmongCards()
		r.enterSOPIN(r.Members[1:]...)
		r.finish(theftWithSpare)
		clustertest.CheckSignAt(t, spare, "k")
		for _, m := range r.Members[1:] {
			r.wantSOPIN(m, device.ErrNoSOPIN)
		}
	})
}

// wantSOPINWarnings checks the review of the author, and that of an approver.
func (r *replacing) wantSOPINWarnings(want ...string) {
	r.t.Helper()
	p := r.wantPlan(theftWithSpare)
	drafted := p.Lines
	must(r.t, r.as(0).ApprovePlan(r.t.Context(), p))
	file, err := p.Encode()
	must(r.t, err)
	read, err := r.as(1).ReadPlan(r.t.Context(), file)
	must(r.t, err)
	for _, lines := range [][]operator.Line{drafted, read.Lines} {
		lines = slices.DeleteFunc(lines, func(l operator.Line) bool { return !strings.Contains(l.Text, "SO-PIN") })
		if !slices.EqualFunc(lines, want, func(l operator.Line, text string) bool { return strings.Contains(l.Text, text) }) {
			r.t.Errorf("want %q: %v", want, lines)
		}
	}
}

func TestAReviewNamesAMissingSOPIN(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		withSource := r.Members[1]
		source := withSource.Config.Device.SOPIN
		r.enterSOPIN(r.stealAmongCards())
		withSource.Close()
		withSource.Config.Device.SOPIN = source
		withSource.Start()
		virtualtime.Sleep(15 * time.Second)
		r.wantSOPINWarnings(r.Members[2].Name + " is missing the SO-PIN")
	})
}

func TestAReviewNamesAnSOPINThatIsUsedUp(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		_, err := r.as(0).Client().DeviceWipe(t.Context(), clustertest.WipeRequest(t, r.Operators[0], r.old))
		must(t, err) // so no device will be recorded as lost
		spare := r.stealAmongCards()
		r.enterSOPIN(r.Members[1:]...)
		r.wantSOPINWarnings("after step 2, " + spare.Name + " discards an SO-PIN")
		r.wantStoppedBeforeRekey(r.wantPlan(theftWithSpare), operator.GuardObstacle)
	})
}

func TestNoSOPINIsKeptWithoutATheft(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		spare := r.withCards()
		r.lose(r.old)
		r.enterSOPIN(spare)
		r.finish("remove provision reshare backup")
		r.wantSOPIN(spare, device.ErrNoSOPIN)
	})
}

func TestNoSOPINIsKeptOutsideAPlan(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		spare := r.stealAmongCards()
		must(t, r.as(0).RemoveStolen(t.Context(), r.request))
		r.enterSOPIN(spare)
		r.provision(spare)
		r.wantSOPIN(spare, device.ErrNoSOPIN)
	})
}

func TestAKeptSOPINIsForgottenAfterADay(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		spare := r.stealAmongCards()
		r.enterSOPIN(spare)
		r.wantStoppedBeforeRekey(r.wantPlan(theftWithSpare), operator.GuardObstacle)
		kept := clustertest.DeviceOf(spare.Node)
		r.wantSOPIN(spare, nil)
		r.CrashAll(r.Members[1:]...) // a day of running nodes would take minutes
		virtualtime.Sleep(24 * time.Hour)
		if err := kept.CheckInitPINs(t.Context()); !errors.Is(err, device.ErrNoSOPIN) {
			t.Error(err)
		}
	})
}
