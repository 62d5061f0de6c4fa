package clustercmd

import (
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/node/api"
)

func TestEitherSideReportsASecondCluster(t *testing.T) {
	const text = "a member was declared lost"
	for cause, want := range map[api.Cause]devicecmd.Verdict{
		api.CauseFenced: devicecmd.VerdictBroken, api.CauseNotFenced: devicecmd.VerdictBroken, "": devicecmd.VerdictWarning,
	} {
		heard := ward3()
		status := heard[1].status
		status.Warnings, status.Topics = []string{text}, []api.Topic{api.TopicSecondCluster}
		status.WarningCauses = map[string]api.Cause{text: cause}
		if cause == api.CauseFenced {
			status.Node.State = api.StateUnready
		}
		causes := diagnose("ours", heard)
		isFinding := func(c Cause) bool { return c.What == text && c.Node == "b" && c.Verdict == want }
		if !slices.ContainsFunc(causes, isFinding) {
			t.Errorf("cause %q: %+v", cause, causes)
		}
		if cause == api.CauseFenced && len(causes) > 1 {
			t.Errorf("other advice for a fenced cluster could destroy its keys: %+v", causes)
		}
	}
}
