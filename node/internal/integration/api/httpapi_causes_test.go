package api_test

import (
	"bytes"
	"io"
	"net/url"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cluster/causes"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/internal/text/phrase"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestRefusalsHaveCauses(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{Blank: true})
		queryErr := api.DecodeQuery(url.Values{"later": {"1"}}, &api.KeyQuery{})
		usageErr := &fsm.Error{Code: fsm.NotAllowed, Message: "key a is for sign, not for derive"}
		for err, want := range map[error]api.Cause{
			local.ErrNoDKEK:               api.CauseDKEKNotCreated,
			local.DKEKBeingCreatedError{}: "",
			hsm.ErrSharesMissing:          "",
			queryErr:                      api.CauseUnknownParameter,
			usageErr:                      api.CauseKeyForbids,
		} {
			if got := clustertest.APIOf(c.Leader().Node).ToAPIError(err).Cause; got != want {
				t.Errorf("%v: got %q, want %q", err, got, want)
			}
		}
		if status, err := c.Socket(c.Leader()).ClusterStatus(t.Context()); err != nil || status.WarningCauses == nil {
			t.Errorf("the status looks like that of a node without causes: %v", err)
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

func TestMembersSendNoCause(t *testing.T) {
	encoded, err := local.WireEncoder.Marshal(api.DeviceDetails{Cause: api.CauseDeviceInUse})
	if err != nil || bytes.Contains(encoded, []byte(api.CauseDeviceInUse)) {
		t.Errorf("a member of an earlier release would refuse %q: %v", encoded, err)
	}
}

// Released programs and other members know these messages only by their texts.
func TestMatchedTextsAreNotReworded(t *testing.T) {
	ofDevice := func(err error) api.Cause { return causes.FromDevice(api.DeviceDetails{Why: err.Error()}) }
	noDKEK := &api.Error{Code: api.CodeNoDKEK, Message: local.ErrNoDKEK.Error()}
	for name, recognised := range map[string]bool{
		"ErrNoDKEK":    causes.FromError(noDKEK) == api.CauseDKEKNotCreated,
		"ErrInUse":     ofDevice(hsm.ErrInUse) == api.CauseDeviceInUse,
		"ErrStorage":   ofDevice(hsm.ErrStorage) == api.CauseDeviceStorage,
		"EscrowStop":   causes.FromWarning(nil, "", safety.EscrowDueWarning) == api.CauseEscrowDue,
		"ErrStarting":  causes.IsStarting(api.NodeStatus{Missing: local.ErrStarting.Error()}),
		"ErrNoCommand": causes.IsAlteredEntry(hostlog.ErrNotCommand.Message),
		"ErrAuditSink": causes.IsSinkFailure(local.ErrAuditSink.Error()),
		"NoSpace":      causes.IsWriteFailure(phrase.NoSpacePrefix),
		"NotWritten":   causes.IsWriteFailure(datadir.WrapWriteError("a snapshot", io.ErrShortWrite).Error()),
	} {
		if !recognised {
			t.Errorf("%s was reworded", name)
		}
	}
}
