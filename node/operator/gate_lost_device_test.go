package operator_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator/internal/gate"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// An approver checks for lost devices itself, because the plan's author may skip that check.
func TestAnApproverSignsNoDealForALostDevice(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		approver := clustertest.Dial(c, c.Operators[0], c.Leader())
		defer approver.Close()
		g := &gate.Gate{Session: &session.Session{Client: approver}, Env: singleMember{}}
		deal := &plan.Step{Terms: &plan.Deal{}, Plan: &plan.Plan{Doc: &plandoc.Document{}}}
		clustertest.Must(t, g.CheckPreconditions(t.Context(), deal, nil))

		member, _ := c.Leader().View().Member(c.Leader().ID())
		loss := api.RetireRequest{Serial: member.Device.Serial, KCV: member.Device.KCV.String(), Lost: true, Reason: "stolen"}
		clustertest.Call(c, c.Leader(), api.DeviceRetire, loss, nil)
		virtualtime.Sleep(time.Second)

		err := g.CheckPreconditions(t.Context(), deal, nil)
		if blocked, ok := errors.AsType[*session.Blocked](err); !ok || blocked.Guard != session.GuardOrder {
			t.Errorf("the deal was not blocked: %v", err)
		}
	})
}

// singleMember is the environment of a cluster with one member, which it queries once.
type singleMember struct{ gate.Environment }

func (singleMember) MajorityConfirms(ctx context.Context, confirms func(context.Context) (bool, error)) (bool, error) {
	return confirms(ctx)
}

func (singleMember) Poll(_ context.Context, _ time.Duration, try func() (bool, error)) (bool, error) {
	return try()
}
