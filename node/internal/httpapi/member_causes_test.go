package httpapi

import (
	"io"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

func TestTheTextOfAReportCountsOnlyWithoutACause(t *testing.T) {
	for _, c := range []struct {
		report local.StatusReport
		want   local.ProblemCause
	}{
		{local.StatusReport{Problem: datadir.WrapWriteError("a file", io.ErrShortWrite).Error()}, local.ProblemDisk},
		{local.StatusReport{Problem: "no room for a snapshot"}, local.ProblemDisk},
		{local.StatusReport{Problem: "receiving a snapshot from the leader: 1.0 of 2.0 MiB"}, local.ProblemSnapshot},
		{local.StatusReport{Problem: "no room for doubt", ProblemCause: local.ProblemSnapshot}, local.ProblemSnapshot},
		{local.StatusReport{Problem: "sealed"}, ""},
	} {
		if got := problemCause(c.report); got != c.want {
			t.Errorf("%q: got %q, want %q", c.report.Problem, got, c.want)
		}
	}
	for err, want := range map[error]api.Cause{
		hsm.ErrInUse: api.CauseDeviceInUse, hsm.ErrStorage: api.CauseDeviceStorage, io.EOF: "",
	} {
		inferred, sent := api.DeviceDetails{Why: err.Error()}, api.DeviceDetails{Why: "reworded", Cause: want}
		if deviceCause(inferred) != want || deviceCause(sent) != want {
			t.Errorf("%v: got %q and %q, want %q", err, deviceCause(inferred), deviceCause(sent), want)
		}
	}
}
