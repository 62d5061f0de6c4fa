package keycmd

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// A wrapped key needs the DKEK that wrapped it, and not a new one.
func TestAnImportWithoutADKEKSaysToImportOne(t *testing.T) {
	t.Parallel()
	var said strings.Builder
	a := &cli.App{Streams: cli.Streams{Err: &said}}
	a.ReportError(withImportHint(api.KeyImportRequest{},
		&api.Error{Code: api.CodeNoDKEK, Cause: api.CauseDKEKNotCreated,
			Message: node.ErrNoDKEK.Error(), Hint: hints.Default(api.CodeNoDKEK)}))
	if text := said.String(); !strings.Contains(text, "nodectl cluster setup --at") || strings.Contains(text, hints.For(cause.NoDKEK)) {
		t.Error(text)
	}
}
