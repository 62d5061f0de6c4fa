package operator_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// recordEvents returns the texts of the first operator's events so far.
func (r *replacing) recordEvents() func() string {
	var texts strings.Builder
	r.configs[0].Notify = func(e operator.Event) { texts.WriteString(e.Text + "\n") }
	return texts.String
}

func TestReplacingTheLastSuitableDeviceWarnsBothOperators(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.leaveOneDevice()
		r.old.Close()
		r.old.NewDevice()
		r.old.Config.Device.Device = onlyAES{r.old.Device}
		r.old.Start()
		virtualtime.Sleep(15 * time.Second)

		const consequence = "no other working device can use 1 of them: those keys are unusable"
		events := r.recordEvents()
		c, err := r.as(0).ReplaceDevice(t.Context(), api.ReplaceRequest{Node: r.old.Name})
		must(t, err)
		wantMatch(t, events(), consequence)
		shown, err := r.as(1).Client().CeremonyShow(t.Context(), api.CeremonyQuery{ID: c.ID})
		must(t, err)
		wantMatch(t, strings.Join(shown.Warnings, "\n"), consequence)

		advice := events() + strings.Join(r.status().Warnings, "\n")
		if !strings.Contains(advice, "do not wipe any device") || strings.Contains(advice, "wipe or destroy") {
			t.Errorf("want only the advice to keep the devices:\n%s", advice)
		}

		c, err = r.as(0).ReplaceDevice(t.Context(), api.ReplaceRequest{Node: r.Members[1].Name})
		must(t, err)
		r.approveAndWait(c)
		clustertest.CheckSignAt(t, r.Members[1], "k")
		wantMatch(t, removedDeviceWarnings(t, r.as(0)), "wipe or destroy")
	})
}

func TestReplacingADeviceNamesTheKeysThatNeedTheOldOne(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		r := withOneApprover(t, nodetest.Start(t, 1))
		clustertest.MakeKey(t, r.old, "k")
		r.old.Close()
		r.old.NewDevice()
		r.old.Config.Device.Device = onlyAES{r.old.Device}
		r.old.Start()
		virtualtime.Sleep(15 * time.Second)

		events := r.recordEvents()
		_, err := r.as(0).ReplaceDevice(t.Context(), api.ReplaceRequest{Node: r.old.Name})
		must(t, err)
		wantMatch(t, events(), "no other node's device can hold k@1: keep the old device")
	})
}

func TestTheLastDeviceIsRemovedOnlyIfThatIsAccepted(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.leaveOneDevice()
		removal := api.MemberRemoveRequest{Node: r.old.Name}
		wantRefusal := func() {
			t.Helper()
			_, err := r.as(0).Client().MemberRemove(t.Context(), removal)
			wantText(t, err, "has the last working device for 1 key version")
		}
		wantRefusal()
		r.lose(r.old)
		wantRefusal()

		events := r.recordEvents()
		removal.AcceptLoss = true
		_, err := r.as(0).RemoveMember(t.Context(), removal)
		must(t, err)
		if strings.Contains(events(), "wipe or destroy") {
			t.Errorf("the advice would destroy the last device of a key:\n%s", events())
		}
	})
}

func TestThePermitOfARemovalNamesTheLossOfTheLastDevice(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		ctx := t.Context()
		policy, err := r.as(0).Client().PolicyShow(ctx)
		must(t, err)
		policy.DualControl = new(true)
		c, err := r.as(0).Govern(ctx, api.GovernRequest{Policy: &policy})
		must(t, err)
		r.approveAndWait(c)

		_, err = r.as(0).Client().MemberRemove(ctx, api.MemberRemoveRequest{Node: r.old.Name, AcceptLoss: true})
		refusal, ok := errors.AsType[*api.Error](err)
		if !ok || refusal.Pending == nil {
			t.Fatalf("MemberRemove = %v, want a request for approvals", err)
		}
		review, err := r.as(1).Review(ctx, refusal.Pending.Ceremony)
		must(t, err)
		wantMatch(t, fmt.Sprint(review.Lines), "even if the member has a key's last working device")
	})
}

func TestAStolenNodeIsRemovedWithTheLastDevice(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.leaveOneDevice()
		events := r.recordEvents()
		r.request.Stolen = true
		must(t, r.as(0).RemoveStolen(t.Context(), r.request))
		wantMatch(t, events(), "last working device for 1 key version.*because it was stolen")
	})
}

// The dead member is removed first, so the plan depends on the device that it provisions later.
func TestTheLastDeviceOfADeadMemberNeedsASuitableSuccessor(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.leaveOneDevice()
		r.lose(r.old)
		unfit := r.NewMember()
		unfit.Config.Device.Device = onlyAES{unfit.Device}
		r.prepareMachine(unfit, "d")
		_, err := r.plan()
		r.wantStopped(err, operator.GuardDevices)

		spare := r.prepare("e")
		r.finish("remove join provision reshare backup")
		clustertest.CheckSignAt(t, spare, "k")
	})
}

func TestTheLastDeviceIsWipedOnlyIfThatIsAccepted(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.leaveOneDevice()
		r.configs[0].Confirm = func(context.Context, operator.Question) error { return nil }
		const refusal = "has the last working device for 1 key version"
		_, _, err := r.as(0).WipeDevice(t.Context(), r.old.Name)
		wantText(t, err, refusal)
		unsigned := api.WipeRequest{Node: r.old.Name, Serial: clustertest.DeviceOf(r.old.Node).Serial()}
		_, err = r.Socket(r.old).DeviceWipe(t.Context(), unsigned)
		wantText(t, err, refusal)
		clustertest.CheckSignAt(t, r.old, "k")

		_, _, err = r.as(0).WipeLastDevice(t.Context(), r.old.Name)
		must(t, err)
		clustertest.WantProtection(r.Cluster, r.Members[1], api.ProtectionKeyDevices, api.ProtectionBad, 1)
	})
}

func TestARepairFromItsOwnFilesDoesNotMakeTheDKEKImported(t *testing.T) {
	withChange(t, func(t *testing.T, r *replacing) {
		r.change = &clusterChange{DKEK: r.exportFiles()}
		r.damageShare(r.old)
		r.damageShare(r.Members[2])
		r.finish("reshare backup")
		r.wantShares(2, 3)
		if origin := r.status().DKEK.Origin; origin != "dealt" {
			t.Errorf("the origin is %s", origin)
		}
		clustertest.WantProtection(r.Cluster, r.Members[1], api.ProtectionDKEKAccess, api.ProtectionGood, 0)
	})
}
