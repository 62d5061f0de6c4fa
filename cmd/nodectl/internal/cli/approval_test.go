package cli

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestTimeoutWhileWaitingNamesTheCeremony(t *testing.T) {
	var said strings.Builder
	a := &App{Streams: Streams{Err: &said}, Output: "json"}
	c := a.WithApprovalFlags(&cobra.Command{RunE: func(*cobra.Command, []string) error {
		(&Session{App: a}).ReportPending(t.Context(), api.Pending{Ceremony: "c1", Approvals: 1, Needed: 2})
		return fmt.Errorf("still waits: %w", context.DeadlineExceeded)
	}})
	want := `{"code":"unapproved","message":"still waits: context deadline exceeded","hint":"retry with a longer --timeout",` +
		`"pending":{"ceremony":"c1","approvals":1,"needed":2,"seconds_left":0}}` + "\n"
	if code := a.ReportError(c.RunE(c, nil)); code != api.ExitFailed || !strings.HasSuffix(said.String(), want) {
		t.Errorf("exit %d\n%s", code, said.String())
	}
}
