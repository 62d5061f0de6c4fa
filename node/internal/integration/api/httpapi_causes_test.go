package api_test

import (
	"net/url"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/httpapi"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestRefusalsHaveCauses(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		queryErr := api.DecodeQuery(url.Values{"later": {"1"}}, &api.KeyQuery{})
		clustertest.Call(c, c.Leader(), api.KeyCreate,
			api.KeyCreateRequest{Name: "a", Type: string(hsm.ECDSAP256), Usage: []api.Verb{api.VerbSign}}, nil)
		usageErr := c.Leader().View().May(c.Leader().Fingerprint(), fsm.Derive, "a")
		otherErr := &fsm.Error{Code: fsm.NotAllowed, Message: "key operations are refused"}
		markedErr := cause.CaseConflict.Wrap(otherErr)
		peerErr := &local.PeerError{Code: "no-dkek", Message: local.ErrNoDKEK.Error(), Sentinel: local.ErrNoDKEK}
		for err, want := range map[error]api.Cause{
			local.ErrNoDKEK:               api.CauseDKEKNotCreated,
			local.DKEKBeingCreatedError{}: "",
			hsm.ErrSharesMissing:          "",
			queryErr:                      api.CauseUnknownParameter,
			usageErr:                      api.CauseKeyForbids,
			otherErr:                      "",
			markedErr:                     api.CauseKeyForbids,
			peerErr:                       "",
		} {
			if got := clustertest.APIOf(c.Leader().Node).ToAPIError(err).Cause; got != want {
				t.Errorf("%v: got %q, want %q", err, got, want)
			}
		}
		if status, err := c.Socket(c.Leader()).ClusterStatus(t.Context()); err != nil || status.WarningCauses == nil {
			t.Errorf("the status has no map of causes: %v", err)
		}
	})
}

func TestSealSecretWeaknessHasACause(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{Configure: func(m *nodetest.Member) { m.Config.SealWeakness = "exposed" }})
		m := c.Leader()
		c.Eventually("the warning has a cause", func() bool {
			return clustertest.StatusOnSocket(t.Context(), m.Node).WarningCauses[m.Name+": the seal secret: exposed"] == "seal_secret_weak"
		})
	})
}

func TestTheDeviceOfAnotherMemberHasACause(t *testing.T) {
	t.Parallel()
	for version, sent := range map[uint64]api.Cause{
		fsm.MinLiveVersion: "", fsm.MemberReportCausesSince: api.CauseDeviceInUse,
	} {
		synctest.Test(t, func(t *testing.T) {
			readUpTo := func(m *nodetest.Member) { m.Config.Memory.ReadUpTo(version) }
			c := nodetest.StartWith(t, 2, nodetest.Options{Configure: readUpTo})
			m, other := c.Members[0], c.Members[1]
			other.Device.Plan(hsmtest.Plan{Op: hsmtest.OpInfo, Times: -1, Err: hsm.ErrInUse})

			var report api.DeviceDetails
			caller := clustertest.LocalOf(m.Node)
			err := caller.CallMember(t.Context(), other.ID(), httpapi.MethodDevice, struct{}{}, &report)
			if err != nil || report.Cause != sent {
				t.Errorf("version %d: the report has the cause %q, want %q: %v", version, report.Cause, sent, err)
			}
			details, err := c.Socket(m).DeviceInfo(t.Context(), api.DeviceQuery{Node: other.Name})
			if err != nil || details.Cause != api.CauseDeviceInUse {
				t.Errorf("command version %d: %q has the cause %q: %v", version, details.Why, details.Cause, err)
			}
		})
	}
}
