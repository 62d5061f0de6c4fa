package keycmd

import (
	"context"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestUseReportSaysWhatIsNotKnown(t *testing.T) {
	for want, r := range map[string]LastUseReport{
		"used on a, b: no response":         NewLastUseReport("k", api.LastUses{Silent: []string{"a", "b"}}, nil),
		"cannot check when k was last used": NewLastUseReport("k", api.LastUses{}, context.DeadlineExceeded),
		"and 2 other versions":              NewLastUseReport("k", api.LastUses{Used: make([]api.LastUse, maxListedVersions+2)}, nil),
	} {
		if !r.Warns || !strings.Contains(strings.Join(r.Lines, "\n"), want) {
			t.Errorf("%+v, want a warning with %q", r, want)
		}
	}
}
